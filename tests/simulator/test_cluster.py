"""The production core, driver, log and tables under simulated faults: safety always, and progress once the faults end."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from marble.model import sessions
from marble.testing.cluster import Simulation, simulate
from marble.testing.plan import PLANS, SWARM, SWARM_FILES, Partitions, plan_for
from marble.testing.report import Report

STEPS = 3000
UNPARTITIONED = [name for name, plan in PLANS.items() if plan.partitions == Partitions()]
"""`test_partitions.py` plays the other plans."""
FRESH_SEED = int(os.environ.get("MARBLE_TEST_SEED", "0")) or int.from_bytes(os.urandom(4), "big")


@pytest.fixture(scope="session")
def histories(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Where all processes of a run note which faults the histories have had that they played."""
    own = tmp_path_factory.getbasetemp()
    shared = (own.parent if "PYTEST_XDIST_WORKER" in os.environ else own) / "histories"
    shared.mkdir(exist_ok=True)
    return shared


@pytest.mark.long(sample=len(UNPARTITIONED))
@pytest.mark.parametrize("plan", UNPARTITIONED)
@pytest.mark.parametrize("seed", range(1, 4))
def test_fixed_seeds(plan: str, seed: int, histories: Path) -> None:
    report = simulate(plan, seed, STEPS)
    begun = histories / f"{plan}-{seed}.begun"
    begun.write_text("\n".join(report.injected))
    begun.rename(begun.with_suffix(""))
    assert report.committed > 10
    assert report.acknowledged > 10
    assert report.undecided == 0


# `.ci/run` plays many more, by `marble simulate`.
@pytest.mark.slow(sample=1)
@pytest.mark.parametrize("offset", range(2))
def test_fresh_seeds(offset: int) -> None:
    print(f"repeat with MARBLE_TEST_SEED={FRESH_SEED}")
    simulate(SWARM, FRESH_SEED + offset, STEPS)


@pytest.mark.slow
def test_a_fresh_seed_with_tables_in_files() -> None:
    print(f"repeat with MARBLE_TEST_SEED={FRESH_SEED}")
    simulate(SWARM_FILES, FRESH_SEED, STEPS)


def test_writes_and_reads_come_from_streams_and_are_queued_for_the_engine() -> None:
    injected = simulate("calls", 1, STEPS).injected
    assert {"writes submitted by streams", "reads submitted by streams", "writes queued for the engine"} <= {*injected}


@pytest.mark.slow
def test_some_merges_are_refused() -> None:
    injected = simulate("merges", 1, STEPS).injected
    assert injected["sums that did not fit"] > 0


def test_lines_are_refused_in_their_middle() -> None:
    injected = simulate("lines", 1, 5000).injected
    assert {"writes of lines", "lines refused"} <= {*injected}


def test_routed_writes_share_entries_and_meet_each_kind_of_failure() -> None:
    injected = {each for seed in (1, 2, 3) for each in simulate("router", seed, 5000, nodes=3).injected}
    kinds = "Resend", "UnavailableError", "OutcomeUnknownError", "SessionExpiredError"
    assert {"routed writes that shared an entry", *(f"routed writes that met {kind}" for kind in kinds)} <= injected


def test_sessions_end_while_writes_are_in_flight() -> None:
    injected = simulate("sessions", 1, 5000).injected
    assert {"sessions expired", "jumps of all clocks", "crowds of sessions", "writes of lines"} <= {*injected}
    assert sessions.SESSION_ANSWERS_MAX == 4096, "what runs next in this process has the real limits"


@pytest.mark.long(sample=2)
@pytest.mark.parametrize(
    ("plan", "seed", "steps"),
    [
        (SWARM_FILES, 1288272224, 4000),
        ("stock", 18, 10_000),
        ("alterations", 35, 10_000),
        ("catching-up", 12, 5000),
        (SWARM_FILES, 444505232, 10_000),
        (SWARM_FILES, 686254302, 10_000),
        (SWARM_FILES, 1311333703, 10_000),
        (SWARM_FILES, 2514048142, 10_000),
        (SWARM, 1604208271, 10_000),
        ("placement", 103, 8000),
        ("placement", 5022, 8000),
        ("placement", 1882415701, 6000),
    ],
)
def test_seeds_that_once_failed(plan: str, seed: int, steps: int) -> None:
    assert simulate(plan, seed, steps).acknowledged > 0


FAULTS = {
    "blackouts", "clock jumps", "cuts", "cut packets", "elections out of turn", "failed disk operations", "flapping cuts",
    "full disks", "kills", "late packets", "lost answers", "lost packets", "lost requests", "one-way cuts", "pauses",
    "power losses", "repeated packets", "slow syncs", "lags", "transfers", "wiped disks", "new nodes",
    "membership changes asked for", "snapshots taken", "snapshots installed", "purges",
    "compactions", "damaged files", "failed reads", "healed files", "lost files", "reads of damaged files", "logs at rest",
    "backups", "backups restored", "backups interrupted", "broken streams", "lost ways",
    "conditions that did not hold", "leases granted", "holders fenced off",
    "readers that began again", "changes asked for too late",
}  # fmt: skip


@pytest.mark.long
@pytest.mark.timeout(900)
def test_every_fault_of_the_plans_happens(histories: Path) -> None:
    missing = set(FAULTS)
    for seed in range(1, 13):
        for plan in UNPARTITIONED:
            # Lost disks and crashes within a backup are rare: the others must be able to do without.
            if missing and (seed <= 2 or plan in ("members", "damage", "backups")):
                known = histories / f"{plan}-{seed}"
                missing -= set(
                    known.read_text().split("\n") if known.exists() else simulate(plan, seed, STEPS).injected
                )
    assert not missing


def history(plan: str, seed: int) -> tuple[Report, str]:
    simulation = Simulation(plan_for(plan, seed), seed, record=True)
    return simulation.run(STEPS), simulation.loop.digest()


@pytest.mark.long(sample=1)
@pytest.mark.parametrize("plan", ["mixed", "crashes", "damage", "placement"])
def test_one_seed_gives_one_history_to_the_byte(plan: str) -> None:
    # Another process with another hash seed: neither the order of a set nor an address may leave a trace.
    code = f"from simulator.test_cluster import history; print(history({plan!r}, 7))"
    environment = {**os.environ, "PYTHONHASHSEED": "12345", "PYTHONPATH": os.path.dirname(os.path.dirname(__file__))}
    done = subprocess.run(
        [sys.executable, "-P", "-c", code], capture_output=True, text=True, env=environment, check=True
    )
    assert done.stdout.strip() == repr(history(plan, 7))
    assert history(plan, 8)[1] != history(plan, 7)[1]

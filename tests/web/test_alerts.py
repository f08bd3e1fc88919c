"""The alert rules of the manual: each is silent about nodes that are well, and fires when its fault happens to real nodes.

What the nodes show before and after the fault goes to Prometheus' own test of rules (``promtool``), as if it had been scraped every
`STEP_S` seconds: so hours pass at once, and nothing here knows what an expression means.
"""

from __future__ import annotations

import contextlib
import json
import re
import shutil
import subprocess
import time
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path

import pytest
from machine import machine_lacks
from prometheus_client.parser import text_string_to_metric_families
from server.cluster import SCHEMA, Cluster, eventually, free_endpoints, rows
from transport.pki import Files, authority

import marble
from marble.commands.certs import issue, make_authority
from marble.config import RaftClusterConfig, SecurityConfig
from marble.errors import UnauthenticatedError, UnavailableError
from marble.node import status
from marble.node.status import versions
from marble.runtime.env import SystemClock
from marble.server.server import RaftServer
from marble.web import observer
from marble.web.health import Disk

RULES = Path(__file__).resolve().parents[2] / "docs" / "deploy" / "monitoring" / "alerts.yml"
NAMES = re.findall(r"(?m)^  - alert: (\w+)", RULES.read_text())
ASKED = frozenset(re.findall(r"marble_\w+", RULES.read_text()))

MOMENTS = ("marble_certificate_end_seconds", "marble_backup_last_success_timestamp_seconds")
"""Metrics whose values are moments."""

STEP_S = 15
WELL_STEPS = 120
"""The longest range of a rule that looks at a gauge: half an hour."""

Servers = Mapping[int, RaftServer | None]
"""By their ids; None: it does not answer."""
Shown = dict[str, float]
"""What Prometheus would have of all nodes: a value for each series."""


def promtool(*arguments: str | Path) -> str:
    """What it finds wrong; nothing if all is well."""
    program = shutil.which("promtool")
    if program is None:
        machine_lacks("there is no promtool (Debian's package prometheus)")
    done = subprocess.run([program, *arguments], capture_output=True, text=True)
    return done.stdout + done.stderr if done.returncode else ""


def shown(servers: Servers) -> Shown:
    found: Shown = {}
    for node, server in servers.items():
        scraped = {"instance": f"node-{node}", "job": "marble"}
        found[f"up{json.dumps(scraped)}"] = float(server is not None)
        for family in text_string_to_metric_families("" if server is None else server.get_metrics_text()):
            for sample in family.samples:
                if sample.name in ASKED:
                    # The rules' test begins in 1970. Who has no backup yet is taken to have made one just now.
                    since = time.time() if sample.name in MOMENTS else 0.0
                    since = 0.0 if sample.name == MOMENTS[1] and not sample.value else since
                    found[f"{sample.name}{json.dumps(sample.labels | scraped, sort_keys=True)}"] = sample.value - since
    return found


def series(name: str, well: Shown, ill: Shown, steps: int) -> dict[str, str]:
    """One series as `promtool` reads it."""
    written, _, labels = name.partition("{")
    pairs = json.loads("{" + labels)
    stages = ((well.get(name), WELL_STEPS), (ill.get(name), steps))
    return {
        "series": f"{written}{{{','.join(f'{label}={json.dumps(value)}' for label, value in pairs.items())}}}",
        "values": " ".join(f"_x{count}" if value is None else f"{value!r}+0x{count - 1}" for value, count in stages),
    }


def check(directory: Path, well: Shown, ill: Callable[[], Shown], alerts: set[str], minutes: float) -> None:
    """Assert that no rule fires before the fault, and these do so many minutes after the nodes have seen it."""
    wrong = [""]

    def fire() -> bool:
        wrong[0] = difference(directory, well, ill(), alerts, minutes)
        return not wrong[0]

    with contextlib.suppress(AssertionError):
        eventually(fire, "the alerts")
    assert wrong[0] == ""


def difference(directory: Path, well: Shown, ill: Shown, alerts: set[str], minutes: float) -> str:
    """What fires before the fault, or does not after it."""
    steps = round(minutes * 60 / STEP_S)
    firing = '(count(ALERTS{%salertstate="firing"}) or vector(0))'
    before = {"expr": firing % "", "eval_time": f"{(WELL_STEPS - 1) * STEP_S}s"}
    after = [
        {"expr": firing % f'alertname="{alert}",' + " > bool 0", "eval_time": f"{(WELL_STEPS + steps - 1) * STEP_S}s"}
        for alert in sorted(alerts)
    ]
    told = {
        "rule_files": [str(RULES)],
        "evaluation_interval": f"{STEP_S}s",
        "tests": [
            {
                "interval": f"{STEP_S}s",
                "input_series": [series(name, well, ill, steps) for name in sorted({*well, *ill})],
                "promql_expr_test": [
                    before | {"exp_samples": [{"labels": "{}", "value": 0}]},
                    *(each | {"exp_samples": [{"labels": "{}", "value": 1}]} for each in after),
                ],
            }
        ],
    }
    (directory / "rules.yml").write_text(json.dumps(told, indent=1))  # JSON is YAML.
    return promtool("test", "rules", directory / "rules.yml")


# -- faults of a cluster --------------------------------------------------------------------------------------------------


def one_stops(cluster: Cluster, patch: pytest.MonkeyPatch) -> None:
    cluster.stop_node(cluster.follower())


def two_stop(cluster: Cluster, patch: pytest.MonkeyPatch) -> None:
    cluster.stop_node(cluster.follower())
    cluster.stop_node(next(iter(cluster.servers)))


def one_is_wiped(cluster: Cluster, patch: pytest.MonkeyPatch) -> None:
    node, leader = cluster.follower(), cluster.servers[cluster.leader()]
    cluster.stop_node(node)
    shutil.rmtree(cluster.directory / str(node))
    cluster.start_node(node)
    eventually(lambda: counted(leader, "transport_incarnations_refused"), "a refusal")


def a_file_is_damaged(cluster: Cluster, patch: pytest.MonkeyPatch) -> None:
    server = cluster.servers[1]
    with marble.connect(f"grpc://{server.endpoint}") as db:
        db.create_table("t", SCHEMA, ["id"]).write(rows(0, 10_000))
        eventually(lambda: server.database.table("t").count_rows(consistency="local"), "the rows")
    server.take_snapshot()
    for path in (cluster.directory / "1" / "tables").glob("00000000-*"):
        data = bytearray(path.read_bytes())
        data[len(data) // 2] ^= 1
        path.write_bytes(data)
    eventually(lambda: counted(server, "files_found_damaged"), "the damage to be found")


def disks_fill(cluster: Cluster, patch: pytest.MonkeyPatch) -> None:
    patch.setattr(observer, "look_at_disk", lambda directory: Disk(2**20, 2**40))


def clocks_go_back(cluster: Cluster, patch: pytest.MonkeyPatch) -> None:
    wall_us = SystemClock.wall_us
    patch.setattr(SystemClock, "wall_us", lambda clock: wall_us(clock) - 10_000_000)


def leaders_change(cluster: Cluster, patch: pytest.MonkeyPatch) -> None:
    for _ in range(5):
        cluster.servers[cluster.leader()].transfer_leadership(cluster.follower())


def syncs_are_slow(cluster: Cluster, patch: pytest.MonkeyPatch) -> None:
    for _ in range(100):
        cluster.servers[1]._started("a test").node.metrics.histogram("log_sync_seconds").observe(0.5)


def a_disk_is_full(cluster: Cluster, patch: pytest.MonkeyPatch) -> None:
    leader = cluster.servers[cluster.leader()]
    with patch.context() as full:
        full.setattr(type(leader._started("a test").node.log), "lacks_space", True)
        for _ in range(10):
            with pytest.raises(UnavailableError):
                leader.propose_operation(b"too much")


def backups_fail(cluster: Cluster, patch: pytest.MonkeyPatch) -> None:
    for server in cluster.servers.values():
        server._started("a test").node.checkpoints.note_backup(round((time.time() - 3 * 86_400) * 1e6))


def a_consumer_stalls(cluster, patch):
    leader = cluster.servers[cluster.leader()]
    queue = leader.database.create_table("queue", SCHEMA, None, queue_bytes_max=1 << 16)
    leader.database.consumer(queue, "stalled")
    queue.write(rows(0, 20_000))
    eventually(lambda: counted(leader, "queue_overflows"), "the purge")


FAULTS: dict[Callable[[Cluster, pytest.MonkeyPatch], None], tuple[set[str], float]] = {
    one_stops: ({"NodeDown", "NoToleranceLeft", "PartitionsUnderReplicated"}, 10),
    two_stop: ({"NoLeader", "PartitionsOffline", "NotReady"}, 1),
    one_is_wiped: ({"WipedNode", "NodesApart"}, 2),
    a_file_is_damaged: ({"DamagedFiles"}, 1),
    disks_fill: ({"DiskFillsIn4h", "NotHealthy"}, 15),
    clocks_go_back: ({"ClockBehind"}, 2),
    leaders_change: ({"LeaderFlaps"}, 1),
    syncs_are_slow: ({"SlowSync"}, 1),
    a_disk_is_full: ({"WritesRefused"}, 1),
    backups_fail: ({"BackupOld"}, 1),
    a_consumer_stalls: ({"QueueFillsUp", "QueueOverflowed"}, 1),
}
"""What happens, which alerts fire then, and after how many minutes at the latest."""


def counted(server: RaftServer, name: str) -> int:
    return int(server.get_cluster_status()["metrics"].get(name, 0))


def shown_well(servers: Servers) -> Shown | None:
    """What they show, if all parts of all nodes are well in that."""
    found = shown(servers)
    ill = [name for name, value in found.items() if name.startswith("marble_healthy") and not value]
    return None if ill else found


@pytest.mark.long(sample=3)
@pytest.mark.parametrize("fault", FAULTS, ids=lambda fault: fault.__name__)
def test_alerts_fire_when_the_fault_happens_and_not_before(
    fault: Callable[[Cluster, pytest.MonkeyPatch], None],
    make_cluster: Callable[..., Cluster],
    monkeypatch: pytest.MonkeyPatch,
    tmp_path: Path,
) -> None:
    cluster = make_cluster(scrub_interval_s=1)
    with marble.connect(f"grpc://{cluster.servers[1].endpoint}") as db:
        db.create_table("orders", SCHEMA, ["id"], partitions=4).write(rows(0, 100))
    nodes = sorted(cluster.servers)
    well = eventually(lambda: shown_well(cluster.servers), "all to be well")
    fault(cluster, monkeypatch)
    alerts, minutes = FAULTS[fault]

    def ill() -> Shown:
        return shown({node: cluster.servers.get(node) for node in nodes})

    check(tmp_path, well, ill, alerts, minutes)


# -- faults of credentials ------------------------------------------------------------------------------------------------

TOKENS = '[tokens.a]\ntoken = "0123456789abcdef0123"\naccess = "read"\n'


@pytest.fixture
def secure(tmp_path: Path) -> Iterator[tuple[RaftServer, Files]]:
    """A node with encryption and tokens, and its files."""
    (tmp_path / "files").mkdir()
    files = Files(tmp_path / "files")
    security = SecurityConfig(files.node(), files.tokens(TOKENS), files.secret())
    server = marble.create_raft_server(data_dir=tmp_path / "node", node_id=1, security=security)
    server.initialize(RaftClusterConfig("secure", free_endpoints(1), enable_ssl=True))
    server.start()
    yield server, files
    server.stop()


@pytest.mark.slow(sample=1)
@pytest.mark.parametrize(
    ("days", "alerts"), [(5, {"CertificateEndsSoon"}), (-1, {"CertificateEnded", "CertificateEndsSoon"})]
)
def test_certificates_that_end_are_told(
    secure: tuple[RaftServer, Files], tmp_path: Path, monkeypatch: pytest.MonkeyPatch, days: int, alerts: set[str]
) -> None:
    # It stands for one that ends while it is in use: as a new one it would not be taken.
    monkeypatch.setattr("marble.transport.security.reloading.distrust_of", lambda tls: "")
    server, files = secure
    well = eventually(lambda: shown_well({1: server}), "it to be well")
    files.pair("node", issue(authority(), ("127.0.0.1",), serves=True, days=60, begins_days=days - 60))
    eventually(lambda: not server.get_health_status()["certificates"], "the new certificate to be read")
    check(tmp_path, well, lambda: shown({1: server}), alerts, 1)


def test_files_that_cannot_be_read_and_strangers_are_told(secure: tuple[RaftServer, Files], tmp_path: Path) -> None:
    server, files = secure
    well = eventually(lambda: shown_well({1: server}), "it to be well")
    files.put("node.pem", b"nothing")
    eventually(lambda: counted(server, "security_reload_failures"), "the reading to fail")
    (files.directory / "ca").write_bytes(authority()[0])
    for _ in range(20):
        with pytest.raises(UnauthenticatedError):
            marble.connect(f"grpc+tls://{server.endpoint}", token="x" * 20, tls_ca=files.directory / "ca").tables()
    check(tmp_path, well, lambda: shown({1: server}), {"CredentialsNotRead", "UnknownCallers"}, 1)


# -- versions -------------------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_an_upgrade_that_was_not_finished_is_told(
    make_cluster: Callable[..., Cluster], monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    cluster = make_cluster()
    well = eventually(lambda: shown_well(cluster.servers), "all to be well")
    # The version is that of the process, and all nodes are in this one.
    monkeypatch.setattr(status, "versions", lambda: {**versions(), "version": "99.0"})
    server = {1: cluster.servers[1]}
    newer = eventually(lambda: found if "99.0" in str(found := shown(server)) else None, "the other version")
    ill = {
        name: value
        for name, value in well.items()
        if name not in newer and 'build_info{"instance": "node-1"' not in name
    }
    check(tmp_path, well, lambda: ill | newer, {"MixedVersions"}, 7 * 60)


def test_prometheus_takes_the_scrape_and_the_rules(tmp_path: Path) -> None:
    copy = shutil.copytree(RULES.parent, tmp_path / "monitoring")
    (copy / "marble.token").write_text("0123456789abcdef0123\n")
    (copy / "ca.pem").write_bytes(make_authority("test")[0])
    assert promtool("check", "config", copy / "prometheus.yml") == ""


def test_each_rule_has_a_fault() -> None:
    tried = {alert for alerts, _ in FAULTS.values() for alert in alerts}
    tried |= {"CertificateEndsSoon", "CertificateEnded", "CredentialsNotRead", "UnknownCallers", "MixedVersions"}
    assert tried == set(NAMES)

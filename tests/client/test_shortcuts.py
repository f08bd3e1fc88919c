"""A way that was chosen a moment ago is taken again, but never by a call for which Python would have found a reason against it."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from types import FrameType, SimpleNamespace
from typing import Any

import pytest
from server.cluster import SCHEMA, WAIT_S, Cluster, eventually, rows

import marble
from marble._core.client import ReadShortcut, forget_choices
from marble.errors import UnavailableError, UsageError
from marble.runtime.settling import THIS_THREAD, tells_outcomes

ROW = {"id": 1, "name": "x1"}
TABLE = object()


class Reads:
    """A shortcut to a stream that has `answer` for every key, and what it has asked of Python."""

    def __init__(self) -> None:
        self.answer: object = ROW
        self.chosen: list[tuple[object, str]] = []
        self.refused: list[Any] = []
        self.stream = SimpleNamespace(ended=False, get_row=lambda *_: self.answer)
        self._shortcut: Any = ReadShortcut(self._choose, self.refused.append, 1.0)

    def _choose(self, table: object, consistency: str, _: float) -> tuple[Any, Any]:
        self.chosen.append((table, consistency))
        return SimpleNamespace(table=table), self.stream

    def get(self, table: object = TABLE, consistency: str = "linearizable") -> object:
        return self._shortcut.get_row(table, (), (1,), consistency)

    def chooses(self, *given: Any) -> bool:
        self.chosen.clear()
        self.get(*given)
        return bool(self.chosen)


@pytest.fixture
def reads() -> Reads:
    """One that has just read by a choice that it had kept."""
    made = Reads()
    eventually(lambda: (made.get(), not made.chooses())[1], "a look-up without a choice")
    return made


def test_a_choice_is_kept_for_a_moment_only(reads: Reads) -> None:
    eventually(reads.chooses, "another choice")


@pytest.mark.parametrize("other", [(TABLE, "local"), (object(), "linearizable")], ids=["consistency", "definition"])
def test_a_choice_is_for_one_way_of_reading(reads: Reads, other: tuple[object, str]) -> None:
    assert reads.chooses(*other)
    assert reads.chosen == [other]
    assert reads.chooses()


def test_a_refusal_is_told_and_ends_the_choice(reads: Reads) -> None:
    reads.answer = False
    assert reads.get() is False
    assert [place.table for place in reads.refused] == [TABLE]
    assert reads.chooses()


def test_a_key_that_needs_a_batch_is_no_refusal(reads: Reads) -> None:
    reads.answer = NotImplemented
    assert (reads.get(), reads.refused) == (False, [])


def test_a_choice_ends_with_its_stream(reads: Reads) -> None:
    reads.stream.ended = True
    assert reads.chooses()


def test_choices_are_forgotten(reads: Reads) -> None:
    forget_choices()
    assert reads.chooses()


def test_a_forked_child_chooses_anew(reads: Reads) -> None:
    reads.get()
    if (child := os.fork()) == 0:
        os._exit(0 if reads.chooses() else 1)
    assert os.waitpid(child, 0)[1] == 0


def test_a_thread_that_tells_of_outcomes_has_no_shortcut(reads: Reads) -> None:
    with ThreadPoolExecutor(1, initializer=tells_outcomes) as thread:
        assert thread.submit(lambda: (reads.get(), reads.chooses())[1]).result(WAIT_S)


@pytest.fixture(scope="module")
def url(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    cluster = Cluster(tmp_path_factory.mktemp("shortcuts"), 1)
    cluster.create_table("t")
    yield f"grpc://{cluster.config.endpoints[1]}"
    cluster.stop()


def functions_in(call: Callable[[], object]) -> list[str]:
    """Those of Python's that `call` runs."""
    seen: list[str] = []

    def note(frame: FrameType, event: str, _: object) -> None:
        if event == "call":
            seen.append(frame.f_code.co_qualname)

    sys.setprofile(note)
    try:
        call()
    finally:
        sys.setprofile(None)
    return seen[1:]


def shortened(call: Callable[[], object]) -> None:
    """Make `call` until one function of Python's is all that it runs."""
    eventually(lambda: (call(), len(functions_in(call)) == 1)[1], "a call by its shortcut")


@pytest.mark.parametrize("data", [{"id": 7, "name": "x7"}, rows(7, 8)], ids=["dict", "batch"])
def test_usual_calls_take_their_shortcuts(url: str, data: object) -> None:
    with marble.connect(url, timeout_s=WAIT_S) as db:
        table = db.table("t")
        shortened(lambda: table.write(data))
        shortened(lambda: table.get(7))
        assert table.get(7, with_index=True)[0] == table.get(7) == {"id": 7, "name": "x7"}
        assert table.write(data) < table.delete([7])
        assert table.get(7) is None


@pytest.mark.parametrize("partitions", [None, 2])
def test_no_shortcut_leads_past_a_close(url: str, partitions: int | None) -> None:
    with marble.connect(url, timeout_s=WAIT_S) as db:
        table = db.create_table(f"closed{partitions}", SCHEMA, ["id"], partitions=partitions)
        for _ in range(3):
            table.write(ROW)
            assert table.get(1) == ROW
    for call in (lambda: table.write(ROW), lambda: table.get(1)):
        with pytest.raises(UsageError, match="closed"):
            call()


def test_no_write_passes_a_change_that_its_thread_has_abandoned(url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    with marble.connect(url, timeout_s=WAIT_S) as db:
        table = db.table("t")
        monkeypatch.setattr(THIS_THREAD, "database", 0)
        shortened(lambda: table.write(ROW))
        assert THIS_THREAD.database == id(table._database)
        monkeypatch.setattr(THIS_THREAD, "abandoned", ((THIS_THREAD.database, Future()),))
        monkeypatch.setattr(table, "_timeout_s", 0.01)
        with pytest.raises(UnavailableError, match="writes from before it"):
            table.write(ROW)


def test_a_write_beside_a_transaction_is_warned_of(url: str) -> None:
    with marble.connect(url, timeout_s=WAIT_S) as db:
        table = db.table("t")
        shortened(lambda: table.write(ROW))
        with db.transaction(), pytest.warns(UserWarning, match="takes effect at once"):
            table.write(ROW)


def test_a_write_if_absent_takes_no_shortcut(url: str) -> None:
    with marble.connect(url, timeout_s=WAIT_S) as db:
        table = db.table("t")
        shortened(lambda: table.write(ROW))
        with pytest.raises(marble.ConditionError):
            table.write(ROW, if_absent=True)

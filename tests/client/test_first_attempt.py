"""The first attempt at a small change goes ahead of the loop that repeats it: together they are one change."""

from __future__ import annotations

import time
from collections.abc import Iterator
from unittest import mock

import pyarrow as pa
import pytest

from marble.client.client import ClientOptions, ClusterClient
from marble.errors import MarbleError, NotLeaderError, OutcomeUnknownError, SessionExpiredError, UnavailableError
from marble.transport.wire.acks import Stamp
from marble.types import EntryKind

BODY = pa.py_buffer(b"body")


@pytest.fixture
def stream() -> mock.Mock:
    return mock.Mock()


@pytest.fixture
def backend(stream: mock.Mock) -> Iterator[ClusterClient]:
    """It has a leader, a session and `stream`, and no connection."""

    def locate(*_: object) -> None:
        made._tracker.leader = "leader.invalid:1"

    made = ClusterClient(["leader.invalid:1"], ClientOptions())
    locate()
    with (
        mock.patch.object(made._call_streams, "at", return_value=stream),
        mock.patch.multiple(made._leader_client, _locate=locate, stamp_at_once=lambda: Stamp(7, 3)),
    ):
        yield made
    made.close()


@pytest.mark.parametrize("error", [OutcomeUnknownError, NotLeaderError, UnavailableError])
def test_it_is_repeated_under_its_stamp_and_as_a_repeat(
    backend: ClusterClient, stream: mock.Mock, error: type[MarbleError]
) -> None:
    stream.change.side_effect = [error("why"), (40, 1)]
    assert backend._order(EntryKind.CONDITIONAL, BODY, time.monotonic() + 60) == (40, 1)
    assert [call.args[2:6] for call in stream.change.call_args_list] == [(7, 3, BODY, True), (7, 3, BODY, False)]


@pytest.mark.parametrize(
    ("error", "told"),
    [
        (OutcomeUnknownError, OutcomeUnknownError),
        (NotLeaderError, UnavailableError),
        (SessionExpiredError, UnavailableError),
    ],
)
def test_without_time_for_another_its_own_outcome_is_told(
    backend: ClusterClient, stream: mock.Mock, error: type[MarbleError], told: type[MarbleError]
) -> None:
    stream.change.side_effect = [error("why")]
    with pytest.raises(told, match=r"why$"):
        backend._order(EntryKind.CONDITIONAL, BODY, time.monotonic())

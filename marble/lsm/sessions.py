"""The session table of a group, and its form in snapshots. `marble.model.sessions` has the rules."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any, Final

import numpy as np
import pyarrow as pa

from marble._core.apply import CapturedSessions, SessionTable
from marble.errors import ERROR_CODES, CorruptionError
from marble.model import sessions as limits
from marble.model.sessions import SESSIONS_SCHEMA

_BATCH_RESULTS_MAX: Final = 65_536

_RESULT: Final = np.dtype([("sequences", np.uint64), ("indexes", np.uint64), ("values", np.int64)])
"""How `SessionTable` packs the results of a session."""

_Session = tuple[int, int, int, bytes, list[tuple[int, str, str]]]


class Sessions(SessionTable):
    """A session table that can be written to a snapshot and restored from one."""

    def state(self) -> Iterator[pa.RecordBatch]:
        """All sessions as of now, as rows of `SESSIONS_SCHEMA`. Another thread may fetch them while the table changes."""
        return _batches(self.capture())

    def restore(self, time_us: int, batches: Iterable[pa.RecordBatch]) -> None:
        """Replace all sessions by what `state` returned when the log's time was `time_us`.

        Raises CorruptionError, and changes nothing, if `batches` are no such state.
        """
        sessions = [_session(*(column[row] for column in batch.columns)) for batch, row in _rows(batches)]
        times = [*(session[1] for session in sessions), time_us]
        _require(
            len({session[0] for session in sessions}) == len(sessions) and times == sorted(times), "are not in order"
        )
        loaded = SessionTable()
        loaded.load(time_us, sessions)
        few = len(sessions) <= limits.SESSIONS_MAX and (loaded.cost <= limits.ANSWERS_MAX or len(sessions) == 1)
        _require(few, "are too many")
        self.load(time_us, sessions)


def _batches(captured: CapturedSessions) -> Iterator[pa.RecordBatch]:
    sessions, size = [], 0
    for position in range(len(captured)):
        *_, results, errors = session = captured[position]
        sessions.append(session)
        size += 1 + (len(results) + sum(len(message) for *_, message in errors)) // _RESULT.itemsize
        if size >= _BATCH_RESULTS_MAX or position + 1 == len(captured):
            yield _batch(sessions)
            sessions, size = [], 0


def _batch(sessions: list[_Session]) -> pa.RecordBatch:
    ids, times, floors, packed, errors = zip(*sessions, strict=True)
    results = np.frombuffer(b"".join(packed), _RESULT)
    offsets = pa.array(np.cumsum([0, *map(len, packed)]) // _RESULT.itemsize, pa.int32())
    columns = [pa.array(each, pa.uint64()) for each in (ids, times, floors)]
    columns += [
        pa.ListArray.from_arrays(offsets, results[name].copy(), type=SESSIONS_SCHEMA.field(name).type)
        for name in ("sequences", "indexes", "values")
    ]
    columns.append(pa.array(errors, SESSIONS_SCHEMA.field("errors").type))
    return pa.RecordBatch.from_arrays(columns, schema=SESSIONS_SCHEMA)


def _require(condition: object, what: str) -> None:
    if not condition:
        raise CorruptionError(f"sessions of a snapshot {what}: do not use this snapshot")


def _rows(batches: Iterable[pa.RecordBatch]) -> Iterator[tuple[pa.RecordBatch, int]]:
    for batch in batches:
        _require(batch.schema.equals(SESSIONS_SCHEMA), "have other columns than this version of marble knows")
        try:
            batch.validate(full=True)
        except pa.ArrowInvalid as error:
            raise CorruptionError(f"sessions of a snapshot are not valid Arrow data: {error}") from error
        _require(not any(column.null_count for column in batch.columns), "have nulls")
        yield from ((batch, row) for row in range(batch.num_rows))


def _session(id_: Any, active_us: Any, floor: Any, sequences: Any, indexes: Any, values: Any, errors: Any) -> _Session:
    """Validate one row, of which only the types are known to be right."""
    lists = sequences.values, indexes.values, values.values
    _require(not any(each.null_count for each in lists), "have nulls")
    numbers = sequences.values.to_numpy()
    known = set(numbers.tolist()) if len(errors) else set()
    for error in errors.as_py():
        valid = error is not None and error["sequence"] in known and str(error["code"]).partition("/")[0] in ERROR_CODES
        _require(valid and error["message"] is not None, "have odd errors")
    bounds = np.concatenate([np.array([floor.as_py()], np.uint64), numbers])
    _require((bounds[:-1] < bounds[1:]).all(), "have numbers that do not ascend")
    _require(len({*map(len, lists)}) == 1, "have answers that do not match")
    _require(len(numbers) <= limits.SESSION_ANSWERS_MAX, "have too many answers")
    results = np.rec.fromarrays([each.to_numpy() for each in lists], _RESULT).tobytes()
    by_sequence = {error["sequence"]: (error["sequence"], error["code"], error["message"]) for error in errors.as_py()}
    return id_.as_py(), active_us.as_py(), floor.as_py(), results, [*by_sequence.values()]

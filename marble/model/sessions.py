"""Sessions of clients: what makes a write that was sent twice take effect once (Raft §8, thesis §6.3).

A session is part of the replicated state. The entry that opens it gives it its id; its client numbers its
writes upwards. The first write of a number is executed and its answer kept; a repeat gets that answer and does nothing.

Rule 1: deterministic. Everything here is a function of the entries in their order: time is the time that entries carry,
never less than that of an earlier entry, and sessions expire when an entry says so, not when a clock does. How entries
came together in batches makes no difference.
Rule 2: nothing is executed twice. A number whose answer is no longer known is refused, not executed: that is what an
expired session, one that had to go, and a number at or below a session's floor have in common.
Rule 3: bounded, by the limits below. What is dropped is always what was not used for longest.
"""

from __future__ import annotations

from array import array
from bisect import bisect_left
from collections import OrderedDict
from collections.abc import Iterable, Iterator, Sequence
from itertools import islice, pairwise
from operator import ge
from typing import Any, Final

import pyarrow as pa

from marble.errors import (
    ERROR_CODES,
    ConditionError,
    CorruptionError,
    InvariantError,
    SessionExpiredError,
    UnavailableError,
)
from marble.model.machine import Result

SESSION_TTL_US: Final = 3_600_000_000
"""A session that was not used for an hour of entries' time is forgotten: longer than any client retries, and short enough
that what crashed clients leave behind does not gather."""

SESSIONS_MAX: Final = 65_536
"""Sessions at a time. Above that the one that was not used for longest goes."""

SESSION_ANSWERS_MAX: Final = 4096
"""Answers kept for a session, those of its highest numbers: many times what a client has under way at once."""

ANSWERS_MAX: Final = 4 * 1024 * 1024
"""Answers kept for all sessions together, an answer that is an error counted by its length: about 128 MiB. Above that the
sessions that were not used for longest go."""

CONDITIONS_TOLD_MAX: Final = 64
"""So many numbers back a session keeps the row on which a condition failed: more than a client has under way. That one failed it keeps
like any answer. Conditions fail often where many compare and set, and must not cost others their sessions."""

_ANSWER_BYTES: Final = 32
_FAILED: Final = "a condition did not hold"
_SMALL_COST_MAX: Final = 2048
"""Of the answer to a small change, should a condition fail: the text tells of one key, in less than 64 KiB."""

_BATCH_COST_MAX: Final = 65_536
_DROP_TOGETHER: Final = 512


Head = tuple[int, int, int, int, int, int]
"""See `marble._core.raft.heads`."""


def _column(name: str, type_: pa.DataType) -> pa.Field:
    return pa.field(name, type_, nullable=False)


_ERROR: Final = pa.struct(
    [_column("sequence", pa.uint64()), _column("code", pa.string()), _column("message", pa.string())]
)

SESSIONS_SCHEMA: Final = pa.schema(
    [
        _column("session", pa.uint64()),
        _column("active_us", pa.uint64()),
        _column("floor", pa.uint64()),
        _column("sequences", pa.list_(_column("item", pa.uint64()))),
        _column("indexes", pa.list_(_column("item", pa.uint64()))),
        _column("values", pa.list_(_column("item", pa.int64()))),
        _column("errors", pa.list_(_column("item", _ERROR))),
    ]
)
"""Sessions as rows, the one that was not used for longest first. ``sequences``, ``indexes`` and ``values`` run in parallel, one
item an answer, sequences ascending; ``errors`` has an item for each of these answers that is an error."""


class _Session:
    """One session.

    - ``sequences`` ascends; ``floor`` is the highest number whose answer was dropped, and below all of them.
    - ``indexes[i]`` and ``values[i]`` belong to ``sequences[i]``; ``errors`` has those among them that are errors.
    - Items below ``start`` were dropped: they are taken away many at a time, since that moves all the others.
    - ``capture`` is the number of captures that had been made when this object was: it may change only while no further
      one was made, see `Sessions.state`.
    """

    __slots__ = ("active_us", "capture", "errors", "floor", "id", "indexes", "sequences", "start", "values")

    def __init__(self, id_: int, active_us: int, capture: int) -> None:
        self.id = id_
        self.active_us = active_us
        self.capture = capture
        self.floor = 0
        self.start = 0
        self.sequences: array[int] = array("Q")
        self.indexes: array[int] = array("Q")
        self.values: array[int] = array("q")
        self.errors: dict[int, tuple[str, str]] = {}

    def copy(self, capture: int) -> _Session:
        other = _Session(self.id, self.active_us, capture)
        other.floor = self.floor
        other.sequences, other.indexes, other.values = self.kept()
        other.errors = dict(self.errors)
        return other

    def kept(self) -> tuple[array[int], array[int], array[int]]:
        """Copies of ``sequences``, ``indexes`` and ``values`` without what was dropped."""
        return self.sequences[self.start :], self.indexes[self.start :], self.values[self.start :]

    def __len__(self) -> int:
        return len(self.sequences) - self.start

    @property
    def cost(self) -> int:
        """What it counts against `ANSWERS_MAX`; at least 1."""
        return 1 + len(self) + sum(_error_cost(message) for _, message in self.errors.values())


class Sessions:
    """All sessions of one group. One thread at a time.

    - Sessions are in the order of their last use; ``active_us`` therefore never falls along them.
    - At most `SESSIONS_MAX` sessions, whose costs are at most `ANSWERS_MAX` together unless there is only one.
    """

    def __init__(self) -> None:
        self._sessions: OrderedDict[int, _Session] = OrderedDict()
        self._time_us = 0
        self._cost = 0
        self._captures = 0

    def __len__(self) -> int:
        return len(self._sessions)

    @property
    def roomy(self) -> bool:
        """Whether no session will have to go soon to make room for others."""
        return len(self._sessions) < SESSIONS_MAX // 2 and self._cost < ANSWERS_MAX // 2

    def last_sequence(self, id: int) -> int:  # noqa: A002
        """The highest number of a write in this session; 0 if there is none, or no such session. Any thread may ask."""
        session = self._sessions.get(id)
        if session is None:
            return 0
        sequences = session.sequences
        return sequences[-1] if sequences else session.floor

    def used_us(self, id: int, time_us: int) -> int | None:  # noqa: A002
        """When this session was last used, by the time of entries. Any thread may ask.

        None if there is none, or its next entry would end it: others have moved the time on to `time_us`.
        """
        session = self._sessions.get(id)
        return None if session is None or time_us - session.active_us > SESSION_TTL_US else session.active_us

    def open(self, id: int, time_us: int) -> Result:  # noqa: A002
        """Open a session, and return the answer to its OPEN_SESSION entry: `id`, or an error if that is in use.

        `time_us` is the time of the entry, in microseconds since 1970.
        """
        self._advance(time_us)
        if id in self._sessions:
            return Result(error_code=UnavailableError.code, message="the new session's random id is in use: try again")
        self._sessions[id] = _Session(id, self._time_us, self._captures)
        self._cost += 1
        self._make_room()
        return Result(id)

    def close(self, id: int) -> bool:  # noqa: A002
        """Forget a session and its answers. Returns whether it was there."""
        session = self._sessions.pop(id, None)
        if session is None:
            return False
        self._cost -= session.cost
        return True

    def recall(self, id: int, sequence: int, time_us: int) -> Result | None:  # noqa: A002
        """What an entry with this session and sequence must answer, or None if it is new and is to be executed.

        None must be followed by `remember`.

        Parameters
        ----------
        id
            The session.
        sequence
            Which of its writes it is, at least 1. They may arrive in any order.
        time_us
            Time of the entry. The session counts as used then.

        Returns
        -------
        Result or None
            For a repeat the first answer, its ``index`` set to the index of the entry that got it. For what cannot be
            known any more a ``session_expired``, with ``index`` 0: this entry did nothing, an earlier one may have.
        """
        self._advance(time_us)
        session = self._sessions.get(id)
        if session is None:
            return _unknown(
                f"session {id} is not known: it was closed, was not used for {SESSION_TTL_US // 60_000_000} minutes, or had "
                f"to make room; write {sequence} of it was not executed now, but an earlier attempt may have been: read "
                "before writing it again, in a new session"
            )
        session = self._own(session)
        session.active_us = self._time_us
        self._sessions.move_to_end(id)
        sequences = session.sequences
        at = bisect_left(sequences, sequence, session.start)
        if at < len(sequences) and sequences[at] == sequence:
            code, message = session.errors.get(sequence, (None, ""))
            return Result(session.values[at], code, message, session.indexes[at])
        if sequence <= session.floor:
            return _unknown(
                f"write {sequence} of session {id} is older than the {SESSION_ANSWERS_MAX} answers kept: it was not executed "
                "now, but an earlier attempt may have been: read before writing it again, with a new number"
            )
        return None

    def remember(self, id: int, sequence: int, index: int, result: Result) -> None:  # noqa: A002
        """Keep the answer to an entry for which `recall` has just returned None.

        Parameters
        ----------
        id, sequence
            As in `recall`.
        index
            Index of the entry.
        result
            What executing it gave; an error is an answer too.
        """
        session = self._sessions.get(id)
        if session is None or sequence <= session.floor:
            raise InvariantError(f"write {sequence} of session {id} was not recalled")
        session = self._own(session)
        at = bisect_left(session.sequences, sequence, session.start)
        session.sequences.insert(at, sequence)
        session.indexes.insert(at, index)
        session.values.insert(at, result.value)
        self._cost += 1
        if result.error_code is not None:
            session.errors[sequence] = (result.error_code, result.message)
            self._cost += _error_cost(result.message)
        earlier = sequence - CONDITIONS_TOLD_MAX
        if session.errors and session.errors.get(earlier, ("",))[0] == ConditionError.code:
            self._cost += _error_cost(_FAILED) - _error_cost(session.errors[earlier][1])
            session.errors[earlier] = (ConditionError.code, _FAILED)
        if len(session) > SESSION_ANSWERS_MAX:
            self._drop_lowest(session, 1)
        self._make_room()

    def count_new(self, entries: Sequence[Head], time_us: int) -> int:
        """How many of `entries`, from the first on, `recall` would find to be new if each was remembered before the next. Changes nothing.

        Rather too few: where sessions end or have to make room, each is to be asked about by itself. `time_us`: the highest time before.
        """
        if not self._sessions or not any(head[2] for head in entries):
            return next((count for count, head in enumerate(entries) if head[2] and head[3]), len(entries))
        last_us = max(time_us, max(head[4] for head in entries))
        oldest = next(iter(self._sessions.values()))
        if last_us - oldest.active_us > SESSION_TTL_US or self._cost + len(entries) * _SMALL_COST_MAX > ANSWERS_MAX:
            return 0
        latest: dict[int, int] = {}
        seen: set[tuple[int, int]] = set()
        for count, (_, _, id_, sequence, _, _) in enumerate(entries):
            if not (id_ and sequence):
                continue
            session = self._sessions.get(id_)
            if session is None or (id_, sequence) in seen:
                return count
            seen.add((id_, sequence))
            if id_ not in latest:
                latest[id_] = session.sequences[-1] if session.sequences else session.floor
            if sequence > latest[id_] and count < SESSION_ANSWERS_MAX:
                continue
            at = bisect_left(session.sequences, sequence, session.start)
            known = at < len(session.sequences) and session.sequences[at] == sequence
            # The lowest are dropped first: it is forgotten only when higher ones fill the session, as those before it may be.
            if known or sequence <= session.floor or len(session.sequences) - at + count > SESSION_ANSWERS_MAX:
                return count
        return len(entries)

    def remember_all(
        self,
        id: int,  # noqa: A002
        sequences: Sequence[int],
        indexes: Sequence[int],
        values: Sequence[int],
        times_us: tuple[int, int],
    ) -> bool:
        """As `recall` and `remember` for one entry after the other, if all are of this session, new, and in ascending order.

        Returns False if that is not so: then they have to be looked at one by one.

        Parameters
        ----------
        id, sequences
            As in `recall`.
        indexes, values
            Of each entry: its index, and what executing it gives, which is no error.
        times_us
            Of the first entry and of the last. Time does not fall between them.
        """
        first_us, last_us = times_us
        self._advance(first_us)
        session = self._sessions.get(id)
        # While answers that are dropped count as much as new ones, it does not matter when others have to make room.
        if session is None or session.errors or last_us - first_us > SESSION_TTL_US:
            return False
        latest = session.sequences[-1] if session.sequences else session.floor
        if sequences[0] <= latest or any(map(ge, sequences, islice(sequences, 1, None), strict=False)):
            return False
        session = self._own(session)
        self._time_us = max(self._time_us, last_us)
        session.active_us = self._time_us
        self._sessions.move_to_end(id)
        self._advance(last_us)
        session.sequences.extend(sequences)
        session.indexes.extend(indexes)
        session.values.extend(values)
        self._cost += len(sequences)
        excess = len(session) - SESSION_ANSWERS_MAX
        if excess > 0:
            self._drop_lowest(session, excess)
        self._make_room()
        return True

    def state(self) -> Iterator[pa.RecordBatch]:
        """Everything as rows of `SESSIONS_SCHEMA`, as of now, whatever happens before they are fetched.

        The rows may be fetched on another thread. Equal histories give equal rows.
        """
        # Sessions that were there at this moment are copied before they change, so nothing is copied here.
        self._captures += 1
        return _batches(list(self._sessions.values()))

    def restore(self, time_us: int, batches: Iterable[pa.RecordBatch]) -> None:
        """Become what `state` gave out.

        Parameters
        ----------
        time_us
            The highest time that any entry had until then.
        batches
            What `state` gave out.

        Raises
        ------
        CorruptionError
            `batches` are not what `state` gives out. Nothing was changed then.
        """
        sessions: OrderedDict[int, _Session] = OrderedDict()
        active_us = 0
        for session in _sessions_of(batches):
            _sound(session.id not in sessions and active_us <= session.active_us <= time_us, "are not in order")
            active_us = session.active_us
            sessions[session.id] = session
        cost = sum(session.cost for session in sessions.values())
        _sound(len(sessions) <= SESSIONS_MAX and (cost <= ANSWERS_MAX or len(sessions) == 1), "are too many")
        self._sessions, self._time_us, self._cost, self._captures = sessions, time_us, cost, 0

    def _advance(self, time_us: int) -> None:
        """Let time pass, and forget what has not been used for too long by then."""
        self._time_us = max(self._time_us, time_us)
        while self._sessions:
            oldest = next(iter(self._sessions.values()))
            if self._time_us - oldest.active_us <= SESSION_TTL_US:
                return
            self.close(oldest.id)

    def _make_room(self) -> None:
        while len(self._sessions) > SESSIONS_MAX or (self._cost > ANSWERS_MAX and len(self._sessions) > 1):
            self.close(next(iter(self._sessions)))

    def _own(self, session: _Session) -> _Session:
        """`session` as an object that no `state` reads: in its place if need be a copy."""
        if session.capture != self._captures:
            session = session.copy(self._captures)
            self._sessions[session.id] = session
        return session

    def _drop_lowest(self, session: _Session, count: int) -> None:
        dropped = session.sequences[session.start : session.start + count]
        session.floor = dropped[-1]
        session.start += count
        if session.start >= _DROP_TOGETHER:
            session.sequences, session.indexes, session.values = session.kept()
            session.start = 0
        self._cost -= count
        for sequence in dropped if session.errors else ():
            error = session.errors.pop(sequence, None)
            if error is not None:
                self._cost -= _error_cost(error[1])


def _error_cost(message: str) -> int:
    return 1 + len(message) // _ANSWER_BYTES


def _unknown(message: str) -> Result:
    return Result(error_code=SessionExpiredError.code, message=message)


def _batches(sessions: list[_Session]) -> Iterator[pa.RecordBatch]:
    start, cost = 0, 0
    for end, session in enumerate(sessions, start=1):
        cost += session.cost
        if cost >= _BATCH_COST_MAX or end == len(sessions):
            yield _batch(sessions[start:end])
            start, cost = end, 0


def _batch(sessions: list[_Session]) -> pa.RecordBatch:
    def lists(name: str, type_: pa.DataType) -> pa.Array:
        values = array("q" if type_ == pa.int64() else "Q")
        offsets = array("i", [0])
        for session in sessions:
            values.extend(getattr(session, name)[session.start :])
            offsets.append(len(values))
        items = pa.Array.from_buffers(type_, len(values), [None, pa.py_buffer(values)])
        starts = pa.Array.from_buffers(pa.int32(), len(offsets), [None, pa.py_buffer(offsets)])
        return pa.ListArray.from_arrays(starts, items, type=SESSIONS_SCHEMA.field(name).type)

    errors = [
        [{"sequence": sequence, "code": code, "message": message} for sequence, (code, message) in items]
        for items in (sorted(session.errors.items()) for session in sessions)
    ]
    columns = [
        pa.array([session.id for session in sessions], pa.uint64()),
        pa.array([session.active_us for session in sessions], pa.uint64()),
        pa.array([session.floor for session in sessions], pa.uint64()),
        lists("sequences", pa.uint64()),
        lists("indexes", pa.uint64()),
        lists("values", pa.int64()),
        pa.array(errors, SESSIONS_SCHEMA.field("errors").type),
    ]
    return pa.RecordBatch.from_arrays(columns, schema=SESSIONS_SCHEMA)


def _sound(condition: object, what: str) -> None:
    if not condition:
        raise CorruptionError(f"sessions of a snapshot {what}: do not use this snapshot")


def _sessions_of(batches: Iterable[pa.RecordBatch]) -> Iterator[_Session]:
    for batch in batches:
        _sound(batch.schema.equals(SESSIONS_SCHEMA), "have other columns than this version of marble knows")
        try:
            batch.validate(full=True)
        except pa.ArrowInvalid as error:
            raise CorruptionError(f"sessions of a snapshot are not valid Arrow data: {error}") from error
        _sound(not any(column.null_count for column in batch.columns), "have nulls")
        for row in range(batch.num_rows):
            yield _session(*(column[row] for column in batch.columns))


def _session(id_: Any, active_us: Any, floor: Any, sequences: Any, indexes: Any, values: Any, errors: Any) -> _Session:
    """One row, of which only the types are known to be right."""
    session = _Session(id_.as_py(), active_us.as_py(), 0)
    session.floor = floor.as_py()
    for items, target in ((sequences, session.sequences), (indexes, session.indexes), (values, session.values)):
        _sound(items.values.null_count == 0, "have nulls")
        target.extend(items.values.to_numpy())
    known = set(session.sequences)
    for error in errors.as_py():
        sound = error is not None and error["sequence"] in known and error["code"] in ERROR_CODES
        _sound(sound and error["message"] is not None, "have odd errors")
        session.errors[error["sequence"]] = (error["code"], error["message"])
    bounds = [session.floor, *session.sequences]
    ascending = all(lower < upper for lower, upper in pairwise(bounds))
    _sound(ascending, "have numbers that do not ascend")
    _sound(len(session.sequences) == len(session.indexes) == len(session.values), "have answers that do not match")
    _sound(len(session.sequences) <= SESSION_ANSWERS_MAX, "have too many answers")
    return session

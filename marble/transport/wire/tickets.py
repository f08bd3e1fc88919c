"""Tickets: what a DoGet asks for.

A ticket is the bare name of a table, for all of it, or JSON with these keys, of which only the first must be there::

    {"table": name, "columns": [name, ...], "consistency": "linearizable" or "local",
     "lower": base64, "upper": base64, "reverse": true or false, "limit": n, "at_index": i, "moment": t,
     "ranges": [[base64, base64 or null], ...], "entries": {"index": id, "ranges": the same}}

``lower`` and ``upper`` bound the keys, ``lower <= key < upper``, as `marble._core.rows.KeyCodec` encodes them; null, like
no key at all, is no bound, no limit, the present state. ``ranges`` are more such pairs, in one of which a key must lie.
``moment`` is a time of the log that is still to come. With ``entries`` rows may be left out that have no entry there in an index
(`marble.lsm.indexes`).
"""

from __future__ import annotations

import itertools
from dataclasses import dataclass, replace
from typing import Annotated, Final

import pyarrow as pa
from msgspec import Meta

from marble.errors import UsageError
from marble.model.requests import EntryRanges, ScanRequest
from marble.model.schema import COLUMN_NAME_BYTES_MAX, COLUMNS_MAX, check_table_name
from marble.transport.wire.json_values import Message, Unsigned, check_consistency, decode_json, encode_json
from marble.transport.wire.tables import TICKET_BYTES_MAX

BOUND_BYTES_MAX: Final = 256 * 1024
"""Of one end of a range of keys."""

RANGES_MAX: Final = 32_768
RANGES_BYTES_MAX: Final = TICKET_BYTES_MAX // 2
"""Of the ranges of keys in one ticket, and of their bounds."""

type _Bound = Annotated[bytes, Meta(max_length=BOUND_BYTES_MAX)] | None
type _Ranges = tuple[tuple[_Bound, _Bound], ...]
type _Column = Annotated[str, Meta(max_length=COLUMN_NAME_BYTES_MAX)]


class _Entries(Message):
    index: str
    ranges: _Ranges


class _Ticket(Message):
    table: str
    columns: Annotated[tuple[_Column, ...], Meta(min_length=1, max_length=COLUMNS_MAX)] | None = None
    consistency: str = "linearizable"
    lower: _Bound = None
    upper: _Bound = None
    reverse: bool | None = False
    limit: Unsigned | None = None
    at_index: Unsigned | None = None
    moment: Unsigned | None = None
    ranges: _Ranges | None = None
    entries: _Entries | None = None
    limit_each: Unsigned | None = None


@dataclass(frozen=True, slots=True, eq=False)
class Ticket:
    """Which rows of which table; ``request`` has no filter, which is the client's own business."""

    table: str
    request: ScanRequest


def encode_ticket(table: str, request: ScanRequest | None = None) -> bytes:
    """The ticket of a scan, for ``pyarrow.flight.Ticket``. The filter of `request` stays behind, and so must its limit then.

    Raises
    ------
    UsageError
        If a bound of the keys is too long.
    """
    request = _fitting(request or ScanRequest())
    entries = None if request.entries is None else _Entries(request.entries.index, request.entries.ranges)
    bounds = itertools.chain((request.lower, request.upper), *request.ranges, *(entries.ranges if entries else ()))
    if any(bound and len(bound) > BOUND_BYTES_MAX for bound in bounds):
        raise UsageError(f"an end of a range of keys takes more than {BOUND_BYTES_MAX:,} bytes: use a shorter one")
    return encode_json(
        _Ticket(
            table,
            columns=request.columns,
            consistency=request.consistency,
            lower=request.lower,
            upper=request.upper,
            reverse=request.reverse,
            limit=None if request.filter is not None else request.limit,
            at_index=request.at_index,
            moment=request.moment,
            ranges=request.ranges or None,
            entries=entries,
            limit_each=request.limit_each,
        )
    )


def _fitting(request: ScanRequest) -> ScanRequest:
    """`request`, with neighboring ranges joined until a ticket holds them."""
    ranges = request.ranges
    while (
        len(ranges) > RANGES_MAX
        or sum(len(lower) + len(upper or b"") for lower, upper in ranges[1:]) > RANGES_BYTES_MAX
    ):
        ranges = tuple((pair[0][0], pair[-1][1]) for pair in itertools.batched(ranges, 2, strict=False))
    return request if ranges is request.ranges else replace(request, ranges=ranges, limit_each=None)


def decode_ticket(data: bytes | pa.Buffer) -> Ticket:
    """The inverse of `encode_ticket`; the bare name of a table stands for all of it, linearizable.

    Raises
    ------
    UsageError
        If it is neither. Whether the table and the columns exist is for the caller to see.
    """
    data = bytes(data) if len(data) <= TICKET_BYTES_MAX else data
    if isinstance(data, bytes) and not data.lstrip().startswith(b"{"):
        return Ticket(check_table_name(data.decode("utf-8", "backslashreplace")), ScanRequest())
    asked = decode_json(data, _Ticket, "a ticket", TICKET_BYTES_MAX)
    if asked.ranges is not None and asked.entries is not None:
        raise UsageError("a ticket has ranges or entries, not both")
    return Ticket(
        check_table_name(asked.table),
        ScanRequest(
            columns=asked.columns,
            lower=asked.lower,
            upper=asked.upper,
            reverse=bool(asked.reverse),
            limit=asked.limit,
            at_index=asked.at_index,
            consistency=check_consistency(asked.consistency),
            moment=asked.moment,
            entries=None if asked.entries is None else EntryRanges(asked.entries.index, _ranges(asked.entries.ranges)),
            ranges=() if asked.ranges is None else _key_ranges(asked.ranges),
            limit_each=asked.limit_each,
        ),
    )


def _ranges(pairs: _Ranges) -> tuple[tuple[bytes, bytes | None], ...]:
    return tuple((lower or b"", upper) for lower, upper in pairs)


def _key_ranges(pairs: _Ranges) -> tuple[tuple[bytes, bytes | None], ...]:
    ranges = _ranges(pairs)
    ends = [end for pair in ranges for end in pair]
    rising = all(low is not None and (high is None or low <= high) for low, high in itertools.pairwise(ends))
    if not 1 <= len(ranges) <= RANGES_MAX or not rising:
        raise UsageError(f"ranges of a ticket must be 1 to {RANGES_MAX} pairs of keys, in ascending order")
    return ranges

"""Tickets: what a DoGet asks for.

A ticket is the bare name of a table, for all of it, or JSON with these keys, of which only the first must be there::

    {"table": name, "columns": [name, ...], "consistency": "linearizable" or "local",
     "lower": base64, "upper": base64, "reverse": true or false, "limit": n, "at_index": i, "moment": t,
     "ranges": [[base64, base64 or null], ...], "entries": {"index": id, "ranges": the same}}

``lower`` and ``upper`` bound the keys, ``lower <= key < upper``, as `marble._core.rows.KeyCodec` encodes them; null, like
no key at all, is no bound, no limit, the present state. ``ranges`` are more such pairs, in one of which a key must lie.
``moment`` is a time of the log that is still to come. With ``entries`` rows may be left out that have no entry there in an index
(`marble.lsm.indexes`).

Rule 1: as in `marble.transport.wire.tables`: bounded before it is parsed, every field checked, unknown keys refused.
"""

from __future__ import annotations

import base64
import binascii
import itertools
from dataclasses import dataclass
from typing import Final

import pyarrow as pa

from marble.errors import UsageError
from marble.model.requests import EntryRanges, ScanRequest
from marble.model.schema import check_table_name
from marble.transport.wire.json_values import (
    check_consistency,
    check_names,
    check_object,
    check_whole,
    decode_object,
    encode_json,
)
from marble.transport.wire.tables import TICKET_BYTES_MAX

BOUND_BYTES_MAX: Final = 256 * 1024
"""Of one end of a range of keys."""

RANGES_MAX: Final = 256
"""Of keys in one ticket. To begin the scans of so many takes a node some milliseconds."""

Ranges = tuple[tuple[bytes, bytes | None], ...]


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
    request = request or ScanRequest()
    asked = {
        "table": table,
        "columns": None if request.columns is None else list(request.columns),
        "consistency": request.consistency,
        "lower": _encode_bound(request.lower),
        "upper": _encode_bound(request.upper),
        "reverse": request.reverse,
        "limit": None if request.filter is not None else request.limit,
        "at_index": request.at_index,
        "moment": request.moment,
        "ranges": _encode_ranges(request.ranges) or None,
        "entries": request.entries
        and {"index": request.entries.index, "ranges": _encode_ranges(request.entries.ranges)},
    }
    return encode_json({key: value for key, value in asked.items() if value is not None and value is not False})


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
    optional = (
        "columns",
        "consistency",
        "lower",
        "upper",
        "reverse",
        "limit",
        "at_index",
        "moment",
        "ranges",
        "entries",
    )
    value = decode_object(data, "a ticket", TICKET_BYTES_MAX, ("table",), optional)
    columns, limit, at_index = value.get("columns"), value.get("limit"), value.get("at_index")
    moment, reverse = value.get("moment"), value.get("reverse") or False
    if value.get("ranges") is not None and value.get("entries") is not None:
        raise UsageError("a ticket has ranges or entries, not both")
    if not isinstance(reverse, bool):
        raise UsageError("reverse of a ticket must be true or false")
    return Ticket(
        check_table_name(value["table"]),
        ScanRequest(
            columns=None if columns is None else check_names(columns, "columns of a ticket"),
            lower=_decode_bound(value.get("lower"), "lower of a ticket"),
            upper=_decode_bound(value.get("upper"), "upper of a ticket"),
            reverse=reverse,
            limit=None if limit is None else check_whole(limit, "limit of a ticket"),
            at_index=None if at_index is None else check_whole(at_index, "at_index of a ticket"),
            consistency=check_consistency(value.get("consistency", "linearizable")),
            moment=None if moment is None else check_whole(moment, "moment of a ticket"),
            entries=None if value.get("entries") is None else _decode_entries(value["entries"]),
            ranges=() if value.get("ranges") is None else _decode_key_ranges(value["ranges"]),
        ),
    )


def _encode_ranges(ranges: Ranges) -> list[list[str | None]]:
    return [[_encode_bound(lower), _encode_bound(upper)] for lower, upper in ranges]


def _decode_ranges(value: object, wrong: str) -> Ranges:
    if not isinstance(value, list) or not all(isinstance(each, list) and len(each) == 2 for each in value):
        raise UsageError(wrong)
    return tuple((_decode_bound(low, "a range") or b"", _decode_bound(high, "a range")) for low, high in value)


def _decode_key_ranges(value: object) -> Ranges:
    wrong = f"ranges of a ticket must be 1 to {RANGES_MAX} pairs of keys, in ascending order"
    ranges = _decode_ranges(value, wrong)
    ends = [end for pair in ranges for end in pair]
    rising = all(low is not None and (high is None or low <= high) for low, high in itertools.pairwise(ends))
    if not 1 <= len(ranges) <= RANGES_MAX or not rising:
        raise UsageError(wrong)
    return ranges


def _decode_entries(value: object) -> EntryRanges:
    found = check_object(value, "entries of a ticket", ("index", "ranges"))
    wrong = "entries of a ticket have the id of an index, and ranges"
    if not isinstance(found["index"], str):
        raise UsageError(wrong)
    return EntryRanges(found["index"], _decode_ranges(found["ranges"], wrong))


def _encode_bound(bound: bytes | None) -> str | None:
    if bound is None:
        return None
    if len(bound) > BOUND_BYTES_MAX:
        raise UsageError(f"an end of a range of keys takes more than {BOUND_BYTES_MAX:,} bytes: use a shorter one")
    return base64.b64encode(bound).decode("ascii")


def _decode_bound(text: object, what: str) -> bytes | None:
    if text is None:
        return None
    wrong = UsageError(f"{what} must be base64 of at most {BOUND_BYTES_MAX:,} bytes")
    if not isinstance(text, str) or len(text) > 2 * BOUND_BYTES_MAX:
        raise wrong
    try:
        bound = base64.b64decode(text, validate=True)
    except binascii.Error, ValueError:
        raise wrong from None
    if len(bound) > BOUND_BYTES_MAX:
        raise wrong
    return bound

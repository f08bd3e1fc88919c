"""What a filter says about keys and about blocks of files, so that a scan need not read what cannot pass.

Rule 1: everything here is necessary for a row to pass. Only where `PushedDown.exact` says that it is sufficient, too, need
the filter not be applied to what was read.
Rule 2: a constant counts only if it is exactly a value of the column's type; a comparison that Arrow makes in a wider
type is left to Arrow.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from marble._core.lsm import Memtable, Snapshot
from marble._core.rows import KeyCodec, columns_in, conjuncts, key_bounds, prefix_end
from marble.errors import UsageError
from marble.lsm.keyrange import NOTHING, KeyRange, encode_start, prefix_range
from marble.model.constants import exactly
from marble.model.schema import TableInfo

MayMatch = Callable[[pa.RecordBatch], pa.BooleanArray]
"""From the zone maps of a file (`marble._core.lsm.SSTable.zone_maps`) to which of its blocks can hold a row."""

LISTED_MAX: Final = 1 << 16
"""Values of ``in`` that get a range each."""

CHOICES_MAX: Final = 1000
"""Keys that several short lists may multiply to, and still be looked up."""

NAMED_KEYS_MAX: Final = 1 << 16
"""Whole keys that are looked up, in place of a scan from the least to the greatest."""

NAMED_BYTES_MAX: Final = 16 << 20
"""Of those keys."""

ROWS_PER_LOOK_UP: Final = 8
"""So many are scanned in the time of one."""

_Said = list[tuple[str, str, pa.Scalar | pa.Array]]

_BYTES = (pa.string(), pa.large_string(), pa.binary(), pa.large_binary())


@dataclass(frozen=True, slots=True)
class _Comparison:
    """``column op value``. Of ``in``, value is a pair: the least and the greatest of the ``choices``."""

    column: str
    op: str
    value: Any
    choices: pa.Array | None = None


class Listed(NamedTuple):
    """The ``values`` that ``in`` leaves to a column of the key, where those before it are equal to ``start``."""

    info: TableInfo
    start: list[pa.Scalar]
    values: pa.Array
    demands: list[_Comparison]

    def ranges(self) -> list[KeyRange]:
        """Where the rows with these values are, apart and in order; empty if that cannot be told."""
        if not len(self.values):
            return [NOTHING]
        info, name = self.info, self.info.key[len(self.start)]
        columns = [*(pa.repeat(value, len(self.values)) for value in self.start), self.values]
        try:
            starts = KeyCodec(info.key_schema).encode_prefix(pa.record_batch(columns, names=info.key[: len(columns)]))
        except UsageError:  # A NaN.
            return []
        # With `a in (1, 8) and b >= 5` the range of 1 begins at the bytes of (1, 5), and that of 8 has the same behind its own.
        others = [each for each in self.demands if each.column != name]
        first = _key_range(info, [*others, _Comparison(name, "==", self.values[0])])
        if first.is_empty:
            return [NOTHING]
        lower = first.lower.removeprefix(starts[0])
        upper = first.upper[len(starts[0]) :] if first.upper and first.upper.startswith(starts[0]) else None
        keys, found = _key_range(info, self.demands), list[KeyRange]()
        for start in sorted({*starts}):
            each = KeyRange(start + lower, prefix_end(start) if upper is None else start + upper)
            each = keys & each if len(self.demands) > 1 else each
            if not each.is_empty:
                follows = found and found[-1].upper == each.lower
                found.append(KeyRange(found.pop().lower, each.upper) if follows else each)
        return found or [NOTHING]


class PushedDown(NamedTuple):
    """Where rows that pass a filter can be.

    Attributes
    ----------
    keys
        The range of their keys.
    may_match
        What to ask of blocks, None if nothing is to be gained by it.
    exact
        Whether all rows in ``keys`` pass: the filter says no more than that.
    choices
        For each column of the key the values that it can have, if that makes several keys and not too many: see `named_keys`.
    listed
        What may tell parts of ``keys`` outside of which no row passes.
    """

    keys: KeyRange
    may_match: MayMatch | None = None
    exact: bool = False
    choices: Sequence[pa.Array] = ()
    listed: Listed | None = None


def push_down(info: TableInfo, filter: pc.Expression) -> PushedDown:  # noqa: A002
    """Say where rows of a table that pass `filter` can be."""
    bounds = key_bounds(filter, info.key_schema)
    if bounds is not None:
        return PushedDown(KeyRange(*bounds), exact=True)
    said, demands = _said(info, filter)
    keys = _key_range(info, demands)
    # What the range of keys says already is not asked of blocks again.
    others = [demand for demand in demands if demand.column != info.key[0]]
    may_match = None if not others else lambda zones: _may_match(zones, others)
    listed = _listed(info, said, demands)
    if listed is not None and not _is_worth_ranges(listed, keys):
        listed = None
    return PushedDown(keys, may_match, choices=_choices(info, demands), listed=listed)


def named_keys(info: TableInfo, choices: Sequence[pa.Array]) -> Snapshot:
    """The keys that `PushedDown.choices` make, each once and in order."""
    numbers, columns = np.arange(math.prod(map(len, choices))), []
    for values in choices:
        numbers, places = np.divmod(numbers, len(values))
        columns.append(values.take(places))
    keys = Memtable(info.key_schema, info.key)
    keys.upsert(pa.record_batch(columns, schema=info.key_schema), 1)
    return keys.snapshot()


def _choices(info: TableInfo, demands: list[_Comparison]) -> list[pa.Array]:
    demands = [each for each in demands if each.column in info.key]
    listed = {each.column: each.choices for each in demands if each.choices is not None}
    if not listed:
        return []
    for each in demands:
        # A row that is looked up gets the key that was asked for, and 0.0 is equal to -0.0.
        if each.op == "==" and not pa.types.is_floating(each.value.type):
            listed[each.column] = pa.repeat(each.value, 1)
    choices = [listed[column] for column in info.key if column in listed]
    return choices if len(choices) == len(info.key) and _are_worth_look_ups(choices) else []


def _are_worth_look_ups(choices: list[pa.Array]) -> bool:
    """Whether the keys that these make take about as much as the filter does, and are not as good as a range."""
    count, last = math.prod(map(len, choices)), choices[-1]
    if not 1 < count <= min(NAMED_KEYS_MAX, max(CHOICES_MAX, *map(len, choices))):
        return False
    if count == len(last) and _are_close(last):
        return False
    return bool(count * sum(each.nbytes / len(each) for each in choices) <= NAMED_BYTES_MAX)


def _is_worth_ranges(listed: Listed, keys: KeyRange) -> bool:
    """The same of ranges, each of which repeats how all `keys` begin."""
    are_keys = len(listed.start) + 1 == len(listed.info.key)
    return not (are_keys and _are_close(listed.values)) and len(listed.values) * len(keys.lower) <= NAMED_BYTES_MAX


def _are_close(values: pa.Array) -> bool:
    """Whether these are integers with few others between them."""
    if not len(values) or not pa.types.is_integer(values.type):
        return False
    ends = pc.min_max(values).as_py()
    return bool(ends["max"] - ends["min"] < ROWS_PER_LOOK_UP * len(values))


def ranges_of(info: TableInfo, filter: pc.Expression) -> tuple[list[KeyRange], set[str]]:  # noqa: A002
    """Where rows that pass `filter` can be, in ranges that lie apart, in order; and which columns have a value in all such rows."""
    bounds = key_bounds(filter, info.key_schema)
    if bounds is not None:
        return [KeyRange(*bounds)], columns_in(filter) or set()
    said, demands = _said(info, filter)
    listed = _listed(info, said, demands)
    ranges = [] if listed is None or listed.start else listed.ranges()
    return ranges or [_key_range(info, demands)], {demand.column for demand in demands}


def _listed(info: TableInfo, said: _Said, demands: list[_Comparison]) -> Listed | None:
    equal = {each.column: each.value for each in demands if each.op == "=="}
    start = [equal[name] for name in itertools.takewhile(equal.__contains__, info.key)]
    if len(start) == len(info.key):
        return None
    field = info.key_schema.field(len(start))
    lists = (
        exactly(values, field.type)
        for column, op, values in said
        if (column, op) == (field.name, "in") and len(values) <= LISTED_MAX
    )
    values = min((each for each in lists if each is not None), key=len, default=None)
    return None if values is None else Listed(info, start, values, demands)


def _said(info: TableInfo, filter: pc.Expression) -> tuple[_Said, list[_Comparison]]:  # noqa: A002
    """What `filter` demands of single columns, as Arrow has it and as counts here."""
    said = conjuncts(filter)
    return said, [demand for found in said if (demand := _demand(info.schema, *found)) is not None]


def living_blocks(info: TableInfo, expired_until: int, also: MayMatch | None = None) -> MayMatch:
    """What to ask of blocks of a table whose rows live for a time: whether any row of them is not over, and what `also` asks.

    A block whose rows are all over may hide older rows of its keys, which live: that it is read then is up to whoever asks.
    """
    column = info.options.ttl_column

    def may_match(zones: pa.RecordBatch) -> pa.BooleanArray:
        result = pa.array([True] * zones.num_rows, pa.bool_()) if also is None else also(zones)
        if f"{column}.max" not in zones.schema.names:
            return result
        latest = zones.column(f"{column}.max")
        times = latest.view(pa.int32() if latest.type.bit_width == 32 else pa.int64())
        # A row without a time stays.
        lives = pc.or_kleene(pc.greater(times, expired_until), pc.greater(zones.column(f"{column}.nulls"), 0))
        return pc.and_kleene(result, lives).fill_null(True)

    return may_match


def _demand(schema: pa.Schema, column: str, op: str, value: pa.Scalar | pa.Array) -> _Comparison | None:
    if schema.get_field_index(column) < 0:
        return None
    type_ = schema.field(column).type
    if pa.types.is_decimal(type_) and type_.scale < 0:
        return None  # Arrow does not compare these.
    if op == "in":
        exact = exactly(value, type_) if len(value) and _has_order(type_) else None
        if exact is None:
            return None
        ends = pc.min_max(exact)
        return _Comparison(column, op, (ends["min"], ends["max"]), exact)
    exact_value = exactly(value, type_)
    if exact_value is None or (op == "starts_with" and type_ not in _BYTES):
        return None
    return _Comparison(column, op, exact_value)


def _has_order(type_: pa.DataType) -> bool:
    return bool(pa.types.is_integer(type_) or pa.types.is_fixed_size_binary(type_) or type_ in _BYTES)


def _key_range(info: TableInfo, demands: list[_Comparison]) -> KeyRange:
    """Equal values of the first key columns, and bounds of the one behind them."""
    start: list[pa.Scalar] = []
    found = KeyRange()
    for column in info.key:
        equal = None
        for demand in demands:
            if demand.column != column:
                continue
            try:
                found &= _range_of(info, start, demand)
            except UsageError:  # A NaN, to which nothing compares: no row passes, and Arrow knows.
                continue
            if demand.op == "==":
                equal = demand.value
        if equal is None:
            break
        start.append(equal)
    return found


def _range_of(info: TableInfo, start: list[pa.Scalar], demand: _Comparison) -> KeyRange:
    """Keys that begin with `start`, and whose next column is as demanded."""
    within = prefix_range(info, start) if start else KeyRange()
    if demand.op == "starts_with":
        return within & prefix_range(info, [*start, demand.value], text=True)
    if demand.op == "in":
        least, greatest = demand.value
        return _range_of(info, start, _Comparison(demand.column, ">=", least)) & _range_of(
            info, start, _Comparison(demand.column, "<=", greatest)
        )
    first = encode_start(info, [*start, demand.value])
    behind = prefix_end(first)
    if demand.op == "==":
        return KeyRange(first, behind)
    if demand.op == "<":
        return within & KeyRange(upper=first)
    if demand.op == "<=":
        return within & KeyRange(upper=behind)
    if demand.op == ">=":
        return within & KeyRange(first)
    return NOTHING if behind is None else within & KeyRange(behind)


def _may_match(zones: pa.RecordBatch, demands: list[_Comparison]) -> pa.BooleanArray:
    result = pa.array([True] * zones.num_rows, pa.bool_())
    for demand in demands:
        low, high = f"{demand.column}.min", f"{demand.column}.max"
        if low in zones.schema.names and high in zones.schema.names:
            result = pc.and_kleene(result, _holds(demand, zones.column(low), zones.column(high)))
    return result.fill_null(True)


def _holds(demand: _Comparison, least: pa.Array, greatest: pa.Array) -> pa.BooleanArray:
    """Whether each zone can hold a value as demanded; null where nothing is known of it."""
    op, value = demand.op, demand.value
    if op == "starts_with":
        start = value.cast(pa.binary())
        end = prefix_end(start.as_py())
        above = pc.greater_equal(greatest.cast(pa.binary()), start)
        return above if end is None else pc.and_kleene(above, pc.less(least.cast(pa.binary()), pa.scalar(end)))
    if op == "<":
        return pc.less(least, value)
    if op == "<=":
        return pc.less_equal(least, value)
    if op == ">":
        return pc.greater(greatest, value)
    if op == ">=":
        return pc.greater_equal(greatest, value)
    first, last = value if op == "in" else (value, value)
    return pc.and_kleene(pc.less_equal(least, last), pc.greater_equal(greatest, first))

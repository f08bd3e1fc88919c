"""How a table is kept: what its owner chooses besides schema and key.

Rule 1: as in `marble.model.schema`: these rules are part of the replicated state machine and look at nothing but their arguments.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final

import pyarrow as pa
import pyarrow.types as pt

from marble.errors import UsageError
from marble.model.metadata import Metadata, check_metadata

TTL_US_MAX: Final = 2**53
"""285 years: the difference of a time and a time to live then fits every type of time."""

KEEP_OPERATORS: Final = ("keep_first", "keep_largest", "keep_smallest")
"""These choose a whole row, so a table has at most one, and no other operator. The first stands with a key column."""

MERGE_OPERATORS: Final = ("sum", "min", "max", "count", "append", "last", "bit_or", *KEEP_OPERATORS)
"""What a write does to a value that is there already; see `marble.lsm.merge`."""

POSITION: Final = pa.schema([pa.field(name, pa.int64(), nullable=False) for name in ("_index", "_row")])
"""The columns that end the key of an append-only table: the log index of a row's entry, and the row's place in that entry."""

QUEUE_BYTES_MIN: Final = 1 << 16

_COMPRESSIONS: Final = (None, "lz4", "zstd")
_INT64_MIN, _INT64_MAX = -(2**63), 2**63 - 1


@dataclass(frozen=True, slots=True)
class TableOptions:
    """How a table is kept, alike on all replicas. See `check_options`.

    - ``compression``: of the files that are seldom written anew: ``"lz4"``, ``"zstd"`` or None.
    - ``ttl_column``, ``ttl_us``: a row is gone once the time in that column lies ``ttl_us`` microseconds or more behind the
      highest time of any entry, or for a read behind the node's clock. A row without a time stays. No column: all rows stay.
    - ``ttl_stamped``: that column is set to the time of the entry that writes the row, whatever the writer gave.
    - ``merge``: pairs of column and one of `MERGE_OPERATORS`, in the order of the columns. None at all: a row replaces the one
      with its key.
    - ``keep_before``: what each change replaced is kept for who follows the table.
    - ``ttl_watermark``: the table's watermark takes the place of these times.
    - ``nullable_key``: the key columns that may be null, in key order.
    - ``explicit_partitions``: the one column that the table is partitioned by holds the partition's number.
    - ``append_only``: the key ends with `POSITION`, which the applier sets.
    - ``queue_bytes_max``: if not 0, the table is a queue with this quota in each partition: see `marble.model.queues`.
    - ``metadata``: of the schema and its fields. Two definitions that differ only in it are the same.
    """

    compression: str | None = None
    ttl_column: str | None = None
    ttl_us: int = 0
    ttl_stamped: bool = False
    merge: tuple[tuple[str, str], ...] = ()
    keep_before: bool = False
    metadata: Metadata = field(default=(), compare=False, repr=False)
    ttl_watermark: bool = False
    nullable_key: tuple[str, ...] = ()
    explicit_partitions: bool = False
    append_only: bool = False
    queue_bytes_max: int = 0

    @property
    def accumulates(self) -> bool:
        """Whether a write adds to what is there, so that repeating it changes the table."""
        return bool(self.merge) or self.append_only

    @property
    def filled(self) -> tuple[str, ...]:
        """The columns whose values apply makes: what a writer gives for them does not count."""
        counted = tuple(column for column, operator in self.merge if operator == "count")
        made = tuple(POSITION.names) if self.append_only else counted
        return (*made, self.ttl_column) if self.ttl_stamped and self.ttl_column is not None else made


DEFAULT_OPTIONS: Final = TableOptions()


def check_options(name: str, schema: pa.Schema, key: Sequence[str], options: TableOptions) -> TableOptions:
    """Return `options` if a table `name` of this `schema` and `key` (as `check_table` returned them) can have them.

    The TTL column is a timestamp, a date, or an int64 of microseconds since 1970 UTC.

    Raises
    ------
    UsageError
        Naming the table and what to do instead.
    """
    where = f"table {name!r}"
    if options.compression not in _COMPRESSIONS:
        raise UsageError(f"{where}: compression is 'lz4', 'zstd' or None, not {options.compression!a}")
    check_metadata(name, options.metadata)
    _check_merge(where, schema, key, options.merge)
    _check_ttl(where, schema, key, options)
    _check_nullable_key(where, schema, key, options.nullable_key)
    _check_append_only(where, schema, key, options)
    return options


def check_layout(
    name: str, schema: pa.Schema, options: TableOptions, by: Sequence[str], count: int, is_ranged: bool
) -> None:
    """Raise UsageError unless a table with these `options` can have `count` partitions, `by` these columns."""
    where = f"table {name!r}"
    if options.append_only and not options.explicit_partitions:
        raise needs_explicit(name)
    if options.ttl_watermark and is_ranged:
        raise UsageError(
            f"{where}: each partition has its own watermark, so rows cannot move: do not use marble.ranges"
        )
    if not options.explicit_partitions:
        return
    type_ = schema.field(by[0]).type
    if is_ranged or len(by) > 1 or not pt.is_integer(type_) or by[0] in (*options.nullable_key, *options.filled):
        raise UsageError(f"{where}: explicit partitions need one integer column without nulls, not {list(by)}")
    if count > 1 << type_.bit_width - pt.is_signed_integer(type_):
        raise UsageError(f"{where}: column {by[0]!r} of type {type_} cannot number {count} partitions: use int32")


def needs_explicit(name: str) -> UsageError:
    return UsageError(
        f"table {name!r} has no key to be partitioned by: add an integer column, and give partition_by=marble.explicit(column)"
    )


def _check_nullable_key(where: str, schema: pa.Schema, key: Sequence[str], nullable: Sequence[str]) -> None:
    if [*nullable] != [name for name in key if name in nullable]:
        raise UsageError(f"{where}: nullable_key names columns of the key {list(key)}, not {list(nullable)!a:.200}")
    for name in nullable:
        if not schema.field(name).nullable:
            raise UsageError(f"{where}: column {name!r} is in nullable_key, but its field has nullable=False")


def _check_append_only(where: str, schema: pa.Schema, key: Sequence[str], options: TableOptions) -> None:
    quota = options.queue_bytes_max
    if type(quota) is not int or not (quota == 0 or QUEUE_BYTES_MIN <= quota <= _INT64_MAX):
        raise UsageError(
            f"{where}: queue_bytes_max is a number of bytes from {QUEUE_BYTES_MIN:,} on, not {quota!a:.80}"
        )
    if quota and (not options.append_only or options.ttl_column is not None):
        raise UsageError(f"{where}: a table with queue_bytes_max has key=None and no ttl")
    if not options.append_only:
        return
    if [*map(schema.field, key[options.explicit_partitions :])] != [*POSITION] or options.ttl_column in POSITION.names:
        raise UsageError(f"{where}: an append-only table has the key {POSITION.names}, both int64 and not nullable")
    if options.merge or options.keep_before or options.nullable_key:
        raise UsageError(f"{where} has no key, so no row replaces another: leave out merge, keep and keep_before")


def _check_ttl(where: str, schema: pa.Schema, key: Sequence[str], options: TableOptions) -> None:
    column = options.ttl_column
    if column is None:
        if options.ttl_us or options.ttl_stamped or options.ttl_watermark:
            raise UsageError(f"{where}: a time to live needs a column that says since when")
        return
    if column not in schema.names:
        raise UsageError(f"{where}: there is no column {column!a} for a time to live")
    if not unit_ns(schema.field(column).type):
        raise UsageError(
            f"{where}, column {column!r}: rows cannot live by a {schema.field(column).type}: use a timestamp, a date, "
            "or an int64 of microseconds"
        )
    if type(options.ttl_us) is not int or not 0 < options.ttl_us <= TTL_US_MAX:
        raise UsageError(f"{where}: a time to live is 1 to {TTL_US_MAX} microseconds, not {options.ttl_us!a}")
    if options.ttl_stamped and options.ttl_watermark:
        raise UsageError(
            f"{where}: a watermark judges the times of events, and ttl_stamped overwrites them: give only one"
        )
    if options.ttl_stamped and (column in key or column in dict(options.merge)):
        raise UsageError(f"{where}, column {column!r}: what is stamped with the entry's time is neither key nor merged")


def _check_merge(where: str, schema: pa.Schema, key: Sequence[str], merge: Sequence[tuple[str, str]]) -> None:
    if [column for column, _ in merge] != [column for column in schema.names if column in dict(merge)]:
        unknown = [column for column, _ in merge if column not in schema.names]
        what = (
            f"there is no column {unknown[0]!a}" if unknown else "its columns stand in another order than the schema's"
        )
        raise UsageError(f"{where}: merge operators: {what}")
    for column, operator in merge:
        if operator not in MERGE_OPERATORS:
            known = ", ".join(repr(each) for each in MERGE_OPERATORS if each not in KEEP_OPERATORS)
            raise UsageError(f"{where}, column {column!r}: {operator!a} is no merge operator; there is {known}")
        if operator in KEEP_OPERATORS and len(merge) > 1:
            raise UsageError(f"{where}: keep chooses whole rows, and merge combines columns: give only one of them")
        if column in key and operator != "keep_first":
            raise UsageError(f"{where}, column {column!r}: the key says which row it is: it cannot be merged")
        type_ = schema.field(column).type
        advice = _merge_advice(operator, type_)
        if advice:
            raise UsageError(f"{where}, column {column!r}: {operator!r} cannot merge {type_}: {advice}")


def _merge_advice(operator: str, type_: pa.DataType) -> str:
    """What to use instead, if `operator` cannot merge values of `type_`."""
    if operator == "sum":
        number = pt.is_integer(type_) or pt.is_float32(type_) or pt.is_float64(type_)
        fits = number or pt.is_decimal128(type_) or pt.is_duration(type_)
        return "" if fits else "use an integer, float32, float64, decimal128 or duration"
    if operator == "count":
        return "" if type_ in (pa.int64(), pa.uint64()) else "use int64 or uint64"
    if operator == "append":
        flat = (pt.is_list(type_) or pt.is_large_list(type_)) and not pt.is_nested(type_.value_type)
        return "" if flat else "use a list or large_list of values that are no lists or structs themselves"
    if operator == "bit_or":
        return "" if pt.is_integer(type_) else "use an integer"
    if operator in ("keep_largest", "keep_smallest") and pt.is_floating(type_):
        return "use an integer, a time or a string, since NaN has no order"
    if operator in ("min", "max", "keep_largest", "keep_smallest"):
        unordered = pt.is_nested(type_) or pt.is_float16(type_) or pt.is_interval(type_)
        return "use a type that has an order, e.g. a number, a time or a string" if unordered else ""
    return ""


def fill(batch: pa.RecordBatch, schema: pa.Schema, options: TableOptions) -> pa.RecordBatch:
    """`batch` with columns of the table that it lacks: those that apply makes anyhow (`TableOptions.filled`), and those with a merge
    operator, in which nulls change nothing. Without any other column it stays, and is refused."""
    for name, operator in options.merge:
        if (
            operator not in KEEP_OPERATORS
            and name not in (*batch.schema.names, *options.filled)
            and schema.field(name).nullable
        ):
            batch = batch.append_column(schema.field(name), pa.nulls(batch.num_rows, schema.field(name).type))
    for name in options.filled:
        if name not in batch.schema.names:
            batch = batch.append_column(schema.field(name), placeholders(schema.field(name).type, batch.num_rows))
    return batch


def placeholders(type_: pa.DataType, count: int) -> pa.Array:
    """Zeros for a column whose values apply makes."""
    return pa.repeat(pa.scalar(0, pa.int32() if pt.is_date32(type_) else pa.int64()), count).cast(type_)


def expired_until(schema: pa.Schema, options: TableOptions, time_us: int) -> int | None:
    """The highest value of the TTL column that is gone at `time_us` of the table's clock, in that column's unit. None: no TTL."""
    if options.ttl_column is None:
        return None
    value = (time_us - options.ttl_us) * 1000 // unit_ns(schema.field(options.ttl_column).type)
    return max(_INT64_MIN, min(value, _INT64_MAX))


def time_value(type_: pa.DataType, time_us: int) -> pa.Scalar:
    """`time_us` as a value of a TTL column of `type_`: rounded down, and the latest that fits if it does not."""
    bits = 32 if pt.is_date32(type_) else 64
    value = min(time_us * 1000 // unit_ns(type_), 2 ** (bits - 1) - 1)
    if pt.is_date64(type_):
        value -= value % 86_400_000
    return pa.scalar(value, pa.int32() if bits == 32 else pa.int64()).cast(type_)


def stamped(batch: pa.RecordBatch, options: TableOptions, time_us: int) -> pa.RecordBatch:
    """`batch`, rows of a table with these `options`, as an entry with this timestamp stores them."""
    if not options.ttl_stamped:
        return batch
    position = batch.schema.get_field_index(options.ttl_column)
    column = batch.schema.field(position)
    return batch.set_column(position, column, pa.repeat(time_value(column.type, time_us), batch.num_rows))


def unit_ns(type_: pa.DataType) -> int:
    """How many nanoseconds one unit of such a column has; 0 if it cannot be a TTL column."""
    if pt.is_timestamp(type_):
        return {"s": 1_000_000_000, "ms": 1_000_000, "us": 1_000, "ns": 1}[type_.unit]
    if pt.is_date32(type_):
        return 86_400_000_000_000
    if pt.is_date64(type_):
        return 1_000_000
    return 1_000 if type_ == pa.int64() else 0

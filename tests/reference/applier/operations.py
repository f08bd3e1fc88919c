"""All kinds of operations in Python. All operations of an entry are planned before the first row changes."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field, replace

import pyarrow as pa
import pyarrow.compute as pc
from reference.applier.before_images import before_delete, before_merge, before_range, before_write
from reference.applier.merge import first_places, merge
from reference.applier.parts import added, check_free, renamed

from marble._core.lsm import Memtable
from marble._core.rows import KeyCodec
from marble.errors import UsageError, check
from marble.lsm import payload
from marble.lsm.keyrange import KeyRange
from marble.lsm.tree import Tree
from marble.lsm.view import TableView, in_one_batch, reader_of
from marble.model.additions import addend_type
from marble.model.alteration import carried, default_of
from marble.model.key_ranges import KeySpan, moved
from marble.model.schema import TableInfo
from marble.model.selection import filter_rows, take_rows
from marble.model.table_options import stamped
from marble.types import EntryKind

RANGE_ROWS = 65536


@dataclass(slots=True)
class Applied:
    """The number of affected rows, the ids of the changed tables, the rows that additions left, and the before-images."""

    rows: int = 0
    touched: set[int] = field(default_factory=set)
    sums: list[tuple[int, pa.RecordBatch]] = field(default_factory=list)
    replaced: list[tuple[int, pa.RecordBatch | None]] = field(default_factory=list)


def apply_steps(steps: Sequence[_Step], index: int, time_us: int) -> Applied:
    """Execute what `plan_all` gave, as entry `index`."""
    applied = Applied()
    for step in steps:
        applied.rows += step.run(index, time_us)
        applied.touched.add(step.tree.info.id)
        if step.is_sum:
            applied.sums.append((step.tree.info.origin, step.batch))
        if step.tree.info.options.keep_before and step.kind is not EntryKind.EXPIRE:
            applied.replaced.append((step.tree.info.origin, step.replaced))
    return applied


def plan_all(
    parts: Sequence[payload.Condition | payload.Operation],
    table: Callable[[int], Tree],
    time_us: int,
    require: Callable[[int, payload.Condition, Callable[[], TransactionOverlay]], None],
    check_first: Callable[[payload.Operation], object],
) -> list[_Step]:
    """The steps for the operations among `parts`, which cannot fail any more. `check_first` gets each before the first is planned."""
    overlays: dict[int, TransactionOverlay] = {}

    def overlay_of(tree: Tree) -> TransactionOverlay:
        return overlays.setdefault(tree.info.id, TransactionOverlay(tree.info, _view(tree, time_us)))

    operations = [part for part in parts if isinstance(part, payload.Operation)]
    steps: list[_Step] = []
    for place, part in enumerate(parts):
        if isinstance(part, payload.Condition):
            require(place - len(steps), part, lambda part=part: overlay_of(table(part.table)))
            continue
        for operation in () if steps else operations:
            check_first(operation)
        try:
            tree = table(part.table)
            with in_one_batch(tree.info):
                steps.append(_plan(part, tree, overlay_of(tree), time_us, len(parts) > 1))
        except UsageError as error:
            if len(operations) == 1:
                raise
            raise UsageError(f"operation {len(steps)} of the transaction: {error}") from None
    return steps


@dataclass(frozen=True, slots=True)
class _Step:
    """An operation that cannot fail any more."""

    tree: Tree
    kind: EntryKind
    batch: pa.RecordBatch | None = None
    given: int = 0
    keys: KeyRange | None = None
    is_sum: bool = False
    replaced: pa.RecordBatch | None = None

    def run(self, index: int, time_us: int) -> int:
        """Change the table. How many rows were given to write, or were there and are deleted."""
        if self.kind is EntryKind.WRITE:
            self.tree.write(self.batch, index)
            return self.given
        if self.kind is EntryKind.DELETE:
            existing = self.batch.filter(_view(self.tree, time_us).has(self.batch))
            self.tree.bury(self.batch, index)
            return len({*KeyCodec(existing.schema).encode(existing).to_pylist()})
        if self.kind is EntryKind.EXPIRE:
            is_stored, lives = (_view(self.tree, each).has(self.batch) for each in (None, time_us))
            if (expired := self.batch.filter(pc.and_not(is_stored, lives))).num_rows:
                self.tree.bury(expired, index)
            return len({*expired.column(0).to_pylist()})
        if self.kind is EntryKind.WATERMARK:
            self.tree.writer.watermark_us = max(self.tree.writer.watermark_us, self.given)
            return 0
        assert self.keys is not None
        return delete_range(self.tree, self.keys, index, time_us)


def _view(tree: Tree, time_us: int | None) -> TableView:
    """Also of the keys that the partition does not serve."""
    view = tree.view(0, time_us)
    return replace(view, info=replace(view.info, span=None))


def delete_range(tree: Tree, keys: KeyRange, index: int, time_us: int) -> int:
    """Returns the number of deleted rows that had not expired."""
    living = _view(tree, time_us).scan(tree.info.key, keys=keys).read_all().num_rows
    for batch in _view(tree, None).scan(tree.info.key, keys=keys):
        tree.bury(batch, index)
    return int(living)


def _plan(operation: payload.Operation, tree: Tree, overlay: TransactionOverlay, time_us: int, several: bool) -> _Step:
    """Check `operation`, and compute what of it may fail. `overlay`: what earlier ones of the transaction did."""
    info, replaced = tree.info, None
    check_free(operation, info)
    keeps = info.options.keep_before
    if operation.kind is EntryKind.WRITE:
        written = info.as_of(operation.table)
        rows = carried(payload.decode_rows(operation.payload, written), written, info)
        if info.span is not None:
            _check_span(info, info.span, rows.select(list(info.key)))
        batch = stamped(rows, info.options, time_us)
        given = batch.num_rows
        if info.options.merge:
            keys = batch.select(list(info.key))
            there = overlay.get(keys.take(first_places(keys)))
            batch = merge(info, there, batch)
            replaced = before_merge(there, batch) if keeps else None
        elif keeps:
            replaced = before_write(overlay.look_up, batch, info)
        if info.promised is not None:
            info.promised.check(info.name, batch)
        if several:
            overlay.write(batch)
        return _Step(tree, operation.kind, batch, given, replaced=replaced)
    if operation.kind is EntryKind.ADD:
        former = info.as_of(operation.table)
        keys, addends = payload.decode_addition(operation, former)
        if info.span is not None:
            _check_span(info, info.span, keys)
        there = overlay.look_up(keys)
        if there.column(info.key[0]).null_count:
            raise UsageError(f"table {info.name!r}: there is no row to which something could be added")
        addends = renamed(addends, former, info, addend_type)
        row = stamped(added(there, addends, info.schema, f"table {info.name!r}"), info.options, time_us)
        if info.promised is not None:
            info.promised.check(info.name, row)
        overlay.write(row)
        return _Step(tree, EntryKind.WRITE, row, row.num_rows, is_sum=True, replaced=there)
    if operation.kind is EntryKind.UPDATE:
        return _plan_update(operation, tree, overlay, time_us)
    if operation.kind is EntryKind.WATERMARK:  # Only as the last part of its entry.
        return _Step(tree, operation.kind, given=payload.decode_watermark(operation.payload, info))
    if operation.kind in (EntryKind.DELETE, EntryKind.EXPIRE):
        keys = payload.decode_keys(operation.payload, info)
        if info.span is not None:
            _check_span(info, info.span, keys)
        if keeps:
            replaced = before_delete(overlay.look_up, keys, info)
        if several:
            overlay.delete(keys)
        return _Step(tree, operation.kind, keys, replaced=replaced)
    check(operation.kind is EntryKind.DELETE_RANGE, f"an operation of kind {operation.kind}")
    keys_in = KeyRange(*payload.decode_range(operation.payload))
    if info.span is not None:
        lower, upper = info.span.writable
        if keys_in.lower < lower or (upper is not None and (keys_in.upper is None or keys_in.upper > upper)):
            raise moved(info.name)
    if keeps:
        replaced = before_range(overlay.rows_in(keys_in), info)
    if several:
        overlay.delete_range(keys_in)
    return _Step(tree, operation.kind, keys=keys_in, replaced=replaced)


def _plan_update(operation: payload.Operation, tree: Tree, overlay: TransactionOverlay, time_us: int) -> _Step:
    info = tree.info
    keys, values = payload.decode_update(operation, former := info.as_of(operation.table))
    if info.span is not None:
        _check_span(info, info.span, keys)
    values, there = renamed(values, former, info), overlay.look_up(keys)
    defaults = pa.record_batch([default_of(info, field) for field in info.schema], schema=there.schema)
    places = [at if found else len(there) for at, found in enumerate(there.column(info.key[0]).is_valid().to_pylist())]
    others = take_rows(pa.concat_batches([there, defaults]), places)
    columns = [
        next(each for each in (keys, values, others) if name in each.schema.names)[name] for name in info.schema.names
    ]
    rows = stamped(pa.record_batch(columns, schema=info.schema), info.options, time_us)
    if info.promised is not None:
        info.promised.check(info.name, rows)
    replaced = before_write(overlay.look_up, rows, info) if info.options.keep_before else None
    overlay.write(rows)
    return _Step(tree, EntryKind.WRITE, rows, rows.num_rows, replaced=replaced)


def _check_span(info: TableInfo, span: KeySpan, keys: pa.RecordBatch) -> None:
    """Raise MovedError if some of `keys` are in another partition, or on their way there."""
    if not KeyCodec(info.key_schema).encode(keys).within(*span.writable):
        raise moved(info.name)


class TransactionOverlay:
    """A table of which an operation has to know the rows that are there, as the next one of a transaction sees it: as before, and what was
    done since.

    - ``_since`` holds the rows that the transaction has written and not deleted since; they hide those of ``_before``.
    - ``_deleted`` are keys, and ``_hidden`` ranges, of which nothing of ``_before`` is left.
    """

    def __init__(self, info: TableInfo, before: TableView) -> None:
        self._before = before
        self.info = info
        self._hidden: list[KeyRange] = []
        self._since: Memtable | None = None
        self._deleted: Memtable | None = None

    @property
    def _is_as_before(self) -> bool:
        return self._since is None and self._deleted is None and not self._hidden

    def get(self, keys: pa.RecordBatch) -> pa.RecordBatch:
        """The rows that have one of `keys`, which differ."""
        rows = self.look_up(keys)
        return filter_rows(rows, rows.column(self.info.key[0]).is_valid())

    def look_up(self, keys: pa.RecordBatch) -> pa.RecordBatch:
        """The row of each of `keys`, in their order; nulls where there is none."""
        rows, found = self._find(keys)
        if self._is_as_before:
            return rows
        places = pc.if_else(found, pa.array(range(keys.num_rows), pa.int64()), pa.scalar(None, pa.int64()))
        if self._since is not None:
            newer, known = self._since.snapshot().get_many(keys)
            behind = pa.array(range(keys.num_rows, 2 * keys.num_rows), pa.int64())
            places = pc.if_else(known, behind, places)
            rows = pa.concat_batches([rows, pa.RecordBatch.from_arrays(newer.columns, schema=rows.schema)])
        return take_rows(rows, places)

    def written_at(self, keys: pa.RecordBatch, index: int) -> list[int]:
        """The log index of the row of each of `keys`, which all have one. `index` is that of the transaction."""
        before = reader_of(self._before.snapshot).find_indexes(keys).to_pylist()
        own = [False] * len(before) if self._since is None else self._since.snapshot().get_many(keys)[1].to_pylist()
        return [index if is_own else at for is_own, at in zip(own, before, strict=True)]

    def rows_in(self, keys: KeyRange) -> Iterator[pa.RecordBatch]:
        """All rows whose keys lie in `keys`, in order."""
        if self._is_as_before:
            yield from self._before.scan(keys=keys, batch_rows_max=RANGE_ROWS)
            return
        names = list(self.info.key)
        there = Memtable(self.info.key_schema, self.info.key)
        for part in self._before.scan(names, keys=keys, batch_rows_max=RANGE_ROWS):
            there.upsert(part, 1)
        if self._since is not None:
            for part in self._since.snapshot().scan(RANGE_ROWS, names, keys.lower, keys.upper):
                there.upsert(part, 1)
        for part in there.snapshot().scan(RANGE_ROWS, names, b"", None):
            rows = self.look_up(part)
            yield filter_rows(rows, rows.column(names[0]).is_valid())

    def _find(self, keys: pa.RecordBatch) -> tuple[pa.RecordBatch, pa.BooleanArray]:
        """What was there before the transaction, and for which of `keys` that still counts, unless it changed them since."""
        rows = self._before.get_many(keys)
        found = rows.column(self.info.key[0]).is_valid()
        if self._deleted is not None:
            found = pc.and_not(found, self._deleted.snapshot().get_many(keys)[1])
        return rows, pc.and_not(found, self._in_hidden(keys)) if self._hidden else found

    def _in_hidden(self, keys: pa.RecordBatch) -> pa.BooleanArray:
        encoded = KeyCodec(self.info.key_schema).encode(keys).to_pylist()
        return pa.array([any(key in hidden for hidden in self._hidden) for key in encoded], pa.bool_())

    def write(self, rows: pa.RecordBatch) -> None:
        if self._since is None:
            self._since = Memtable(self.info.schema, self.info.key)
        self._since.upsert(rows, 1)

    def delete(self, keys: pa.RecordBatch) -> None:
        if self._deleted is None:
            self._deleted = Memtable(self.info.key_schema, self.info.key)
        self._deleted.upsert(keys, 1)
        if self._since is not None:
            self._since.delete(keys, 1)

    def delete_range(self, keys: KeyRange) -> None:
        self._hidden.append(keys)
        if self._since is not None:
            for part in self._since.snapshot().scan(RANGE_ROWS, list(self.info.key), keys.lower, keys.upper):
                self._since.delete(part, 1)

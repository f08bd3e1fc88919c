"""A table as a `pyarrow.dataset.Dataset`, for tools that read such: what they ask for reaches the table's own scan.

Rule 1: rows come only through `TableScanner`. Whatever pyarrow's C++ does with a dataset by itself, without asking for a scanner, would
read the base class's own fragment: that one raises, and never looks empty.
Rule 2: rows have the dataset's columns, however the table was altered since. Tools read their memory by these, and do not look.

Thread safety: immutable; any number of threads. Each scanner reads one state of the table.
"""

from __future__ import annotations

import functools
import io
import itertools
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final, NoReturn, Protocol

import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.dataset as ds
import pyarrow.types as pt

from marble._core.rows import columns_in, encode_texts
from marble.database.datafusion_filters import DataFusionFilter
from marble.database.sql_columns import alike
from marble.database.values import cast_rows, is_binary, is_number, is_text
from marble.errors import UsageError
from marble.model.batches import Batches, Unbroken, first_rows
from marble.model.schema import nearest, with_dictionaries
from marble.model.selection import take_rows, unsliced
from marble.runtime.read_ahead import ahead_within, alone_first, read_ahead

if TYPE_CHECKING:
    import polars

BATCH_ROWS_MAX: Final = 131_072
"""Rows of a batch unless a tool asks for fewer: pyarrow's own default."""


class Readable(Protocol):
    """What a scan gives, once it is asked."""

    def __iter__(self) -> Iterator[pa.RecordBatch]: ...


def _whole[T](scan: Readable, use: Callable[[Readable], T]) -> T:
    """What `use` makes of all rows. Those of a table begin anew if their node goes."""
    read: Callable[[Callable[[Readable], T]], T] | None = getattr(scan, "_read", None)
    return use(scan) if read is None else read(use)


ScanRows = Callable[[Sequence[str] | None, pc.Expression | None], Readable]
"""Columns (all, if None) and a filter to a scan that has not begun."""


class TableDataset(ds.UnionDataset):  # type: ignore[misc]
    """Made by `marble.database.Table.dataset`."""

    def __init__(
        self,
        name: str,
        schema: pa.Schema,
        scan: ScanRows,
        dictionary_columns: Sequence[str] = (),
        passing: pc.Expression | None = None,
    ) -> None:
        shown = _with_dictionaries(name, schema, dictionary_columns)
        super().__init__(shown, [_refusing(name, shown)])
        self.name = name
        self._plain = schema
        self._schema = shown
        self._scan = scan
        self._passing = passing
        self._dictionaries = frozenset(dictionary_columns)

    def __repr__(self) -> str:
        return f"<marble dataset of table {self.name!r} columns={self._schema.names}>"

    @property
    def schema(self) -> pa.Schema:
        """The table's columns."""
        return self._schema

    def scanner(
        self,
        columns: Sequence[str] | Mapping[str, pc.Expression] | None = None,
        filter: pc.Expression | None = None,  # noqa: A002
        batch_size: int = BATCH_ROWS_MAX,
        **options: object,
    ) -> TableScanner | ds.Scanner:
        """One read of the table, which begins when its rows are asked for.

        Parameters
        ----------
        columns
            Names, or expressions by the name that they are to have. All columns, if None.
        filter
            Only rows for which it is true; see `marble.database.Table.scan`.
        batch_size
            Most rows of a batch.
        options
            What else pyarrow's scanners take, which says how to read files: ignored.
        """
        if isinstance(columns, Mapping):
            return ds.Scanner.from_batches(self.scanner(None, filter, batch_size).to_reader(), columns=dict(columns))
        return TableScanner(self, columns, filter, batch_size)

    def rows(self, columns: Sequence[str] | None, filter: pc.Expression | None) -> Readable:  # noqa: A002
        """A scan that has not begun, of at least one column."""
        scan = self._scan(columns, self._both(filter))
        encoded = [name for name in columns or self._schema.names if name in self._dictionaries]
        return _Encoded(scan, encoded) if encoded else scan

    def bare_rows(self, filter: pc.Expression | None) -> Readable:  # noqa: A002
        """The same where only the number of rows is wanted: of the column that costs least."""
        passing = self._both(filter)
        # What the filter looks at is read anyway.
        named = columns_in(passing) if isinstance(passing, pc.Expression) else None
        fields = [field for field in self._plain if field.name in (named or ())] or self._plain
        # SQL refuses columns that differ only in case, if it has to read them.
        doubtful = alike(self._plain.names)
        return self._scan([min(fields, key=lambda field: (field.name in doubtful, _width(field))).name], passing)

    def _both(self, filter: pc.Expression | None) -> pc.Expression | None:  # noqa: A002
        if self._passing is None or filter is None:
            return self._passing if filter is None else filter
        return self._passing & filter

    def get_fragments(self, filter: pc.Expression | None = None) -> Iterator[TableFragment]:  # noqa: A002
        """The table as a whole: its one fragment."""
        yield TableFragment(self)

    def filter(self, expression: pc.Expression) -> TableDataset:
        """The rows for which `expression` is true too."""
        return TableDataset(self.name, self._plain, self._scan, sorted(self._dictionaries), self._both(expression))

    def to_polars(self) -> polars.LazyFrame:
        """The table as a Polars LazyFrame. Each ``collect`` scans only the columns and keys that the query needs."""
        from marble.database.polars_source import lazy_frame  # Only programs that use Polars have it.

        return lazy_frame(self, self.name)

    def replace_schema(self, schema: pa.Schema) -> NoReturn:
        """A table has the schema that it has."""
        raise UsageError(f"table {self.name!r}: its dataset has the table's schema: cast what you have read")

    def sort_by(self, sorting: object, **options: Any) -> ds.InMemoryDataset:
        """All rows in this order, in memory."""
        return ds.InMemoryDataset(unsliced(self.to_table()).sort_by(sorting, **options))

    def join(self, right_dataset: ds.Dataset, *given: Any, **options: Any) -> ds.InMemoryDataset:
        """As of `pyarrow.dataset.Dataset`; both sides are read into memory."""
        return _in_memory(self).join(_in_memory(right_dataset), *given, **options)

    def join_asof(self, right_dataset: ds.Dataset, *given: Any, **options: Any) -> ds.InMemoryDataset:
        """As of `pyarrow.dataset.Dataset`; both sides are read into memory."""
        return _in_memory(self).join_asof(_in_memory(right_dataset), *given, **options)

    def __arrow_c_stream__(self, requested_schema: object = None) -> object:
        return self.scanner().to_reader().__arrow_c_stream__(requested_schema)

    def __reduce__(self) -> NoReturn:
        raise TypeError(f"the dataset of table {self.name!r} belongs to this process: open it where it is needed")


class TableFragment:
    """What DataFusion reads of a dataset."""

    def __init__(self, dataset: TableDataset) -> None:
        self._dataset = dataset
        self.physical_schema = dataset.schema
        self.partition_expression = pc.scalar(True)

    def scanner(
        self,
        schema: pa.Schema | None = None,
        columns: Sequence[str] | None = None,
        filter: pc.Expression | None = None,  # noqa: A002
        batch_size: int = BATCH_ROWS_MAX,
        **options: object,
    ) -> TableScanner | ds.Scanner:
        """As `TableDataset.scanner`, but `filter` is one of DataFusion's, and has DataFusion's meaning. `schema` is the dataset's."""
        exact = None if filter is None else DataFusionFilter(filter, self.physical_schema)
        if exact is None or not exact.columns:
            return TableScanner(self._dataset, columns, None if exact is None else exact.pushed, batch_size)

        def scan(wanted: Sequence[str] | None, _: object) -> Readable:
            read = None if wanted is None else [*dict.fromkeys([*wanted, *exact.columns])]
            return _Mapped(self._dataset.rows(read, exact.pushed), exact.apply)

        return TableScanner(TableDataset(self._dataset.name, self.physical_schema, scan), columns, None, batch_size)


class _Mapped:
    """The rows of a scan after a function of each batch."""

    def __init__(self, scan: Readable, function: Callable[[pa.RecordBatch], pa.RecordBatch]) -> None:
        self._scan, self._function = scan, function

    def __iter__(self) -> Iterator[pa.RecordBatch]:
        return map(self._function, self._scan)


class TableScanner:
    """What a `pyarrow.dataset.Scanner` does, without threads of its own. Each call reads anew."""

    def __init__(
        self,
        dataset: TableDataset,
        columns: Sequence[str] | None,
        filter: pc.Expression | None,  # noqa: A002
        batch_size: int,
    ) -> None:
        if type(batch_size) is not int or batch_size < 1:
            raise UsageError(f"batch_size must be an integer from 1, not {batch_size!r}")
        self._names = list(dataset.schema.names) if columns is None else list(columns)
        # A tool may ask for a column twice, or for none, to count rows.
        read = list(dict.fromkeys(self._names))
        self._count = functools.partial(dataset.bare_rows, filter)
        self._scan = dataset.rows(None if columns is None else read, filter) if read else self._count()
        self._table = dataset.name
        self._batch_size = batch_size
        self.dataset_schema = dataset.schema
        self.projected_schema = pa.schema([dataset.schema.field(name) for name in self._names], dataset.schema.metadata)

    def _batches(self, rows: Readable) -> Iterator[pa.RecordBatch]:
        for whole in rows:
            batch = whole if whole.schema.equals(self.projected_schema) else self._projected(whole)
            if batch.num_rows <= self._batch_size:
                yield batch
            else:
                for start in range(0, batch.num_rows, self._batch_size):
                    yield batch.slice(start, self._batch_size)

    def _projected(self, batch: pa.RecordBatch) -> pa.RecordBatch:
        try:
            chosen = batch.select(self._names)
            return chosen if chosen.schema.equals(self.projected_schema) else _as_before(chosen, self.projected_schema)
        except (KeyError, ValueError, pa.ArrowException) as error:
            raise UsageError(
                f"table {self._table!r} has other columns than its dataset ({error.args[0]}): call db.table(name).dataset() again"
            ) from None

    def to_batches(self) -> Iterator[pa.RecordBatch]:
        """The rows, batch by batch."""
        return Unbroken(self._batches(self._scan))

    def to_reader(self) -> pa.RecordBatchReader:
        """The same for whoever reads in C."""
        return Batches(self.projected_schema, self._batches(self._scan)).to_reader()

    def to_table(self) -> pa.Table:
        """All rows."""
        return _whole(self._scan, lambda rows: pa.Table.from_batches(self._batches(rows), self.projected_schema))

    def head(self, num_rows: int) -> pa.Table:
        """The first rows."""
        return _whole(
            self._scan,
            lambda rows: pa.Table.from_batches(first_rows(self._batches(rows), num_rows), self.projected_schema),
        )

    def take(self, indices: object) -> pa.Table:
        """The rows with these numbers, counted by key."""
        return take_rows(self.to_table(), indices)

    def count_rows(self) -> int:
        """How many there are."""
        return _whole(self._count(), lambda rows: sum(batch.num_rows for batch in rows))

    def __arrow_c_stream__(self, requested_schema: object = None) -> object:
        return self.to_reader().__arrow_c_stream__(requested_schema)


class _Encoded:
    """The rows of a scan, with dictionaries in place of the texts of these columns."""

    def __init__(self, scan: Readable, columns: Sequence[str]) -> None:
        self._scan = scan
        self._columns = columns

    def _read[T](self, use: Callable[[Readable], T]) -> T:
        return _whole(self._scan, lambda rows: use(_Encoded(rows, self._columns)))

    def __iter__(self) -> Iterator[pa.RecordBatch]:
        source = iter(self._scan)
        first = next(source, None)
        if first is None:
            return source
        batches = itertools.chain((first,), source)
        # Files of this node give them as they are wanted.
        texts = [
            each.name for each in first.schema if each.name in self._columns and not pa.types.is_dictionary(each.type)
        ]
        if not texts:
            return batches

        def encode(batch: pa.RecordBatch) -> pa.RecordBatch:
            return encode_texts(batch, texts)

        return alone_first(
            batches,
            encode,
            lambda nbytes: read_ahead(lambda: next(batches, None), encode, ahead_max=ahead_within(nbytes)),
        )


def _width(field: pa.Field) -> int:
    """Bits of a value, or more than any number has."""
    try:
        return int(field.type.bit_width)
    except ValueError:
        return 1 << 20


def _with_dictionaries(table: str, schema: pa.Schema, columns: Sequence[str]) -> pa.Schema:
    if isinstance(columns, str | bytes):
        raise UsageError(f"table {table!r}: dictionary_columns is a list of names: write [{columns!r}]")
    for name in columns:
        place = schema.get_field_index(name)
        if place < 0:
            raise UsageError(f"table {table!r} has no column {name!r}{nearest(name, schema.names)}")
        field = schema.field(place)
        if field.type not in (pa.string(), pa.large_string()):
            raise UsageError(
                f"table {table!r}: column {name!r} is of type {field.type}: only strings have dictionaries"
            )
    return with_dictionaries(schema, dict.fromkeys(columns))


def _in_memory(dataset: ds.Dataset) -> ds.Dataset:
    return ds.InMemoryDataset(dataset.to_table()) if isinstance(dataset, TableDataset) else dataset


def _refusing(name: str, schema: pa.Schema) -> ds.Dataset:
    """A dataset of `schema` that raises when it is read."""
    format_ = ds.IpcFileFormat()
    return ds.FileSystemDataset([format_.make_fragment(_Refusing(name))], schema, format_)


class _Refusing(io.BytesIO):
    """A file that says what to do instead of reading it."""

    def __init__(self, name: str) -> None:
        # Arrow asks for the size when it is given a file, and would swallow what Python code raises then, Ctrl-C too.
        super().__init__(bytes(64))
        self._table = name

    def read(self, size: int | None = -1) -> bytes:
        raise UsageError(f"table {self._table!r}: pyarrow cannot read its dataset here: give it dataset().to_table()")


def _as_before(rows: pa.RecordBatch, schema: pa.Schema) -> pa.RecordBatch:
    """As `cast_rows`, but of values that mean the same: Arrow would make True of 5, and 7 of "007"."""
    for field, type_ in zip(schema, rows.schema.types, strict=True):
        one, other = (each.value_type if pt.is_dictionary(each) else each for each in (field.type, type_))
        if one.id != other.id and not any(
            kind(one) and kind(other) for kind in (is_number, is_text, is_binary, pt.is_date)
        ):
            raise ValueError(f"column {field.name!r} is {other} now")
    return cast_rows(rows, schema)

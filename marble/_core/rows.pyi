"""Keys, filters, checksums and conversions of Arrow rows."""

from collections.abc import Buffer, Iterable, Sequence
from typing import Any, Self, final

import pyarrow as pa
import pyarrow.compute as pc

# rows/checksum.pxi

def xxh3_64(data: Buffer, seed: int = 0) -> int:
    """XXH3-64 of the bytes of `data`, with `seed`."""

@final
class Xxh3:
    """XXH3-64 of bytes that come piece by piece. One thread at a time."""

    def update(self, data: Buffer) -> None:
        """Take in the bytes of `data`, behind all before them."""
    def digest(self) -> int:
        """`xxh3_64` of everything so far; more may follow."""

@final
class Xxh3Name:
    """XXH3-128 of bytes that come piece by piece: a name that no other content has. One thread at a time."""

    def update(self, data: Buffer) -> None:
        """Take in the bytes of `data`, behind all before them."""
    def name(self) -> str:
        """The hash of everything so far as 32 hexadecimal digits; more may follow."""

# rows/key_codec.pxi

@final
class KeyColumn:
    """Encoded keys of a batch, one per row; immutable. Made by `KeyCodec.encode` only."""

    @property
    def width(self) -> int | None:
        """Bytes of every key where all have the same, else None."""
    @property
    def nbytes(self) -> int:
        """Bytes held, offsets included."""
    def __len__(self) -> int: ...
    def order(self) -> pa.Int64Array:
        """The numbers of all rows by ascending key, equal ones in their order."""
    def divide(self, partitions: int) -> tuple[pa.Int64Array, list[int]]:
        """Which rows belong to which of so many partitions.

        Returns
        -------
        tuple
            The numbers of all rows, those of the first partition first, each partition's in their order; and for each partition where
            its rows end there.
        """
    def divide_at(self, starts: list[bytes]) -> tuple[pa.Int64Array, list[int]]:
        """As `divide`, into ranges of keys that begin at `starts`, which ascend; the first is empty."""
    def within(self, lower: bytes, upper: bytes | None) -> bool:
        """Whether all keys lie from `lower` on and before `upper`; None: to the end."""
    def to_pylist(self) -> list[bytes]:
        """Return each key as bytes, in row order."""

@final
class KeyCodec:
    """Turns the key columns of a table into bytes that sort (memcmp) as the keys do.

    Parameters
    ----------
    schema
        The key columns in key order, at least one. Types: bool, integers, float32 and float64, date, time, timestamp,
        duration, decimal, string, binary (both also large), fixed_size_binary.

    Raises
    ------
    UsageError
        No column, or a type that cannot be a key.
    """

    def __new__(cls, schema: pa.Schema) -> Self: ...
    @property
    def schema(self) -> pa.Schema:
        """The key columns."""
    @property
    def width(self) -> int | None:
        """Bytes of every encoded key where all have the same, else None."""
    def encode(self, batch: pa.RecordBatch) -> KeyColumn:
        """Encode the rows of `batch`, whose columns are exactly the key columns, in key order.

        Raises
        ------
        UsageError
            Other columns or types than `schema`, a null, or a NaN. The message names column and row.
        """
    def partition_of_each(self, batches: Iterable[pa.RecordBatch], by: int | Sequence[bytes]) -> list[int]:
        """The partition of each batch, which may have more columns than the codec's; -1 where its rows are in several.

        `by`: how many partitions divide the keys, or with which keys ranges of them begin, the first before all.
        """

    def partition_of_values(self, values: tuple[object, ...], partitions: int) -> int:
        """The same of one key, given as Python's values; -1 where `encode_values` has no answer, or some are missing."""

    def change_rows(
        self, schema: pa.Schema, rows: pa.RecordBatch, before: pa.Array | None, operation: str, indexes: pa.Array
    ) -> pa.RecordBatch:
        """`rows`, which may lack columns, as changes of `schema` (`marble.model.changes.change_schema`): entries `indexes` did `operation`
        with them. `before`: the column with what was there before, if `schema` has it.
        """
    def encode_prefix(self, batch: pa.RecordBatch, *, open_end: bool = False) -> list[bytes]:
        """Encode the first columns of keys: every key that begins with these values begins with these bytes.

        Parameters
        ----------
        batch
            Its columns are one or more of the key columns, from the first on, in key order.
        open_end
            The last of them may go on: text or bytes that begin with the value.

        Returns
        -------
        list of bytes
            One for each row. Keys that begin so are those in ``[prefix, prefix_end(prefix))``.

        Raises
        ------
        UsageError
            As `encode`; `open_end` with a last column that is neither string nor binary.
        """
    def encode_values(self, values: tuple[object, ...]) -> bytes | None:
        """Encode Python values of the first key columns, as `encode_prefix` encodes the arrays that pyarrow makes of them.

        None: that must decide, since a value is of another class than its column's, does not fit it, or is of a type
        that is not encoded here; or there are more values than columns.
        """
    def decode(self, keys: Iterable[bytes]) -> pa.RecordBatch:
        """Return the key columns of encoded keys, a row for each. -0.0 comes back as 0.0.

        Raises
        ------
        UsageError
            Bytes that are no key of this codec.
        """

def type_of_all(values: list[Any] | tuple[Any, ...]) -> type | None:
    """Return the type that all of `values` have, exactly; None if there are several, or no values."""

def prefix_end(prefix: bytes) -> bytes | None:
    """Return the smallest bytes that lie above all that begin with `prefix`; None if nothing does."""

# rows/expression.pxi

def key_bounds(filter: pc.Expression, key_schema: pa.Schema) -> tuple[bytes, bytes | None] | None:  # noqa: A002
    """Say whether `filter` is a range of keys, and which.

    Parameters
    ----------
    filter
        Over any columns.
    key_schema
        The key columns in key order, as for `marble._core.rows.KeyCodec`.

    Returns
    -------
    tuple or None
        ``(lower, upper)``, encoded; no upper bound is None. A row passes `filter` if and only if ``lower <= key < upper``.
        None: the filter says something else, or it is not seen here that it does not: ranges are seen in comparisons of
        integers, texts and bytes with constants of the like, in ``starts_with``, and in these joined by ``&``.

    Raises
    ------
    UsageError
        `key_schema` is not that of a key.
    """

def conjuncts(filter: pc.Expression) -> list[tuple[str, str, pa.Scalar | pa.Array]]:  # noqa: A002
    """What a filter demands of single columns: triples of column, operator and constant.

    Operators are ``==``, ``<``, ``<=``, ``>``, ``>=``, ``starts_with`` and ``in``, whose constant is an array. Every row
    that passes the filter fulfils all of them; constants are never null, and of the type that the filter gives them.
    Parts of the filter that have another form are left out.
    """

def expression_type(expression: pc.Expression, schema: pa.Schema) -> pa.DataType:
    """Return the type of what `expression` gives for each row of `schema`.

    Raises
    ------
    UsageError
        It does not fit the schema, or is not computed row by row.
    """

def columns_in(expression: pc.Expression) -> set[str] | None:
    """Return the names of the columns that `expression` looks at, or into; None if it refers to any by position."""

@final
class RowFilter:
    """Applies a filter to batches of one schema.

    Parameters
    ----------
    filter
        An expression that is true or false for each row.
    schema
        That of the batches.
    columns
        Names of those to be given, in this order.

    Raises
    ------
    pyarrow.ArrowException
        `filter` does not fit the schema.
    UsageError
        There is no such column.
    """

    def __new__(cls, filter: pc.Expression, schema: pa.Schema, columns: Iterable[str]) -> Self: ...  # noqa: A002
    def apply(self, batch: pa.RecordBatch) -> pa.RecordBatch:
        """Return the rows for which the filter is true, in their order.

        Raises
        ------
        pyarrow.ArrowException
            It cannot be computed for them: a division by zero, say.
        """

# rows/validity.pxi

def mended(batch: pa.RecordBatch) -> pa.RecordBatch:
    """`batch` so that Arrow's own functions bear it (``empty_columns.hpp``), and look at no rows but its own
    (``narrowed_columns.hpp``). It need not be valid. Mostly the same object.
    """

def copied(batch: pa.RecordBatch) -> pa.RecordBatch:
    """`batch`, `mended`, with a copy of all memory that the caller could reuse. It need not be valid."""

def fault_of(batch: pa.RecordBatch, full: bool = True) -> str:
    """What is wrong with `batch`, in Arrow's words; empty if nothing is.

    Looked for are wrong lengths and offsets, text that is not UTF-8, dictionary indexes without a value, decimals that are
    too long, as by ``pyarrow.RecordBatch.validate(full=True)``. Unless `full`, only lengths, and the first and last offsets.

    Raises
    ------
    UsageError
        It is not a batch.
    """

# rows/small_batches.pxi

def column_of(values: Sequence[object], type_: pa.DataType) -> pa.Array | None:
    """What ``pyarrow.array(values, type_)`` gives; None: ask that. Taken here are lists and tuples of whole numbers, float64, bool, text,
    bytes and lists of them, as Python's own types, and None for null.
    """

def batch_of_columns(columns: Sequence[pa.Array | list[Any] | tuple[Any, ...]], schema: pa.Schema) -> pa.RecordBatch:
    """What ``pyarrow.RecordBatch.from_arrays(columns, schema=schema)`` gives. Columns are arrays of its types, or values that `column_of`
    takes.

    Raises
    ------
    UsageError
        They are not, or differ in length.
    """

def begin_alike(one: pa.RecordBatch, other: pa.RecordBatch, columns: int) -> bool:
    """Whether the first `columns` of two batches, which have so many, are equal."""

def first_row(batch: pa.RecordBatch) -> dict[str, Any] | None:
    """What ``batch.to_pylist()[0]`` gives. None: ask that, as for lists and what is rare."""

# rows/text_dictionary.pxi

def encode_texts(batch: pa.RecordBatch, columns: Sequence[str]) -> pa.RecordBatch:
    """Return `batch` with these columns of type ``dictionary<int32, T>`` instead of T, a string or large string.

    Raises
    ------
    UsageError
        There is no such column, or it has no texts.
    """

# rows/plain_table.pxi

@final
class PlainTable:
    """What is written into it, or deleted: its id, its columns, the positions of the key's; and if not all keys are taken, the range
    that is. See `marble._core.plain.plain_table`.

    Parameters
    ----------
    expiry
        Where rows have a time to live: the place of its column, its microseconds, the nanoseconds of the column's unit, whether
        rows are stamped, and whether they expire by the watermark.
    operators
        Where there are some, the merge operator of each column: its place in `MERGE_OPERATORS`, counted from 1; 0: none.
    lacking
        One row of the columns that a writer may leave out.
    rows_max
        The most rows that one write may have.
    appends
        Whether the table is append-only.
    """

    def __new__(
        cls,
        table: int,
        schema: pa.Schema,
        key: Sequence[int],
        lower: bytes | None = None,
        upper: bytes | None = None,
        *,
        deletes: bool = False,
        expiry: tuple[int, int, int, bool, bool] | None = None,
        operators: Sequence[int] = (),
        lacking: pa.RecordBatch | None = None,
        rows_max: int | None = None,
        appends: bool = False,
    ) -> Self: ...
    def writes_per_entry(self, rows: pa.RecordBatch, lengths: Sequence[int]) -> list[int]:
        """How many writes go into each entry; see ``entry_keys.hpp``. `lengths`: how many of `rows` each write has."""
    def rows_of(self, rows: object) -> pa.RecordBatch | None:
        """`rows` as a batch that is right for the table: one that is small and so already, or a dict with the values that it needs.

        None: others are to look at it, who say what is wrong, if something is.
        """
    def takes(self, batch: pa.RecordBatch) -> bool:
        """Whether `batch`, of any size, is right for the table as it is."""
    def keys_of(self, keys: object) -> pa.RecordBatch | None:
        """One key, or a list of keys, in the key's columns. None: as for `rows_of`."""
    def asked_of(self, kind: int, key: object, values: dict[str, object]) -> pa.RecordBatch | None:
        """One key, and behind it `values` for columns outside of it: what a condition of `kind` compares, or an ADD adds.

        None: as for `rows_of`.
        """

def bytes_of_buffers(batch: pa.RecordBatch) -> int:
    """No less than the columns of `batch` take when they are written; quick, and lets no other thread run.

    A buffer counts in full, and for each column that has it: `pyarrow.RecordBatch.get_total_buffer_size` counts it once.
    """

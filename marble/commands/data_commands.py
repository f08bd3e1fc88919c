"""The commands ``marble tables``, ``load``, ``query``, ``export`` and ``changes``."""

from __future__ import annotations

import argparse
import contextlib
import functools
import itertools
import json
import re
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from marble.commands.columns import as_lines
from marble.commands.signals import signals_raise
from marble.commands.silence import telling_of_silence
from marble.commands.terminal import standard_output
from marble.errors import UsageError
from marble.runtime import paths
from marble.runtime.replacing import replacing

if TYPE_CHECKING:
    import pyarrow as pa

    from marble.database import Database

ROWS_SHOWN: Final = 50
"""On a terminal: what a person reads. Files and pipes get all rows."""

PLACE: Final = (
    "grpc://host:port,host:port of some or all nodes, or the directory of a database that no process has open"
)


def add_data_commands(commands: Any) -> None:
    """Add them to `commands`."""
    tables = commands.add_parser(
        "tables",
        help="list tables: keys, columns, rows, bytes",
        description="List the tables of a cluster or a directory, or the partitions of one table. If a table's row count is "
        "unavailable, it shows ? and exits with status 1.",
    )
    tables.add_argument("url", metavar="URL|DIR", help=PLACE)
    tables.add_argument(
        "table", metavar="TABLE", nargs="?", help="show the leader and replicas of each of its partitions"
    )
    tables.set_defaults(command=telling_of_silence(_tables))

    _add_load(commands)
    query = commands.add_parser(
        "query",
        help="run one SQL statement",
        description="Run one SQL statement. Prints the first rows as a table on a terminal, or all rows as CSV to a pipe.",
    )
    query.add_argument("url", metavar="URL|DIR", help=PLACE)
    query.add_argument("query", metavar="SQL", help="select, insert, update or delete, in DuckDB's dialect")
    query.add_argument("parameters", nargs="*", metavar="VALUE", help="parameters for ? or $1, $2 in the statement")
    _add_file_options(query, "--output")
    query.set_defaults(command=telling_of_silence(_query))

    export = commands.add_parser(
        "export", help="write a table to a file", description="Write all rows of a table to a file, by key."
    )
    export.add_argument("url", metavar="URL|DIR", help=PLACE)
    export.add_argument("table", metavar="TABLE")
    _add_file_options(export, "output")
    export.add_argument(
        "--at", choices=["now"], help="read all partitions at one timestamp, which also orders separate writes"
    )
    export.set_defaults(command=telling_of_silence(_export))

    changes = commands.add_parser(
        "changes",
        help="print the change feed of a table",
        description="Print the changes of a table until Ctrl-C. For a directory, print its rows or the changes in its log, and "
        "exit. Changes are ordered within a partition, but not between partitions.",
    )
    changes.add_argument("url", metavar="URL|DIR", help=PLACE)
    changes.add_argument("table", metavar="TABLE")
    changes.add_argument(
        "--since",
        type=position,
        metavar="INDEX",
        help='start after this log index (default: now); with partitions, one for each: \'{"0": 17, "1": 4}\'',
    )
    changes.add_argument(
        "--position",
        type=Path,
        metavar="FILE",
        help="save the position in this file, and resume from it; a saved position overrides --since",
    )
    changes.add_argument("--snapshot", action="store_true", help="start with the current rows, unless --since is given")
    changes.add_argument(
        "--output",
        choices=("json", "csv"),
        default="json",
        help="output format, one change per line (default: %(default)s)",
    )
    changes.set_defaults(command=telling_of_silence(_changes))


def _add_load(commands: Any) -> None:
    load = commands.add_parser(
        "load",
        help="load files into a table",
        description="Load CSV, other delimited text, JSON lines, Parquet or Arrow files into a table, optionally compressed with "
        "gzip or zstd. Rows replace those with the same key. All files are loaded in one transaction. The format is "
        "detected unless options specify it.",
    )
    load.add_argument("url", metavar="URL|DIR", help=f"{PLACE}; a new directory becomes a database")
    load.add_argument("table", metavar="TABLE", help="created if missing")
    load.add_argument("files", nargs="+", metavar="FILE", help="input files; - is standard input")
    load.add_argument("--key", dest="key_columns", metavar="A,B", help="for a new table: the primary key columns")
    load.add_argument(
        "--in-steps",
        action="store_true",
        help="commit batch by batch, for more than a transaction holds; an interrupted load can be repeated",
    )
    load.add_argument(
        "--encoding", metavar="NAME", help="encoding of text without a byte-order mark, e.g. cp1252 (default: utf-8)"
    )
    load.add_argument("--delimiter", metavar="C", help="field delimiter (default: detected among , ; | and tab)")
    load.add_argument(
        "--quote",
        default='"',
        metavar="C",
        help="quote character (default: %(default)s); '' disables quoting",
    )
    load.add_argument("--decimal", choices=("point", "comma"), help="decimal separator: with comma, 1.234 is 1234")
    load.add_argument("--dates", choices=("dmy", "mdy"), help="date order: with dmy, 01/02/2024 is 1 February")
    load.add_argument(
        "--null", action="append", default=[], metavar="TEXT", help="string that stands for null, e.g. NA"
    )
    load.add_argument("--text", action="append", default=[], metavar="COLUMN", help="read this column as strings")
    load.add_argument(
        "--type",
        dest="types",
        action="append",
        default=[],
        metavar="COLUMN=TYPE",
        help="for a new table: override the inferred type of a column, e.g. price=float64",
    )
    load.add_argument(
        "--plain",
        action="store_true",
        help="keep the apostrophe that marble export puts before formula-like strings such as '=1+1",
    )
    load.set_defaults(command=telling_of_silence(_load))


def _add_file_options(parser: argparse.ArgumentParser, output: str) -> None:
    parser.add_argument(output, type=Path, metavar="FILE", help="a .parquet, .csv, .json or .arrow file")
    parser.add_argument(
        "--plain",
        action="store_true",
        help="in CSV, do not escape formula-like strings such as =1+1 with an apostrophe",
    )


def open_place(text: str, *, new: bool = False) -> Database:
    """The database at a URL or in a directory, which is made only if `new`."""
    import marble

    if "://" in text:
        return marble.connect(text)
    if not new and _is_new(text):
        raise UsageError(f"{text}: neither the address of a cluster, grpc://host:port, nor a database's directory")
    return marble.open(text)


def _is_new(place: str) -> bool:
    return "://" not in place and not paths.is_directory(Path(place) / "log")


def _check_meant(place: str) -> None:
    """Refuse what would become a directory by mistake."""
    from marble.config import parse_url

    if not place:
        raise UsageError("the name of the database is empty: write grpc://host:port, or a directory (. is this one)")
    if "://" not in place and re.match(r"(?i)grpc(\+tls)?(:/|//)", place) and not paths.is_directory(Path(place)):
        raise UsageError(
            f"{place} looks like the address of a cluster: write grpc://host:port, or ./{place} for a new directory"
        )
    try:
        parse_url(f"grpc://{place}")
    except UsageError:
        return
    if not paths.is_directory(Path(place)):
        raise UsageError(
            f"{place} looks like the address of a cluster: write grpc://{place}, or ./{place} for a new directory"
        )


def _tables(options: argparse.Namespace) -> int:
    from marble.commands.table_list import list_partitions, list_tables

    with open_place(options.url) as db:
        if options.table is not None:
            print("\n".join(list_partitions(db, options.url, options.table)))
            return 0
        found = list_tables(db, options.url)
    print("\n".join(found.lines), flush=True)
    for problem in found.problems:
        print(f"marble: {problem}", file=sys.stderr)
    return 1 if found.problems else 0


def _column_type(text: str) -> tuple[str, pa.DataType]:
    from marble.commands.reading.types import parse_type

    name, equals, type_ = text.rpartition("=")
    if not equals:
        raise UsageError(f"--type {text}: write COLUMN=TYPE, e.g. price=float64")
    return name, parse_type(type_)


def _load(options: argparse.Namespace) -> int:
    from marble.commands.load import load
    from marble.commands.reading.reader import Hints

    delimiter = {"tab": "\t", "\\t": "\t"}.get(options.delimiter, options.delimiter)
    if delimiter is not None and (len(delimiter) != 1 or delimiter in '\r\n"'):
        raise UsageError(f"--delimiter {options.delimiter!r}: it is one character, or tab")
    if len(options.quote) > 1 or not options.quote.isascii() or options.quote in (delimiter, *"\r\n,;|\t"):
        raise UsageError(
            f"--quote {options.quote!r}: it is one ASCII character that parts no cells, or '' if there is none"
        )
    hints = Hints(
        options.encoding,
        delimiter,
        options.decimal,
        options.dates,
        nulls=tuple(options.null),
        texts=tuple(options.text),
        plain=options.plain,
        quote=options.quote,
        types=tuple(map(_column_type, options.types)),
    )
    key = None if options.key_columns is None else options.key_columns.split(",")
    _check_meant(options.url)
    with contextlib.ExitStack() as stack:
        open_ = functools.cache(lambda: stack.enter_context(open_place(options.url, new=True)))
        print(
            load(open_, options.table, options.files, key, hints, new=_is_new(options.url), in_steps=options.in_steps)
        )
    return 0


def _query(options: argparse.Namespace) -> int:
    from marble.commands.files import check_output, csv_writer, write_file
    from marble.commands.query_values import run_with_texts
    from marble.commands.reading.encoding import check_utf8
    from marble.database.sql_columns import with_durations

    check_utf8("the statement", options.query)
    if options.output is not None:
        check_output(options.output)  # Before the statement changes anything.
    with open_place(options.url) as db:
        found = with_durations(run_with_texts(db, options.query, options.parameters))
    if options.output is not None:
        rows = write_file(options.output, found.schema, iter(found.to_batches()), plain=options.plain)
        print(f"{options.output}: {rows:,} rows")
    elif sys.stdout.isatty():
        print("\n".join(_shown(found)))
    else:
        with csv_writer(sys.stdout.buffer, found.schema, options.plain) as write:
            for batch in found.to_batches():
                write(batch)
    return 0


@signals_raise()
def _export(options: argparse.Namespace) -> int:
    from marble.commands.files import check_output, write_file

    check_output(options.output)
    with open_place(options.url) as db:
        scan = db.table(options.table).scan(at=options.at)
        # Only the batches know their columns: the table may have been altered just now.
        rows = scan._read(lambda read: write_file(options.output, read.schema, iter(read), plain=options.plain))
    print(f"{options.output}: {rows:,} rows")
    return 0


def _changes(options: argparse.Namespace) -> int:
    from marble.commands.files import csv_writer, json_writer

    here = "://" not in options.url
    begin = csv_writer if options.output == "csv" else json_writer
    kept = _Position(options.position)
    since = options.since if kept.index is None else kept.index
    with open_place(options.url) as db:
        table, snapshot = db.table(options.table), options.snapshot or (here and since is None)
        with table.changes(since, timeout_s=0 if here else None, snapshot=snapshot) as changes:
            kept.keep(changes.index)
            # They come in the columns of their time, which only the first of them tells.
            may_be_former = since is not None and table.info.lineage is not None
            first = list(itertools.islice(changes, int(may_be_former)))
            with begin(standard_output(), schema := changes.schema, False) as write:
                for batch in itertools.chain(first, changes):
                    if options.output == "csv" and batch.schema.names != schema.names:
                        raise UsageError(
                            f"table {table.name!r} has other columns now, and needs another header: go on with --since "
                            f"{json.dumps(kept.index)!r}"
                        )
                    write(batch)
                    sys.stdout.buffer.flush()
                    kept.keep(changes.index)
    return 0


def position(text: str) -> int | dict[str, int]:
    """What `--since` says: an index, or one for each partition."""
    try:
        value = json.loads(text)
    except RecursionError:
        raise ValueError("it is nested too deeply") from None
    if type(value) is not int and not isinstance(value, dict):
        raise ValueError(text)
    return value


class _Position:
    """Up to where changes have been printed, kept in a file if there is one."""

    def __init__(self, path: Path | None) -> None:
        self._path = path
        self.index: Any = None
        if path is not None and paths.exists(path):
            try:
                self.index = position(path.read_text())
            except (OSError, ValueError) as error:
                raise UsageError(f"{path}: this is no position that marble changes has kept: {error}") from None

    def keep(self, index: Any) -> None:
        """All up to `index` has been printed; None while a state comes that is not whole."""
        if index is None or index == self.index:
            return
        self.index = index
        if self._path is not None:
            try:
                with replacing(self._path) as file:
                    file.write(json.dumps(index).encode())
            except OSError as error:
                raise UsageError(f"{self._path}: the position cannot be kept: {error.strerror}") from None


def _shown(found: pa.Table) -> Iterator[str]:
    from marble.database.shown_values import as_python
    from marble.database.values import is_number

    numbers = [is_number(kind) for kind in found.schema.types]
    columns = [as_python(column) for column in found.slice(0, ROWS_SHOWN).columns]
    rows = [tuple("" if value is None else str(value) for value in row) for row in zip(*columns, strict=True)]
    yield from as_lines(found.schema.names, rows, numbers)
    more = found.num_rows - ROWS_SHOWN
    yield f"{found.num_rows:,} rows" + (f", {more:,} not shown: --output FILE writes all" if more > 0 else "")

"""What `returning` asks for of the rows that a statement changes.

Rule 1: it is computed before a change is made, so that nothing is done if it cannot be.
"""

from __future__ import annotations

from collections.abc import Sequence

import pyarrow as pa

from marble.database.sql_columns import check_told_apart, in_sql, rows_in_sql
from marble.errors import UsageError
from marble.model.schema import TableInfo
from marble.sql.engine import Ask
from marble.sql.parameters import parameter_names
from marble.sql.statements import quoted


class Returned:
    """The answer of one statement.

    Parameters
    ----------
    info
        The table.
    expressions
        What is wanted of each row. Raises UsageError if that is not one value after the other.
    ask
        Answers queries.
    bytes_max
        The answer must not have more.
    """

    def __init__(self, info: TableInfo, expressions: str, ask: Ask, bytes_max: int | None) -> None:
        check_told_apart(info, info.schema.names)
        self._info = info
        self._schema = in_sql(info).schema
        self._text = f"select {expressions} from {quoted(info.name)}"
        if parameter_names(self._text):
            raise UsageError("`returning` takes no parameters: return the columns, and compute with them afterwards")
        self._ask = ask
        self._bytes_max = bytes_max
        self._found = [self._asked(self._schema.empty_table())]
        if self._found[0].num_rows:
            raise UsageError("`returning` gives values of each row: ask for sums and counts afterwards")

    def of(self, rows: pa.RecordBatch) -> pa.Table:
        """What is wanted of `rows` of the table, which are about to be written or deleted."""
        found = self._asked(pa.table(rows_in_sql(rows.select(self._schema.names), self._schema)))
        if found.num_rows != rows.num_rows:
            raise UsageError("`returning` gives one result for each row: return lists, and expand them afterwards")
        if self._bytes_max is not None and sum(each.nbytes for each in (found, *self._found)) > self._bytes_max:
            raise UsageError(f"`returning` gives more than {self._bytes_max:,} bytes: ask for the rows afterwards")
        return found

    def add(self, found: Sequence[pa.Table]) -> None:
        """The rows are written, or deleted."""
        self._found.extend(found)

    def table(self) -> pa.Table:
        """The answer so far."""
        return pa.concat_tables(self._found)

    def _asked(self, rows: pa.Table) -> pa.Table:
        return self._ask(self._text, None, {self._info.name: rows})

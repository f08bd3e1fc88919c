"""Flight SQL at the node's port: queries, changes, and what there is, for ADBC, JDBC and ODBC drivers.

Nothing is kept between calls: statements travel in their handles and tickets, so that any node can go on with them. A query sees the
tables that its caller may read, and no files. All that one call changes is one transaction, sent with the caller's own token.
"""

from __future__ import annotations

import base64
import contextlib
import fnmatch
import json
import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial, wraps
from typing import Any, Concatenate, Final

import pyarrow as pa
import pyarrow.flight as flight

import marble.transport.wire.flight_sql as wire
from marble.config.sql import SqlConfig
from marble.database.rows import check_valid
from marble.database.sql import Outcome, Statements, read
from marble.database.values import pieces
from marble.database.workspace import Workspace
from marble.errors import MarbleError, OutcomeUnknownError, ProtocolError, UnavailableError, UsageError
from marble.model.schema import TableInfo
from marble.node.local_replica import LocalReplica
from marble.node.status import versions
from marble.server.caller_partitions import CallerPartitions
from marble.server.ingestion import checked_whole, fitted, target_of
from marble.server.sql_transactions import ROLLBACK, Transactions, check_read_only
from marble.sql.parameters import exact, parameter_names, parameter_schema, unknown_values
from marble.sql.processes import Limits, QueryProcesses, limited_query
from marble.sql.statements import columns_of, has_rows, is_query
from marble.transport.port.authentication import authority, demand, may
from marble.transport.security.tokens import Access
from marble.transport.wire import json_values
from marble.transport.wire import tables as tables_wire
from marble.transport.wire.errors import Unsupported

Act = Callable[[Any, str, bytes], bytes]
"""Does an action of `marble.server.actions.ACTIONS` for a caller, at the leader if need be."""

STATEMENT_BYTES_MAX: Final = 4 << 20
"""Of a statement with its parameters: they travel in a ticket."""

RETURNED_BYTES_MAX: Final = 2 << 20
"""Of what a change returns, which travels in a ticket, too."""

PARAMETER_ROWS_MAX: Final = 65_536

_CHANGED: Final = pa.schema([("index", pa.int64())])

_KEYS_SCHEMA: Final = pa.schema(
    [
        ("pk_catalog_name", pa.string()),
        ("pk_db_schema_name", pa.string()),
        pa.field("pk_table_name", pa.string(), False),
        pa.field("pk_column_name", pa.string(), False),
        ("fk_catalog_name", pa.string()),
        ("fk_db_schema_name", pa.string()),
        pa.field("fk_table_name", pa.string(), False),
        pa.field("fk_column_name", pa.string(), False),
        pa.field("key_sequence", pa.int32(), False),
        ("fk_key_name", pa.string()),
        ("pk_key_name", pa.string()),
        pa.field("update_rule", pa.uint8(), False),
        pa.field("delete_rule", pa.uint8(), False),
    ]
)

ACTIONS: Final = {
    "CreatePreparedStatement": "Flight SQL: keep a statement.",
    "ClosePreparedStatement": "Flight SQL: give a statement back.",
    "BeginTransaction": "Flight SQL: begin a transaction, in which statements may only read.",
    "EndTransaction": "Flight SQL: end a transaction.",
    "SetSessionOptions": "Flight: choose the catalog; there is one, without a name.",
    "CloseSession": "Flight: nothing is kept of a session.",
}


def limits_of(config: SqlConfig) -> Limits:
    """What queries may take, in the engine's words."""
    return Limits(config.timeout_ms / 1000, config.memory_bytes_max, config.result_bytes_max)


def _in_query_processes[**P, T](
    method: Callable[Concatenate[FlightSql, Any, P], T],
) -> Callable[Concatenate[FlightSql, Any, P], T]:
    """Keep all of DuckDB's work for a client's call out of the node's process, and end it if the call is cancelled."""

    @wraps(method)
    def serve(self: FlightSql, context: Any, /, *args: P.args, **kwargs: P.kwargs) -> T:
        with self._queries.serving(context.is_cancelled):
            return method(self, context, *args, **kwargs)

    return serve


class FlightSql:
    """Answers the commands of Flight SQL. Thread-safe.

    Parameters
    ----------
    backend
        The node and its tables.
    act
        Creates and drops tables.
    queries
        Runs the statements.
    partitions
        Where the rows of tables with partitions are.
    """

    def __init__(self, backend: LocalReplica, act: Act, queries: QueryProcesses, partitions: CallerPartitions) -> None:
        self._backend = backend
        self._act = act
        self._partitions = partitions
        self._queries = queries
        self._transactions = Transactions()

    def stop(self) -> None:
        """Kill the query processes. Idempotent."""
        self._queries.stop()

    # -- what a client calls -------------------------------------------------------------------------------------------

    @_in_query_processes
    def get_flight_info(self, context: Any, descriptor: flight.FlightDescriptor) -> flight.FlightInfo:
        """Schema and ticket of what a command answers. A change is made here and now: drivers may never use the ticket."""
        name, command = wire.unpack(descriptor.command)
        ticket = descriptor.command
        if name in ("CommandStatementQuery", "CommandPreparedStatementQuery"):
            text, rows = self._asked(name, command)
            if is_query(text):
                schema = self._described(context, text, rows)
                handle = command.prepared_statement_handle if rows else _handle(text, None)
            elif has_rows(text):
                found = self._run(context, text, rows)
                schema, handle = found.schema, _handle("", found)
            else:
                (changed,) = self._run(context, text, rows).to_pylist()
                schema, handle = _CHANGED, _handle(f"select {changed['index'] or 'null'}::bigint as index", None)
            ticket = wire.pack(wire.make("TicketStatementQuery", statement_handle=handle))
        else:
            schema = self._catalog(context, name, command).schema
        return flight.FlightInfo(schema, descriptor, [flight.FlightEndpoint(ticket, [])], -1, -1)

    @_in_query_processes
    def get_schema(self, context: Any, descriptor: flight.FlightDescriptor) -> flight.SchemaResult:
        """Schema of what a command answers."""
        return flight.SchemaResult(self._schema(context, *wire.unpack(descriptor.command)))

    @_in_query_processes
    def do_get(self, context: Any, ticket: bytes) -> flight.RecordBatchStream:
        """The rows of a statement, or what there is."""
        name, command = wire.unpack(ticket)
        if name in ("TicketStatementQuery", "CommandPreparedStatementQuery"):
            handle = command.statement_handle if name == "TicketStatementQuery" else command.prepared_statement_handle
            text, given = _unpacked(handle)
            if not text and given is not None:
                return flight.RecordBatchStream(given)  # What a change has returned.
            if not is_query(text):
                raise UsageError("a change is made by GetFlightInfo or DoPut, and not again by its ticket")
            rows = self._run(context, text, given)
            # Drivers refuse large messages.
            return flight.RecordBatchStream(pieces(rows.schema, rows.to_batches()).read_all())
        return flight.RecordBatchStream(self._catalog(context, name, command))

    @_in_query_processes
    def do_put(self, context: Any, command: bytes, reader: Any, writer: Any) -> None:
        """A change, values for a prepared statement, or rows for a table."""
        name, asked = wire.unpack(command)
        if name == "CommandPreparedStatementQuery":
            text, _ = _unpacked(asked.prepared_statement_handle)
            handle = _handle(text, _parameters(reader) or None)
            result = wire.make("DoPutPreparedStatementResult", prepared_statement_handle=handle)
        elif name == "CommandStatementIngest":
            result = wire.make("DoPutUpdateResult", record_count=self._ingest(context, asked, reader))
        elif name == "CommandStatementUpdate":
            check_read_only(asked, asked.query)
            result = wire.make("DoPutUpdateResult", record_count=self._changed(context, asked.query, None))
        elif name == "CommandPreparedStatementUpdate":
            text, bound = _unpacked(asked.prepared_statement_handle)
            given = _parameters(reader)
            # To run it for no rows is not to run it for those of the time before.
            is_empty = given is not None and not given.num_rows
            count = 0 if is_empty else self._changed(context, text, bound if given is None else given)
            result = wire.make("DoPutUpdateResult", record_count=count)
        else:
            raise Unsupported(f"marble takes no rows for {name}")
        writer.write(pa.py_buffer(result.SerializeToString()))

    @_in_query_processes
    def do_action(self, context: Any, action: flight.Action) -> Iterator[bytes]:
        """Prepare a statement, or begin or end a transaction or a session."""
        if action.type == "ClosePreparedStatement":
            return iter(())
        if action.type == "BeginTransaction":
            begun = self._transactions.begin(context.peer())
            return iter([wire.pack(wire.make("ActionBeginTransactionResult", transaction_id=begun))])
        if action.type == "EndTransaction":
            name, ended = wire.unpack(bytes(action.body or b""))
            if name != "ActionEndTransactionRequest":
                raise ProtocolError(f"EndTransaction takes an ActionEndTransactionRequest, not a {name}")
            if ended.action == ROLLBACK:
                self._transactions.check_rollback(ended.transaction_id, context.peer())
            return iter(())
        if action.type == "CloseSession":
            return iter([wire.make("CloseSessionResult", status=1).SerializeToString()])
        if action.type == "SetSessionOptions":
            return iter([_set_options(bytes(action.body or b""))])
        _, asked = wire.unpack(bytes(action.body or b""))
        check_read_only(asked, asked.query)
        # Drivers ask in the way that `is_update` says, older ones in that of a query if there is a schema.
        made = wire.make(
            "ActionCreatePreparedStatementResult",
            prepared_statement_handle=_handle(asked.query, None),
            is_update=not has_rows(asked.query),
        )
        tables = {info.name: info.schema for info in self._readable(context)}
        parameters = parameter_schema(asked.query, tables)
        if parameters.names:
            made.parameter_schema = parameters.serialize().to_pybytes()
        if not made.is_update:
            made.dataset_schema = self._described(context, asked.query, None).serialize().to_pybytes()
        return iter([wire.pack(made)])

    # -- statements ----------------------------------------------------------------------------------------------------

    def _readable(self, context: Any) -> list[TableInfo]:
        return [info for info in self._backend.tables() if not info.local and may(context, Access.READ, info.name)]

    @contextlib.contextmanager
    def _statements(self, context: Any) -> Iterator[Statements]:
        def check_change(table: TableInfo) -> None:
            demand(context, Access.WRITE, table.name)
            # Rows that a caller could not send look like the end of its stream.
            if context.is_cancelled():
                raise UnavailableError("the statement was cancelled, and nothing was changed")

        # A caller that came with a certificate has no token, and is authorized here alone.
        token = next((value.decode() for _, value in authority(context)), None)
        with self._partitions.of(token) as router:
            tables, directory = partial(self._readable, context), self._backend.node.directory
            yield Statements(router, tables, limited_query, RETURNED_BYTES_MAX, check_change, directory)

    def _changed(self, context: Any, text: str, rows: pa.Table | None) -> int:
        """Run a statement, and return how many rows it wrote; -1 where that is not known."""
        return self._run_counting(context, text, rows)[1]

    def _run(self, context: Any, text: str, rows: pa.Table | None) -> pa.Table:
        return self._run_counting(context, text, rows)[0]

    def _run_counting(self, context: Any, text: str, rows: pa.Table | None) -> tuple[pa.Table, int]:
        """Run a statement, once for each row of parameters. All changes are one transaction."""

        def change(work: Workspace) -> list[Outcome]:
            outcomes = statements.change_each(work, text, rows)
            if has_rows(text):
                _handle(
                    "", pa.concat_tables(each.returned for each in outcomes)
                )  # It must fit before anything is done.
            return outcomes

        with self._statements(context) as statements:
            if is_query(text):
                each = zip(*rows.columns, strict=True) if rows else [None]
                return pa.concat_tables(statements.run(text, row) for row in each), 0
            outcomes, index = statements.atomically(change)
        counts = [each.row_count for each in outcomes]
        found = (
            pa.concat_tables(each.returned for each in outcomes)
            if has_rows(text)
            else pa.table([[index]], schema=_CHANGED)
        )
        return found, -1 if min(counts) < 0 else sum(counts)

    def _schema(self, context: Any, name: str, command: Any) -> pa.Schema:
        if name in ("CommandStatementQuery", "CommandPreparedStatementQuery"):
            return self._described(context, *self._asked(name, command))
        return self._catalog(context, name, command).schema

    def _asked(self, name: str, command: Any) -> tuple[str, pa.Table | None]:
        """Text and parameters of a command to run a statement."""
        if name == "CommandPreparedStatementQuery":
            return _unpacked(command.prepared_statement_handle)
        check_read_only(command, command.query)
        return command.query, None

    def _described(self, context: Any, text: str, rows: pa.Table | None) -> pa.Schema:
        """The columns of a statement, which is not run."""
        parameters = exact([column[0] for column in rows.columns]) if rows else unknown_values(parameter_names(text))
        with self._statements(context) as statements:
            if not is_query(text):
                return statements.described(text, parameters)
            ask = partial(read, statements.router, statements.tables(), parameters=parameters, ask=limited_query)
            return columns_of(text, ask)

    def _ingest(self, context: Any, asked: Any, reader: Any) -> int:
        """Insert a stream of rows into a table, in one transaction."""
        check_read_only(asked, None)
        target = target_of(asked, reader.schema, self._readable(context), self._backend.machine.tables())
        info, counts = target.info, []

        def counted(batches: Iterable[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
            for batch in batches:
                counts.append(batch.num_rows)
                yield batch

        rows: Iterable[pa.RecordBatch] = counted(fitted(reader, info, self._backend.node.options.entry_bytes_max))
        with self._statements(context) as statements:
            if target.creation is not None:
                statements.check_change(info)
                rows = checked_whole(rows, info, statements.spill_directory)
                statements.check_change(info)
                self._transactions.ingested(context.peer())
                info = self._made(context, info.name, target.creation, target.replaces)
            try:
                statements.ingest(info, rows, replaces=target.replaces and target.creation is None)
            except OutcomeUnknownError:
                self._transactions.ingested(context.peer())
                raise
        if counts or target.replaces:
            self._transactions.ingested(context.peer())
        return sum(counts)

    def _made(self, context: Any, name: str, creation: bytes, replaces: bool) -> TableInfo:
        if replaces:
            self._act(context, "drop_table", json_values.encode_json({"name": name}))
        try:
            return tables_wire.decode_table_info(self._act(context, "create_table", creation))
        except MarbleError as error:
            if not replaces:
                raise
            # A repeat would not find the key any more.
            raise OutcomeUnknownError(
                f"table {name!r} was dropped, and may not have been recreated: create it, and ingest the rows again ({error})"
            ) from error

    # -- what there is -------------------------------------------------------------------------------------------------

    def _catalog(self, context: Any, name: str, asked: Any) -> pa.Table:
        if name == "CommandGetSqlInfo":
            return sql_info(asked.info)
        if name == "CommandGetCatalogs":
            return pa.table([[""]], schema=pa.schema([pa.field("catalog_name", pa.string(), False)]))
        if name == "CommandGetDbSchemas":
            fields = [("catalog_name", pa.string()), pa.field("db_schema_name", pa.string(), False)]
            there = _means_ours(asked)
            return pa.table([[""] * there, [""] * there], schema=pa.schema(fields))
        if name == "CommandGetTableTypes":
            return pa.table([["TABLE"]], schema=pa.schema([pa.field("table_type", pa.string(), False)]))
        if name == "CommandGetTables":
            return self._tables(context, asked)
        if name == "CommandGetPrimaryKeys":
            return self._primary_keys(context, asked)
        if name in ("CommandGetExportedKeys", "CommandGetImportedKeys", "CommandGetCrossReference"):
            return _KEYS_SCHEMA.empty_table()
        raise Unsupported(f"marble does not answer {name}")

    def _tables(self, context: Any, asked: Any) -> pa.Table:
        fields = [("catalog_name", pa.string()), ("db_schema_name", pa.string())]
        fields += [pa.field(name, pa.string(), False) for name in ("table_name", "table_type")]
        there = _means_ours(asked) and (not asked.table_types or "TABLE" in asked.table_types)
        fits = _like(asked, "table_name_filter_pattern")
        found = [info for info in self._readable(context) if there and fits(info.name)]
        columns: list[list[Any]] = [[""] * len(found), [""] * len(found)]
        columns += [[info.name for info in found], ["TABLE"] * len(found)]
        if asked.include_schema:
            fields.append(pa.field("table_schema", pa.binary(), False))
            columns.append([info.schema.serialize().to_pybytes() for info in found])
        return pa.table(columns, schema=pa.schema(fields))

    def _primary_keys(self, context: Any, asked: Any) -> pa.Table:
        schema = pa.schema(
            [
                ("catalog_name", pa.string()),
                ("db_schema_name", pa.string()),
                pa.field("table_name", pa.string(), False),
                pa.field("column_name", pa.string(), False),
                ("key_name", pa.string()),
                pa.field("key_sequence", pa.int32(), False),
            ]
        )
        tables = [info for info in self._readable(context) if info.name == asked.table]
        rows = [("", "", info.name, column, None, place) for info in tables for place, column in enumerate(info.key, 1)]
        return pa.Table.from_pylist([dict(zip(schema.names, row, strict=True)) for row in rows], schema)


def _set_options(body: bytes) -> bytes:
    """What becomes of each option of a session: only those that could not be set are named."""
    invalid_name, invalid_value = 1, 2
    errors = [
        wire.make(
            "SessionOptionError",
            key=option.key,
            value=wire.make(
                "SessionError", value=invalid_value if option.key in ("catalog", "schema") else invalid_name
            ),
        )
        for option in wire.parse("SetSessionOptionsRequest", body).session_options
        if option.key not in ("catalog", "schema") or option.value != wire.make("SessionOptionValue", string_value="")
    ]
    return bytes(wire.make("SetSessionOptionsResult", errors=errors).SerializeToString())


def sql_info(wanted: Sequence[int]) -> pa.Table:
    """What the specification calls SqlInfo: all of it, or the numbers that are `wanted`."""
    known: dict[int, tuple[int, object]] = {
        0: (0, "marble"),
        1: (0, versions()["version"]),
        2: (0, pa.__version__),
        3: (1, False),  # read only
        4: (1, True),  # SQL
        5: (1, False),  # Substrait
        8: (3, 1),  # transactions, without savepoints
        9: (1, False),  # CancelQuery: a call that is cancelled ends its query
        502: (1, False),  # create and drop tables in SQL
        504: (0, '"'),
    }
    numbers = [number for number in known if not wanted or number in wanted]
    kinds = [
        pa.field("string_value", pa.string()),
        pa.field("bool_value", pa.bool_()),
        pa.field("bigint_value", pa.int64()),
        pa.field("int32_bitmask", pa.int32()),
        pa.field("string_list", pa.list_(pa.string())),
        pa.field("int32_to_int32_list_map", pa.map_(pa.int32(), pa.list_(pa.int32()))),
    ]
    values: list[list[object]] = [[] for _ in kinds]
    types, offsets = [], []
    for number in numbers:
        kind, value = known[number]
        types.append(kind)
        offsets.append(len(values[kind]))
        values[kind].append(value)
    children = [pa.array(given, field.type) for given, field in zip(values, kinds, strict=True)]
    union = pa.UnionArray.from_dense(
        pa.array(types, pa.int8()), pa.array(offsets, pa.int32()), children, [field.name for field in kinds]
    )
    schema = pa.schema([pa.field("info_name", pa.uint32(), False), pa.field("value", union.type)])
    return pa.Table.from_arrays([pa.array(numbers, pa.uint32()), union], schema=schema)


def _means_ours(asked: Any) -> bool:
    """Whether a command is about the one catalog and schema that there are, which have no names."""
    return not asked.catalog and _like(asked, "db_schema_filter_pattern")("")


def _like(asked: Any, field: str) -> Callable[[str], bool]:
    """What says whether a name fits a pattern of SQL's ``like``, if one is given."""
    pattern = re.sub("%+", "%", getattr(asked, field)) if asked.HasField(field) else "%"
    least = len(pattern) - pattern.count("%")
    # A plain regular expression would try all ways in which the wildcards can fit.
    wildcards = pattern.translate(str.maketrans({"%": "*", "_": "?", "*": "[*]", "?": "[?]", "[": "[[]"}))
    return lambda name: least <= len(name) and fnmatch.fnmatchcase(name, wildcards)


# -- statements in handles ---------------------------------------------------------------------------------------------


class _Handle(json_values.Message):
    query: str
    parameters: str


def _handle(text: str, rows: pa.Table | None) -> bytes:
    values = ""
    if rows is not None:
        sink = pa.BufferOutputStream()
        with pa.ipc.new_stream(sink, rows.schema) as writer:
            writer.write_table(rows)
        values = base64.b64encode(sink.getvalue()).decode()
    handle = json.dumps({"query": text, "parameters": values}).encode()
    if len(handle) > STATEMENT_BYTES_MAX:
        raise UsageError(
            f"a statement with its parameters has at most {STATEMENT_BYTES_MAX:,} bytes: ingest rows instead"
        )
    return handle


def _unpacked(handle: bytes) -> tuple[str, pa.Table | None]:
    """Text and parameters, of which each row is one execution."""
    asked = json_values.decode_json(handle, _Handle, "the handle of a statement", STATEMENT_BYTES_MAX)
    if not asked.parameters:
        return asked.query, None
    try:
        with pa.ipc.open_stream(base64.b64decode(asked.parameters)) as reader:
            found = reader.read_all()
            found.validate(full=True)
            return asked.query, found
    except ValueError, pa.ArrowException:
        raise ProtocolError("the parameters in the handle of a statement are corrupt") from None


def _parameters(reader: Any) -> pa.Table | None:
    """What a client binds; None for nothing."""
    batches, rows = [], 0
    for chunk in reader:
        if chunk.data is None:
            continue
        if (rows := rows + chunk.data.num_rows) > PARAMETER_ROWS_MAX:
            raise UsageError(
                f"a statement is run for at most {PARAMETER_ROWS_MAX:,} rows of parameters: ingest rows instead"
            )
        batches.append(check_valid(chunk.data, "the parameters"))
    table = pa.Table.from_batches(batches, reader.schema)
    return table if table.num_columns else None

"""Databases as a user sees them: the same class over an embedded node and over a cluster.

Thread safety: a `Database` may be used from many threads at once.
"""

from __future__ import annotations

import contextlib
import copy
import inspect
import math
import os
import weakref
from collections.abc import Callable, Collection, Mapping, Sequence
from datetime import timedelta
from types import TracebackType
from typing import Any, Final, Literal, TypeVar, cast

import pyarrow as pa

from marble.database.alteration import difference
from marble.database.attempts import attempted
from marble.database.blocks import refuse_in_block, workspace_of
from marble.database.changes import TablesChanges
from marble.database.changes_together import follow_together
from marble.database.consumer import Consumer, check_consumer
from marble.database.definitions import check_stamp, columns_and_key, nullable_columns, operators, with_ttl
from marble.database.divisions import checked_division
from marble.database.exit_writes import wait_at_exit
from marble.database.history import Replay, present_name, version_for, with_history
from marble.database.lease import Lease, LeaseKeeper
from marble.database.partition_leases import CatalogLeases, PartitionLeases
from marble.database.table import Table
from marble.database.transaction import Pipelines, Transaction
from marble.database.workspace import Workspace
from marble.errors import OutcomeUnknownError, Reason, UnavailableError, UsageError
from marble.model.changes import ChangesRequest
from marble.model.joint_changes import CATALOG_GROUP
from marble.model.keeping import Keep
from marble.model.metadata import metadata_of
from marble.model.partitioning import Division, Explicit, Ranges, is_divided_so
from marble.model.queues import CONSUMERS_KEY, CONSUMERS_SCHEMA, consumers_name
from marble.model.schema import TableInfo, check_index, check_table_name, nearest
from marble.model.table_options import TableOptions, check_options
from marble.router.indexes import index_in
from marble.router.partitions import PartitionPlace
from marble.router.router import Router
from marble.router.tasks import is_calling_back
from marble.runtime.threads import set_aside

FOUND_PATIENCE_S: Final = 2.0
"""How long `create_table` waits for each partition of a table that exists: it may be just beginning, or away for long."""

TABLES_KEPT_MAX: Final = 1024
"""Of so many a `Table` is kept ready."""

T = TypeVar("T")  # pdoc cannot resolve a method's own type parameter.


class Database:
    """Replicated Arrow tables by name. A context manager: leaving it closes it.

    Made by `marble.open` (embedded) and `marble.connect` (a cluster).

    Attributes
    ----------
    place
        Its directory or address, for messages. It may be empty.
    """

    def __init__(self, router: Router, place: str = "") -> None:
        self.place = place
        self._router = router
        self._at_close: list[Callable[[], object]] = []
        """What ends after the router, in order."""
        self._kept: dict[str, Table] = {}
        self._pipelines = Pipelines()
        self._leases: weakref.WeakValueDictionary[int, Lease] = weakref.WeakValueDictionary()
        wait_at_exit()

    def __repr__(self) -> str:
        return f"<marble.Database at {self.place}: see tables()>" if self.place else "<marble.Database: see tables()>"

    def create_table(
        self,
        name: str,
        schema: pa.Schema,
        key: Sequence[str] | None,
        *,
        exist_ok: bool = False,
        merge: Mapping[str, str] | None = None,
        keep: Literal["first"] | Keep | None = None,
        ttl: float | timedelta | None = None,
        ttl_column: str | None = None,
        ttl_stamped: bool = False,
        ttl_clock: Literal["wall", "watermark"] = "wall",
        compression: str | None = None,
        replicated: bool = True,
        partitions: int | None = None,
        partition_by: Sequence[str] | Ranges | Explicit | None = None,
        replicas: int | None = None,
        index: Sequence[str] | Sequence[Sequence[str]] = (),
        keep_before: bool = False,
        together_with: Table | str | None = None,
        nullable_key: bool | Sequence[str] = False,
        queue_bytes_max: int | None = None,
    ) -> Table:
        """Create a table on all replicas and return it once that is committed and durable.

        Parameters
        ----------
        name
            A letter or underscore, then up to 127 letters, digits, ``_``, ``-`` or single dots.
        schema
            The columns: a `pyarrow.Schema` or anything with ``__arrow_c_schema__``. Its metadata and that of its fields are kept.
        key
            The columns of the primary key, in the order in which rows are sorted. None: the table is append-only, and its
            rows are sorted by the columns ``_index`` and ``_row``, which marble adds and fills. See `consumer`.
        exist_ok
            Open an existing table if it has this definition, or had it before it was altered. Writes through the returned `Table` then use
            the column names of `schema`.
        merge
            Merge operators by column: ``"sum"``, ``"min"``, ``"max"``, ``"count"``, ``"append"``, ``"last"`` or ``"bit_or"``. A write is
            then combined with the existing row. Columns without an operator are replaced.
        keep
            Which of the rows written with one key stays: the ``"first"``, or the one with the ``marble.largest(column)`` or
            ``marble.smallest(column)``. None: the last. Not together with `merge`.
        ttl
            How long a row lives, in seconds or as a timedelta, after the time in its `ttl_column`. Reads and writes
            judge that by the clocks of a majority of the nodes.
        ttl_column
            A timestamp, a date, or an int64 of microseconds since 1970 UTC. Rows without a time stay.
        ttl_stamped
            Let `ttl_column` be the time of the entry that wrote the row, so that a row lives `ttl` after it was last written.
            Writers may leave the column out.
        ttl_clock
            ``"watermark"``: rows expire by event time, as `Transaction.advance_watermark` advances it, and not by the nodes' clocks.
        compression
            ``"lz4"`` or ``"zstd"`` for files that are rarely rewritten. None: no compression.
        replicated
            False: a local table, which only this process can use.
        partitions
            Spread the rows over so many Raft groups, each with its own leader, up to 1,024. None: all are in one.
        partition_by
            The key columns to hash. None: the first. ``marble.ranges``: each partition has a range of keys, which splits when it grows.
            ``marble.explicit(column)``: that column holds the partition's number.
        replicas
            How many nodes hold each partition, or all if there are fewer. None: as the cluster's configuration says, usually 3.
        index
            The columns of a secondary index, as for `create_index`, or a list of such lists. They are also added to an existing table.
        keep_before
            Keep before-images for ``changes(before=True)``. Each write then reads the rows that it replaces.
        together_with
            A partitioned table to co-locate with: rows with equal partitioning values share a partition, so a transaction on both is a
            single write. `partition_by` may be left out where only one choice of key columns fits, or the key begins with columns of the
            same names other than ``id``.
        nullable_key
            The key columns that may be null; True: all. Null equals null there, and sorts last.
        queue_bytes_max
            Makes a table without a key a queue: rows that all its consumers have read are purged. So are the oldest unread rows, once
            a partition has more than so many bytes of them.

        Raises
        ------
        UsageError
            The definition is invalid, or the name is taken. Concurrent calls with the same definition all succeed.
        """
        if not isinstance(schema, pa.Schema) and hasattr(schema, "__arrow_c_schema__"):
            schema = pa.schema(schema)
        beside = None if together_with is None else self._meant(together_with).whole
        column = partition_by.column if isinstance(partition_by, Explicit) else None
        is_keyless, (stored, key) = key is None, columns_and_key(name, schema, key, column)
        options = TableOptions(
            compression,
            merge=operators(name, stored, key, merge, keep),
            keep_before=bool(keep_before),
            metadata=metadata_of(schema),
            nullable_key=nullable_columns(name, key, nullable_key),
            explicit_partitions=column is not None or bool(beside and beside.options.explicit_partitions),
            append_only=is_keyless,
            queue_bytes_max=queue_bytes_max or 0,
        )
        options = with_ttl(name, options, ttl, ttl_column, ttl_stamped, ttl_clock)
        by = [partition_by.column] if isinstance(partition_by, Explicit) else partition_by
        if by is None and beside is not None and (made := self._router.find(name)) and made.lies_with(beside):
            by = None if made.partitioning is None else made.partitioning.by
        division = checked_division(name, stored, key, options, by, beside, partitions, replicas)
        check_options(name, stored, key, options)
        if division is not None and not replicated:
            raise UsageError(f"table {name!r}: a table of this process alone has no partitions")
        existing = self._router.find(name)
        if existing is not None and not exist_ok:
            raise UsageError(f"table {name!r} exists already: open it with table(), or pass exist_ok=True")
        if existing is None:
            refuse_in_block(self._router, "Database.create_table")
            check_stamp(name, stored, options)
        known = TableInfo(0, name, stored, key) if existing is None else existing
        indexes = _indexes_of(with_history(self._router, known), stored, index) if index else []
        table = self._made_or_found(name, stored, key, options, division, replicated, existing)
        table = self._indexed(table, indexes) if indexes else table
        if not table.info.schema.equals(stored):
            present = with_history(self._router, table.info)
            declared = next((each for each in present.definitions if each.schema.equals(stored)), present)
            table._know(version_for(present, declared))
        table._replay = Replay(self._router, stored)
        if options.queue_bytes_max:
            self._consumers_of(table)
        return table

    def _indexed(self, table: Table, indexes: Sequence[tuple[str, ...]]) -> Table:
        for columns in indexes:
            try:
                self._index(table.info, columns, dropped=False)
            except (UnavailableError, UsageError) as error:
                raise (UsageError if isinstance(error, UsageError) else OutcomeUnknownError)(
                    f"table {table.name!r} is there, and lacks the index of {list(columns)} ({error}): ask again with exist_ok=True"
                ) from error
        return self.table(table.name)

    def _made_or_found(
        self,
        name: str,
        stored: pa.Schema,
        key: tuple[str, ...],
        options: TableOptions,
        division: Division | None,
        replicated: bool,
        existing: TableInfo | None,
    ) -> Table:
        same = (
            existing is not None
            and existing.same_definition(stored, key, options)
            and existing.local != replicated
            and is_divided_so(existing.partitioning, division)
            and (division is None or division.home in (0, existing.home))
        )
        if existing is None or same:
            return self._create(name, stored, key, options, division, replicated, existing, is_found=same)
        if existing.lineage is None or existing.local == replicated:
            raise UsageError(difference(existing, stored, key))
        # Whether it once was so the replicas know.
        try:
            return self._create(name, stored, key, options, division, replicated, is_found=True)
        except UsageError as error:
            if error.reason is not Reason.TABLE_DIFFERS:
                raise
            raise UsageError(difference(existing, stored, key)) from None

    def _create(
        self,
        name: str,
        stored: pa.Schema,
        key: Sequence[str],
        options: TableOptions,
        division: Division | None,
        replicated: bool,
        existing: TableInfo | None = None,
        *,
        is_found: bool,
    ) -> Table:
        info = existing or self._router.create_table(name, stored, key, options, division, not replicated)
        try:
            if division is not None:
                self._router.ready(info, FOUND_PATIENCE_S if is_found else math.inf)
        except UnavailableError as error:
            if is_found:
                return Table(self._router, info)
            raise OutcomeUnknownError(
                f"table {name!r} is made, and some partitions do not have it yet ({error}): they follow by themselves when they are there; "
                "open it with table()"
            ) from error
        return Table(self._router, info)

    def table(self, name: str) -> Table:
        """The table `name`. Raises UsageError, with the nearest name, if there is none."""
        check_table_name(name)
        info = self._router.find(name)
        if info is None:
            raise UsageError(f"there is no table {name!r}{nearest(name, [each.name for each in self.tables()])}")
        return self._table_of(info)

    def _table_of(self, info: TableInfo) -> Table:
        """To make one takes longer than to ask a cluster for its definition. Each caller has his own, which `Table.alter` changes."""
        kept = self._kept.get(info.name)
        if kept is None or kept.info is not info:
            if len(self._kept) >= TABLES_KEPT_MAX:
                self._kept.clear()
            kept = self._kept[info.name] = Table(self._router, info)
        return copy.copy(kept)

    def tables(self) -> list[TableInfo]:
        """All tables, in order of their names. Those that store consumers' positions are left out."""
        tables = self._router.tables()
        positions = {consumers_name(each.name) for each in tables if each.options.append_only}
        return [each for each in tables if each.name not in positions or not each.schema.equals(CONSUMERS_SCHEMA)]

    def partitions(self, name: str, *, prefer: Collection[int] | None = None) -> list[PartitionPlace]:
        """Where the partitions of table `name` are now, in order of their numbers; none if it has none.

        Parameters
        ----------
        name
            The table.
        prefer
            In a program that embeds a node: the partitions that this node should lead, so that their reads and writes stay in the process.
            Leadership moves once the node has their rows. The preference lasts until the next one, ``[]`` for none, or until another node
            requests the same partition. None: no change.

        Raises
        ------
        UsageError
            There is no such table or partition, or no node in this process that can lead one.
        """
        info = self.table(name).info
        if prefer is not None:
            numbers = _numbers(info, prefer)
            host, cluster = self._router.host, self._router.cluster
            if host is None:
                raise UsageError(
                    f"table {name!r}: prefer= is for a program that embeds a node, and this one is a client of the cluster: call it on "
                    "RaftServer.database of a node in this process, or leave prefer out"
                )
            host.prefer(info, numbers, None if cluster is None else cluster.order)
        if info.partitioning is None:
            return []
        return [place for place, _ in self._router.partitions(info).places(info.partitioning)]

    def led_partitions(self, name: str) -> list[int]:
        """The numbers of those partitions of table `name` that the node in this process leads now, as far as it knows.

        It asks another node only if this one does not know the table. Use it to divide work among processes, and guard that work with
        conditions: another node may lead by the time a transaction commits.

        Raises
        ------
        UsageError
            There is no such table, or it has no partitions, or this is a client of the cluster.
        """
        check_table_name(name)
        self._router.check_open()
        host = self._router.host
        info = None if host is None else host.find_here(name)
        if info is None or info.partitioning is None:
            info = self.table(name).info
        if info.partitioning is None:
            raise UsageError(f"table {name!r} has no partitions that a node could lead")
        if host is None:
            raise UsageError(
                f"table {name!r}: no node runs in this process, which is a client of the cluster: partitions() lists the leaders"
            )
        return [number for number in range(info.partitioning.count) if host.leader(info.group(number))]

    def create_index(self, table: str, columns: Sequence[str], *, exist_ok: bool = False, unique: bool = False) -> None:
        """Create a secondary index on `columns`. `Table.scan`, SQL and datasets use it automatically.

        ::

            db.create_index("orders", ["customer"])
            db.sql("select * from orders where customer = 'ann'")

        It is used if a filter compares the first column with constants by ``=``, ``<``, ``>`` or ``in``, and constrains all nullable ones.
        Each node builds it in the background.

        Parameters
        ----------
        exist_ok
            Do nothing if the index exists, also under renamed columns, or if one of its columns was dropped.
        unique
            Not supported. The error says what to do instead.

        Raises
        ------
        UsageError
            The table or a column does not exist, a column's type has no order, or the index exists.
        """
        if unique:
            raise UsageError(
                f"table {table!r}: an index cannot keep {list(columns)} unique, since a write looks at no other rows: keep a second table "
                "with these columns as its key, and write both in one transaction, the second with if_absent=True"
            )
        info = self.table(table).info
        if exist_ok and (columns := _as_now(with_history(self._router, info), columns)) is None:
            return
        if not self._index(info, columns, dropped=False) and not exist_ok:
            raise UsageError(f"table {table!r} has an index of {list(columns)} already: pass exist_ok=True")

    def drop_index(self, table: str, columns: Sequence[str]) -> None:
        """Drop the index of these columns. Raises UsageError if there is none."""
        info = self.table(table).info
        if not self._index(info, columns, dropped=True):
            raise UsageError(
                f"table {table!r} has no index of {list(columns)}; it has {[list(each) for each in info.indexes]}"
            )

    def _index(self, info: TableInfo, columns: Sequence[str], *, dropped: bool) -> bool:
        refuse_in_block(self._router, "a change of secondary indexes")
        wanted = columns if dropped and not isinstance(columns, str) else check_index(info, columns)
        return self._router.index_table(info, wanted, dropped=dropped)

    def drop_table(self, name: str) -> int:
        """Drop `name` with all its rows. Returns the index at which that is committed and durable."""
        refuse_in_block(self._router, "Database.drop_table")
        info = self.table(name).info
        index = self._router.drop_table(info)
        self._kept.pop(name, None)
        consumers = self._router.find(consumers_name(name)) if info.options.append_only else None
        if consumers is not None and consumers.schema.equals(CONSUMERS_SCHEMA):
            self.drop_table(consumers.name)
        return index

    def consumer(
        self,
        table: Table | str,
        name: str,
        *,
        partitions: Collection[int] | None = None,
        batch_rows_max: int = 10_000,
        timeout_s: float | None = None,
    ) -> Consumer:
        """Read a table without a key in order, exactly once. See `Consumer`.

        ::

            for batch in db.consumer("sales", "totals"):
                with batch.transaction() as t:
                    t.write("totals", batch.rows)

        Parameters
        ----------
        name
            Under which its position is stored. A new consumer begins with the oldest row that the table has.
        partitions
            Those that this process reads. None: all.
        batch_rows_max
            The most rows in one batch.
        timeout_s
            Iteration ends after so long without a row. 0: when it has caught up. None: never.
        """
        refuse_in_block(self._router, "Database.consumer")
        found = self._meant(table)
        check_consumer(found, name)
        numbers = range(found.partitions or 1) if partitions is None else _numbers(found.info, partitions, "partitions")
        return Consumer(self.transaction, found, self._consumers_of(found), name, numbers, batch_rows_max, timeout_s)

    def _consumers_of(self, table: Table) -> Table:
        beside = table if table.partitions else None
        return self.create_table(
            consumers_name(table.name),
            CONSUMERS_SCHEMA,
            CONSUMERS_KEY,
            exist_ok=True,
            replicated=not table.info.local,
            together_with=beside,
        )

    def transaction(self, *, wait: bool = True) -> Transaction:
        """A serializable transaction, which commits when its block ends. See `Transaction`.

        ::

            with db.transaction() as t:
                t.write("state", rows)
                t.write("offsets", offsets)

        Parameters
        ----------
        wait
            False: leaving the block only starts the commit. The thread's next transaction sees its changes, and fails with its error
            if it fails. Call `Transaction.result` on the last one.
        """
        return Transaction(self._router, self.table, self._sql, self._pipelines, wait=wait)

    def transact(self, function: Callable[[Transaction], T], *, timeout_s: float | None = None) -> T:
        """Call `function` in a transaction, again after each conflict, and return its result once that has committed.

        ::

            def count(t):
                t.write("visits", {"page": "home", "n": t.get("visits", "home")["n"] + 1})

            db.transact(count)

        `function` may run several times, so it should change nothing but tables. A failed ``require`` is no conflict, and is raised.

        Parameters
        ----------
        timeout_s
            How long to retry. None: as long as any call may take.

        Raises
        ------
        ConditionError
            With ``is_conflict``, if every attempt conflicted. Nothing was written.
        """

        def attempt(work: Workspace) -> T:
            transaction = self.transaction()
            transaction._begin(work)
            try:
                result = function(transaction)
            finally:
                transaction._leave()
            if inspect.isawaitable(result):
                raise UsageError(
                    "transact got a coroutine, and nothing was written: use marble.aio, or a plain function"
                )
            return result

        if self._pipelines.last() is not None:
            with self.transaction():  # Its conflict is none of `function`, and must not be retried.
                pass
        return attempted(self._router, attempt, timeout_s=timeout_s)[0]

    def lease(
        self,
        name: str,
        *,
        ttl_s: float = 10.0,
        timeout_s: float | None = None,
        on_lost: Callable[[], object] | None = None,
        table: Table | str | None = None,
        partition: int | None = None,
    ) -> Lease:
        """A cluster-wide lock that expires if its holder dies. See `Lease`.

        ::

            with db.lease("partition-7", ttl_s=10) as lease:
                while not lease.lost.is_set():
                    with db.transaction() as t:
                        t.require(lease)
                        ...

        Parameters
        ----------
        name
            Up to 256 bytes. A lease and a table may share a name.
        ttl_s
            How long the lease outlives its last renewal: 1 second to 7 days of log time. It is renewed automatically.
        timeout_s
            How long entering the block waits for the lease; then it raises UnavailableError. If a request had no response by then, it
            raises OutcomeUnknownError, and a late grant is released. None: until the lease is free. An unresponsive cluster times out as
            for any call.
        on_lost
            Called on another thread when the lease is lost.
        table, partition
            Store the lease in this partition, so that transactions there can require it without two-phase commit. Each partition has its
            own lease names. None: store it with the unpartitioned tables. Without `partition`, it is the partition that `table` is, or the
            first.
        """
        lease = Lease(self._keeper(table, partition), name, ttl_s, timeout_s, on_lost)
        self._leases[id(lease)] = lease
        return lease

    def _keeper(self, table: Table | str | None, partition: int | None) -> LeaseKeeper:
        """Who has a lease: the partition that is named, or else group 0."""
        if table is None and partition:
            raise UsageError(f"a lease in partition {partition!r} needs the table: pass table=, too")
        if table is None:
            return CatalogLeases(self._router)
        if partition is None:
            partition = table._number if isinstance(table, Table) else 0
        meant = table if isinstance(table, Table) else str(table)
        name = meant if isinstance(meant, str) else meant.name
        return PartitionLeases(self._router, name, lambda: self._meant(meant).whole, partition)

    def _meant(self, table: Table | str) -> Table:
        """The table of this database that an argument names."""
        if isinstance(table, Table):
            return table._check_in(self._router, self.table)
        return self.table(table)

    def changes(
        self,
        tables: Sequence[Table | str],
        since: int | Mapping[int, int] | None = None,
        *,
        until: int | Mapping[int, int] | None = None,
        timeout_s: float | None = None,
        snapshot: bool = False,
        before: bool = False,
    ) -> TablesChanges:
        """Subscribe to several tables. Yields dicts of batches by table name, each as `Table.changes` gives it.

        All changes of a log entry come in one dict, so after each dict the subscriber has the tables as of one log index,
        ``TablesChanges.index``. Tables without changes are left out.

        Parameters
        ----------
        tables
            All replicated or all local. Partitioned tables must be co-located, and have a position as `Table.changes` describes.
        since, until, timeout_s, snapshot, before
            As for `Table.changes`. A snapshot has all tables at one index, and is whole when ``index`` is not None.

        Raises
        ------
        UsageError, UnavailableError
            As `Table.changes`.
        """
        if isinstance(tables, str | Table) or not isinstance(tables, Sequence) or not tables:
            raise UsageError(f"tables must be a list of at least one table, not {tables!r}")
        found = [self._meant(table) for table in tables]
        infos = [table.info for table in found]
        if any(table.whole is not table.info for table in found):
            raise UsageError("one partition of a table is followed by itself: with its own changes()")
        if len({info.local for info in infos}) > 1:
            raise UsageError("replicated tables and local ones have logs of their own: follow them apart")
        wanted = tuple({info.id: info for info in infos}.values())
        if any(info.partitioning is not None for info in wanted):
            return follow_together(self._router, wanted, since, until, timeout_s, bool(snapshot), bool(before))
        bounds = (
            cast(int | None, index_in(CATALOG_GROUP, since, "since")),
            cast(int | None, index_in(CATALOG_GROUP, until, "until")),
        )
        request = ChangesRequest(wanted, *bounds, timeout_s, bool(snapshot), before=bool(before))
        return TablesChanges(self._router.group_route(wanted[0]), wanted, request)

    def sql(
        self, query: str, parameters: Sequence[object] | Mapping[str, object] | None = None, *, validate: bool = True
    ) -> pa.Table:
        """Run one SQL statement over the tables, by DuckDB in this process.

        ::

            db.sql("select city, sum(price) as total from orders where price > $least group by city", {"least": 5})

        A query reads one snapshot, and a change is atomic. In a transaction block, the statement belongs to the block.
        Filters and columns reach the scans, so that a look-up by key reads little.

        Parameters
        ----------
        query
            ``select`` or another query that returns rows; ``insert into TABLE select ...`` or ``values ...``, also with
            ``or replace`` or ``on conflict``; or ``update TABLE set ...`` and ``delete from TABLE``, with a ``where`` over the row.
        parameters
            Values for ``?`` or ``$1``, in order, or for ``$name``, by name.
        validate
            As for `Table.scan`. The rows that a statement changes are always validated.

        Returns
        -------
        pyarrow.Table
            The rows. Of a change: one row, whose ``index`` is what `Table.write` returns, null in a block or if there was nothing to write.
            With partitions it is only the highest of theirs, and none for ``unchanged_since``, ``at_index`` or ``since``.

        Raises
        ------
        UsageError
            The statement is invalid or not supported. The message says why.
        ConditionError
            A plain ``insert`` has a key that exists, or has one key twice. Or other writers kept changing the statement's rows.
        """
        try:
            return self._sql(workspace_of(self._router), query, parameters, validate)
        except UsageError as error:
            # It is about the query: marble's frames say nothing, and in a notebook hide the rest.
            raise error.with_traceback(None) from None

    def _sql(
        self,
        work: Workspace | None,
        query: str,
        parameters: Sequence[object] | Mapping[str, object] | None,
        validate: bool,
    ) -> pa.Table:
        from marble.database.sql import Statements
        from marble.sql.calls import statement

        with statement():
            return Statements(self._router, self._router.tables).run(query, parameters, work, validate=validate)

    def status(self) -> dict[str, Any]:
        """The status of the embedded node, or of the cluster as this client sees it."""
        return self._router.status()

    def checkpoint(self, path: str | os.PathLike[str]) -> int:
        """Make a copy of all tables as they are on the disk now, while reads and writes go on.

        The files are hard-linked, so it takes milliseconds and almost no space at first. It has every acknowledged write.
        To use it, restore it (``marble restore``), which makes the directory of a new cluster.

        Parameters
        ----------
        path
            A new directory on the same file system as the database.

        Returns
        -------
        int
            Bytes in it, those that it shares with the database included.

        Raises
        ------
        UsageError
            `path` exists or cannot be made, or the data are in another process.
        UnavailableError
            No quorum confirms the commit index.
        """
        return self._router.checkpoint(path)

    def close(self) -> None:
        """Release all resources. Idempotent; later calls on the database and its tables raise UsageError.

        It waits for pending writes, whose futures have their results. Leases that are still held become `Lease.lost`, and expire. In a
        write's callback it returns at once, and another thread closes the database.
        """
        if is_calling_back():
            set_aside("marble-close", self.close)
            return
        for known in self._leases.valuerefs():
            if (lease := known()) is not None:
                lease._end()
        with contextlib.ExitStack() as stack:
            for end in reversed(self._at_close):
                stack.callback(end)
            self._router.close()

    def __enter__(self) -> Database:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self.close()


def _numbers(table: TableInfo, numbers: Collection[int], argument: str = "prefer") -> list[int]:
    """`numbers` of partitions that `table` has, each once, in order."""
    if table.partitioning is None:
        raise UsageError(f"table {table.name!r} has no partitions: leave {argument} out")
    count = table.partitioning.count
    if not isinstance(numbers, Collection) or not all(type(each) is int and 0 <= each < count for each in numbers):
        raise UsageError(
            f"table {table.name!r}: {argument} is a list of numbers of partitions, from 0 to {count - 1}, not {numbers!r:.200}"
        )
    return sorted({*numbers})


def _indexes_of(table: TableInfo, schema: pa.Schema, index: Any) -> list[tuple[str, ...]]:
    """The columns of each index that `Database.create_table` is to add. Raises UsageError, before there is a table without them."""
    several = isinstance(index, Sequence) and not isinstance(index[0], str)
    named = [_as_now(table, columns, schema) for columns in (index if several else [index])]
    asked = [check_index(table, columns) for columns in named if columns is not None]
    return [columns for columns in asked if columns not in table.indexes]


def _as_now(table: TableInfo, columns: Any, schema: pa.Schema | None = None) -> Any:
    """`columns`, perhaps of `schema`, under their present names; None if one was dropped, with its indexes."""
    if table.lineage is None or isinstance(columns, str) or not isinstance(columns, Sequence):
        return columns
    names = [present_name(table, name, schema) for name in columns]
    return None if None in names and None not in columns else names

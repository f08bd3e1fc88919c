"""``marble restore BACKUP URL --table NAME``: one table of a backup, into a database or a cluster that goes on meanwhile."""

from __future__ import annotations

import contextlib
import itertools
import os
import tempfile
from collections.abc import Callable, Collection, Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from typing import Final, cast

import pyarrow as pa

import marble
from marble.backup.directories import locked
from marble.backup.looking import look_into
from marble.backup.operations import taken_out
from marble.commands.data_commands import open_place
from marble.database.divisions import division_beside
from marble.database.entries import piece_bytes_max
from marble.database.values import pieces
from marble.errors import OutcomeUnknownError, Reason, UsageError
from marble.lsm import payload
from marble.model.partition_tables import alteration_to
from marble.model.partitioning import Division
from marble.model.schema import TableInfo
from marble.model.table_options import POSITION
from marble.node import restoring
from marble.node.local import replica_of
from marble.node.local_replica import LocalReplica
from marble.router.route import GroupRoute
from marble.runtime.env import SystemFiles
from marble.transport.wire.json_values import encode_json

WAITING_MAX: Final = 4
"""Pieces of rows that are under way to each partition."""

TRIES_MAX: Final = 5
"""A step may be taken again when its answer was lost."""


def restore_table(
    backup: str | os.PathLike[str],
    target: str,
    table: str,
    new_name: str | None = None,
    *,
    name: str | None = None,
    moment_us: int | None = None,
) -> int:
    """Bring `table` of a backup into the database or cluster at `target`, called `new_name` there; returns the number of its rows.

    `name` and `moment_us` are those of `marble.backup.operations.restore`.

    It has the same key, partitions, merge operators, time to live, defaults and indexes, and answers for its rows when all of them are
    there. If `target` has a table with which it lay together, it does so again.

    Raises
    ------
    UsageError
        The backup has no such table, or `target` has one.
    """
    called = new_name or table
    with open_place(target) as db:  # Before the download. It is closed again, since it may also be the source.
        _check_free(db, target, called)
    with contextlib.ExitStack() as stack:
        place = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="marble-restore-")))
        found = stack.enter_context(taken_out(backup, place, name, moment_us, only=table))
        if found == backup and moment_us is None:  # Else it may be the target.
            stack.enter_context(locked(SystemFiles(found)))
        (place / "then").mkdir()
        look_into(SystemFiles(found), SystemFiles(place / "then"), moment_us if found == backup else None, only=table)
        source, db = stack.enter_context(marble.open(place / "then")), stack.enter_context(open_place(target))
        if db._router.host is None:
            _uncover(source, table)
        old = source.table(table)
        _check_free(db, target, called)
        beside = {each.name for each in source.tables() if each.lies_with(old.info)} - {table}
        definitions = [*old.info.definitions][::-1]
        info = _made(
            db, replace(definitions[0], local=old.info.local, partitioning=old.info.partitioning), called, beside
        )
        try:
            if info.partitioning is not None:
                db._router.ready(info)
            _close(old, db, info)
            # So it has its defaults, and takes rows from programs that know former columns.
            for before, after in itertools.pairwise(definitions):
                info = db._router.alter_table(info, alteration_to(after, before))
            for columns in old.info.indexes:
                db.create_index(called, columns)
            _take_steps(old, db, info, _Target.fill, _Target.open)
        except _WrittenError:
            raise
        except BaseException:
            # A part would look like the whole. If somebody has dropped it, the name may be another table's by now.
            if any(map(info.is_same_table, db.tables())):
                db.drop_table(called)
            raise
        restored = db.table(called)
        if not info.is_same_table(restored.info):
            raise UsageError(f"table {called!r} was dropped and recreated meanwhile: choose a name with --rename")
        rows: int = restored.count_rows()
        return rows


def _check_free(db: marble.Database, target: str, name: str) -> None:
    if any(info.name == name for info in db.tables()):
        raise UsageError(f"{target} has a table {name!r}: drop it first, or choose another name with --rename")


def _uncover(copy: marble.Database, table: str) -> None:
    """Let the name mean the cluster's table, as it does to clients, where the node of the backup had one of its own called so."""
    backend = replica_of(copy)
    assert backend is not None
    if copy.table(table).info.local and table in backend.machine.catalog.by_name:
        copy.drop_table(table)


def _made(db: marble.Database, old: TableInfo, name: str, beside: Collection[str]) -> TableInfo:
    """The new table, without rows; `beside`: with which others it lay together."""
    router, old_plan = db._router, old.partitioning
    if old_plan is None:
        # Only a process has tables of its own.
        local = old.local and router.host is not None
        return router.create_table(name, old.schema, old.key, old.options, local=local)
    division = Division(old_plan.count, old_plan.by, old_plan.replicas, old_plan.ranges is not None)
    for other in db.tables():
        if other.name in beside and other.partitioning is not None and other.partitioning.count == old_plan.count:
            with contextlib.suppress(UsageError):  # It is divided by something else now.
                division = division_beside(name, old.schema, old.key, old_plan.by, other)
    return router.create_table(name, old.schema, old.key, old.options, division)


class _WrittenError(UsageError):
    """The new table has rows of somebody else, which stay."""


def _close(table: marble.Table, db: marble.Database, info: TableInfo) -> None:
    """Let the new table take no writes, unless it has taken some."""
    try:
        _take_steps(table, db, info, _Target.close)
    except UsageError as error:
        if error.reason is not Reason.TABLE_HAS_ROWS:
            raise
        _take_steps(table, db, info, _Target.open)
        raise _WrittenError(
            f"a program wrote into the new table {info.name!r} before the restore began, and it stays with only those rows: choose another "
            "name with --rename, or stop that program and drop the table"
        ) from None


def _take_steps(table: marble.Table, db: marble.Database, info: TableInfo, *steps: Callable[[_Target], None]) -> None:
    """All partitions take one before any takes the next."""
    plan = info.partitioning
    if plan is None:
        parts = [(db._router.group_route(info), table)]
    elif plan.ranges is not None:
        # Its ranges split as they grow, as those of any new table do.
        parts = [(db._router.partitions(info).part(0), table)]
    else:
        # Keys are divided alike wherever there are as many partitions.
        parts = [(db._router.partitions(info).part(number), table.partition(number)) for number in range(plan.count)]
    targets = [_Target(part, source, db._router.entry_bytes_max) for part, source in parts]
    threads = ThreadPoolExecutor(WAITING_MAX, "marble-restore")
    try:
        for step in steps:
            list(threads.map(step, targets))
    finally:
        for target in targets:
            target.given_up = True
        threads.shutdown(cancel_futures=True)


def _renumbered(batches: Iterable[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
    """Rows of an append-only table, at positions before any that the target's log will give."""
    done = 0
    for rows in batches:
        positions = pa.repeat(0, len(rows)), pa.arange(done, done + len(rows))
        for field, values in zip(POSITION, positions, strict=True):
            rows = rows.set_column(rows.schema.get_field_index(field.name), field, values)
        done += len(rows)
        yield rows


class _Target:
    """A table, or one of its partitions, that gets rows as they are."""

    def __init__(self, part: GroupRoute, source: marble.Table, entry_bytes_max: int) -> None:
        self.given_up = False
        self._info, group = part.table, part.group
        self._remote = group.remote
        self._replica = None if group.host is None else cast(LocalReplica, group.host.replica(group.number))
        self._source = source
        self._bytes_max = piece_bytes_max(entry_bytes_max)

    def close(self) -> None:
        self._step("begin_restore", restoring.begin)

    def fill(self) -> None:
        scan = self._source.scan()
        with ThreadPoolExecutor(WAITING_MAX, "marble-restore") as threads:
            under_way: list[Future[None]] = []
            rows = _renumbered(scan) if self._info.options.append_only else iter(scan)
            for batch in pieces(scan.schema, rows, self._bytes_max):
                if self.given_up:
                    return
                under_way.append(threads.submit(self._send, batch))
                if len(under_way) >= WAITING_MAX:
                    under_way.pop(0).result()
            for each in under_way:
                each.result()

    def open(self) -> None:
        self._step("end_restore", restoring.end)

    def _step(self, name: str, step: Callable[..., Future[object]]) -> None:
        if self._replica is not None:
            step(self._replica, self._info.id, local=self._info.local).result()
        else:
            self._order(name, encode_json({"id": self._info.id}))

    def _send(self, batch: pa.RecordBatch) -> None:
        rows = payload.encode_rows(batch)
        try:
            if self._replica is not None:
                restoring.fill(self._replica, self._info.id, rows, local=self._info.local).result()
            else:
                self._order("restore_rows", self._info.id.to_bytes(8, "little") + rows.to_pybytes())
        except UsageError as error:
            if batch.num_rows > 1 or error.reason is not Reason.ENTRY_TOO_LARGE:
                raise
            [key] = batch.select(list(self._info.key)).to_pylist()
            raise UsageError(
                f"the row {key!r:.200} takes {rows.size:,} bytes, more than the target's max_entry_size, and comes back in one entry: "
                "restore into a cluster that allows more, or restore the whole backup"
            ) from error

    def _order(self, name: str, body: bytes) -> None:
        assert self._remote is not None
        for left in reversed(range(TRIES_MAX)):
            try:
                self._remote.order(name, body)
                return
            except OutcomeUnknownError:
                if not left:
                    raise

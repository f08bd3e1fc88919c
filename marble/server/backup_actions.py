"""Actions that copy a node's data, and that bring a table back out of such a copy."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import Future
from typing import Any, Final, Protocol

import pyarrow as pa

from marble.errors import MarbleError, OutcomeUnknownError, UnavailableError, UsageError
from marble.node import restoring
from marble.node.local_replica import LocalReplica, check_backup
from marble.server import action_bodies
from marble.server.bodies import aligned, stamp_of
from marble.transport.port.authentication import demand
from marble.transport.security.tokens import Access
from marble.transport.wire import acks, json_values
from marble.transport.wire import tables as wire
from marble.transport.wire.json_values import decode_json

BACKUP_PIECE_BYTES_MAX: Final = 4 * 1024 * 1024
"""What one answer carries of a backup."""

ID_BYTES: Final = 8


class Waiter(Protocol):
    """Waits for a future of the engine; see `marble.server.service.TablesService`."""

    def __call__[T](self, future: Future[T], timeout_s: float, late: type[MarbleError]) -> T: ...


class AtLeader(Protocol):
    """Has something done by the leader; see `marble.server.actions.Actions`."""

    def __call__(
        self, context: Any, name: str, body: bytes | pa.Buffer, do: Callable[[], bytes], *, repeatable: bool
    ) -> bytes: ...


class BackupActions:
    """See the head of this module. `handlers` has them by name; parameters are those of `marble.server.actions.Actions`."""

    def __init__(self, backend: LocalReplica, wait: Waiter, confirm: Callable[[], None], at_leader: AtLeader) -> None:
        self._backend = backend
        self._node = backend.node
        self._machine = backend.machine
        self._wait = wait
        self._confirm = confirm
        self._at_leader = at_leader
        self.handlers: dict[str, Callable[[Any, bytes | pa.Buffer], bytes]] = {
            "begin_backup": self._begin_backup,
            "read_backup": self._read_backup,
            "end_backup": self._end_backup,
            "note_backup": self._note_backup,
            "timeline": self._timeline,
            "begin_restore": lambda context, body: self._restore(context, body, "begin_restore", restoring.begin),
            "restore_rows": self._restore_rows,
            "end_restore": lambda context, body: self._restore(context, body, "end_restore", restoring.end),
        }

    def _begin_backup(self, context: Any, body: bytes | pa.Buffer) -> bytes:
        if len(body):
            return self._begin_share(body)
        # What was acknowledged anywhere is to be in it.
        self._confirm()
        check_backup(self._machine.tables())
        token, files = self._node.checkpoints.make()
        try:
            check_backup(self._machine.tables())  # Partitions may have been made meanwhile.
        except UsageError:
            self._node.checkpoints.drop(token)
            raise
        return json_values.encode_json({"token": token, "files": files})

    def _begin_share(self, body: bytes | pa.Buffer) -> bytes:
        """A copy for who knows that other nodes have the rest, see `marble.backup.cluster_backup`."""
        asked = decode_json(body, action_bodies.BeginBackup, "begin_backup", wire.TABLE_BYTES_MAX)
        reads: dict[int, Future[int]] = {}
        applied: dict[int, int] = {}
        lacking: dict[int, str] = {}
        for group in asked.groups:
            kept = self._node.dropped_index(group)
            if kept is not None:
                applied[group] = kept
                continue
            try:
                if asked.confirmed:
                    reads[group] = self._node.read_index(group)
                else:
                    self._node.requests(group)
                    applied[group] = self._node.machines[group].applied_index
            except (UnavailableError, UsageError) as error:
                lacking[group] = str(error)
        for group, read in reads.items():
            try:
                applied[group] = self._wait(read, self._node.options.read_timeout_s, UnavailableError)
            except UnavailableError as error:
                lacking[group] = str(error)
        answer: dict[str, Any] = {"token": "", "files": {}}
        if applied:
            token, files = self._node.checkpoints.make(applied)
            answer = {"token": token, "files": files}
            answer["snapshots_us"] = self._node.checkpoints.snapshots_us(token, applied)
        return json_values.encode_json(
            answer
            | {"applied": {str(each): index for each, index in applied.items()}}
            | {"lacking": {str(each): why for each, why in lacking.items()}}
        )

    def _read_backup(self, context: Any, body: bytes | pa.Buffer) -> bytes:
        asked = decode_json(body, action_bodies.ReadBackup, "read_backup", wire.TICKET_BYTES_MAX)
        nbytes = min(asked.bytes, BACKUP_PIECE_BYTES_MAX)
        return self._node.checkpoints.read(asked.token, asked.path, asked.offset, nbytes)

    def _end_backup(self, context: Any, body: bytes | pa.Buffer) -> bytes:
        self._node.checkpoints.drop(decode_json(body, action_bodies.Token, "end_backup", acks.STAMP_BYTES_MAX).token)
        return b"{}"

    def _note_backup(self, context: Any, body: bytes | pa.Buffer) -> bytes:
        asked = decode_json(body, action_bodies.NoteBackup, "note_backup", acks.STAMP_BYTES_MAX)
        self._node.checkpoints.note_backup(asked.made_us)
        return b"{}"

    def _timeline(self, context: Any, body: bytes | pa.Buffer) -> bytes:
        # A node that restarted empty at a member's address must not answer for the cluster.
        self._confirm()
        return json_values.encode_json(self._node.checkpoints.timeline().encode())

    def _restore(
        self,
        context: Any,
        body: bytes | pa.Buffer,
        name: str,
        step: Callable[[LocalReplica, int, acks.Stamp | None], Future[Any]],
    ) -> bytes:
        table = decode_json(body, action_bodies.Restore, name, acks.STAMP_BYTES_MAX).id
        return self._done(context, name, body, table, lambda stamp: step(self._backend, table, stamp))

    def _restore_rows(self, context: Any, body: bytes | pa.Buffer) -> bytes:
        limit = self._node.options.entry_bytes_max
        if not ID_BYTES < len(body) <= limit:
            raise UsageError(
                f"restore_rows takes the id of a table and rows, {limit:,} bytes at most, not {len(body):,}"
            )
        table = int.from_bytes(bytes(memoryview(body)[:ID_BYTES]), "little")
        rows = aligned(memoryview(body)[ID_BYTES:], limit)
        return self._done(
            context, "restore_rows", body, table, lambda stamp: restoring.fill(self._backend, table, rows, stamp)
        )

    def _done(
        self,
        context: Any,
        name: str,
        body: bytes | pa.Buffer,
        table: int,
        step: Callable[[acks.Stamp | None], Future[Any]],
    ) -> bytes:
        # Here, too: the leader does not know who came with a certificate.
        self._backend.await_definition(table)
        demand(context, Access.ADMIN, self._machine.table(table).name)

        def act() -> bytes:
            self._confirm()  # It may have got rows a moment ago.
            self._wait(step(stamp_of(context)), self._node.options.propose_timeout_s, OutcomeUnknownError)
            return b"{}"

        return self._at_leader(context, name, body, act, repeatable=True)

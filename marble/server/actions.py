"""What DoAction can do at a node: catalog, sessions, members, leadership, snapshots, status.

Rule 1: everything in a body is untrusted and checked here, before the node sees it.
Rule 2: what changes the replicated state is done by the leader. Another node relays it, one hop, unless the call has the header
``marble-forward: never``. What concerns one node (``snapshot``, ``campaign``, ``forget_leader``, ``status``,
``health``, ``metrics``, ``picture``) is done by the node asked.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future
from functools import partial
from typing import Any, Final

import pyarrow as pa
import pyarrow.flight as flight

from marble.errors import ForbiddenError, NotLeaderError, OutcomeUnknownError, Reason, UnavailableError, UsageError
from marble.lsm import payload
from marble.model.refusals import table_dropped
from marble.model.schema import TableInfo, check_table_name
from marble.node.held_views import HOLDS_MAX, UNREAD_MAX_S
from marble.node.local_replica import LocalReplica
from marble.node.node import GROUP
from marble.replica.futures import Committed
from marble.server import action_bodies, session_ids
from marble.server.admission import check_change, why_silent
from marble.server.backup_actions import BackupActions, Waiter
from marble.server.bodies import stamp_of
from marble.server.call_changes import check_size, checked_lease, checked_transaction, checked_wait
from marble.server.membership import decode_changes, members_to_json
from marble.transport.port.authentication import authority, demand, identity_of, may
from marble.transport.port.relay import Authority, Relays
from marble.transport.security.tokens import ANYWHERE, Access
from marble.transport.wire import acks, calls, json_values
from marble.transport.wire import tables as wire
from marble.transport.wire.errors import Unsupported
from marble.transport.wire.json_values import decode_json
from marble.transport.wire.tables import ACTIONS_OF
from marble.types import Change, EntryKind, Role
from marble.web.health import as_json
from marble.web.monitoring import Monitoring

SNAPSHOT_TIMEOUT_S: Final = 600.0
"""Writing a large state at a measured pace takes its time. The snapshot goes on when the wait for it has ended."""

ACTIONS: Final = {
    "take_step": 'Body: the payload of a JOINT (docs/reference/file-formats.md); answers {"index", "term", "value"}.',
    "adjust": 'Body: the payload of an ADJUSTMENT (docs/reference/file-formats.md); answers {"index", "term", "value"}.',
    "alter_table": 'Body {"name", "id", "change": base64 of the payload of an ALTER_TABLE (docs/reference/file-formats.md)}; answers the '
    "table.",
    "alter_jointly": 'A step of an alteration to which all partitions must agree: as "alter_table", with the "number" that the table is '
    'to get; answers {"value"}.',
    "announce_moment": 'Keep the state at a read timestamp for one scan, which may arrive up to 30 s later. Body {"name", '
    '"moment"}; answers {}.',
    "await_lease": 'Wait until a lease may be free. Body {"name", "free_s", "wait_s"}; answers {"free"}.',
    "begin_backup": 'Hard-link this node\'s files; answers {"token", "files": {path: bytes}}. Fetch it soon. If tables have '
    'partitions, the body is {"groups": [..], "confirmed": false if no majority is to be asked}, and the answer has "applied": '
    '{group: index}, those that are in the copy, "lacking": {group: why}, and "snapshots_us", the time of the last entry that their '
    "snapshots have.",
    "begin_restore": 'Close an empty table to reads and writes until "end_restore". Body {"id"}; answers {}.',
    "campaign": "Start an election at this node. No body.",
    "change_membership": 'Body {"changes": [{"kind": "add-voter", "add-learner" or "remove", "node", "endpoint"}], '
    '"transition": "auto", "joint" or "explicit", "force": true if partitions may be given up}, no changes to leave a joint group; '
    'answers {"index", "term"}, and "lost", the names of such partitions.',
    "close_session": 'Body {"session"}: forget its results, and refuse its later requests. Only for the client that opened '
    "it, or an admin of all tables.",
    "create_table": 'Body {"name", "key": [..], "schema": base64 of Schema.serialize(), "options": {..} if any, '
    '"partitions": {"count", "by": [..], "replicas"} if any}; answers the table.',
    "drop_table": 'Body {"name"}; answers {"index"}.',
    "end_backup": 'Body {"token"}: remove the links.',
    "end_restore": 'Open a restored table to reads and writes. Body {"id"}; answers {}.',
    "forget_leader": "Make this follower forget its leader, so that it grants votes at once. No body.",
    "groups": 'The state of this node in each replicated group: {"groups": {group: {"members", "outgoing", "leader_id", '
    '"lacks_files", "last_term", "last_index", "entry_time_us"}}}. No body.',
    "health": 'The health of each component of this node: {"live", "ready", "healthy", "components": '
    '{name: {"healthy", "detail"}}}. No body.',
    "hold_tables": 'Keep a snapshot of tables, now or at the timestamp "moment", for later reads. Body {"ids": [..]}; '
    'answers {"index", "token"}. '
    f"A hold ends {UNREAD_MAX_S:g} s after the last such read began, or when {HOLDS_MAX} others of its group were used since.",
    "index_table": 'Add an index to a table, or drop one. Body {"name", "id", "columns": [..], "dropped"}; answers {"changed"}.',
    "lease": 'Take, renew or release a lease. Body: the payload of a LEASE; answers {"index", "term", "value"}.',
    "members": 'The members of the cluster. Body empty or {"consistency": "linearizable" or "local"}.',
    "metrics": "This node's metrics in Prometheus' text format, and no JSON. No body.",
    "note_backup": 'Record a complete backup in the metrics of this node. Body {"made_us"}, since 1970; answers {}.',
    "open_session": 'Open a session, which deduplicates retried changes. No body; answers {"session"}.',
    "picture": 'The data of the status page: node, peers, health, and the samples of the last minutes. Body empty or {"after"}: '
    "those later than so many seconds after its start.",
    "ping": "Answers {}.",
    "prefer_partitions": 'Set the partitions of a table that a node prefers to lead, in place of earlier ones. Body {"name", "node", '
    '"partitions": [..]}; answers {"index"}.',
    "propose": 'Body: any bytes, replicated as one operation; answers {"index", "term"}.',
    "read_backup": 'Body {"token", "path", "offset", "bytes"}; answers these bytes of the copy, at most 4 MiB, and no JSON.',
    "release_tables": 'Body {"token"}: release the snapshot of "hold_tables".',
    "restore_rows": "Store rows unchanged in a table that is being restored. Safe to retry. Body: its id in 8 bytes, "
    "little-endian, and the payload of a WRITE (docs/reference/file-formats.md); answers {}.",
    "snapshot": 'Write a snapshot of each group on this node, and purge the log that they cover; answers {"index"}.',
    "status": 'The status of this node and its cluster. Body empty, or {"brief": true}: without metrics, sizes and partitions.',
    "tables": 'All tables, or one. Body empty or {"consistency": "linearizable" or "local", "name", "history": true for all '
    "its schema versions}.",
    "transact_if": 'Body: the payload of a CONDITIONAL (docs/reference/file-formats.md); answers {"index", "term", "value"}.',
    "transaction": 'Body: the payload of a TRANSACTION (docs/reference/file-formats.md); answers {"index", "term", "value"}.',
    "timeline": 'Which history this node belongs to, confirmed by a majority. No body; answers {"directories": {node: incarnation}, '
    '"origin"}, the restore that began it, or null.',
    "transfer_leadership": 'Body {"to"}: let that voter lead; answers {} when it does.',
}
"""Name and description of each action. All answers are JSON, if nothing else is said."""


RIGHTS: Final[dict[str, tuple[Access, str | None]]] = {
    **dict.fromkeys(
        ("groups", "health", "members", "metrics", "picture", "ping", "status", "tables"), (Access.READ, ANYWHERE)
    ),
    **dict.fromkeys(
        ("lease", "await_lease", "open_session", "close_session", "take_step", "transact_if", "transaction", "adjust"),
        (Access.WRITE, ANYWHERE),
    ),
    **dict.fromkeys(("announce_moment", "hold_tables", "release_tables"), (Access.READ, ANYWHERE)),
    "prefer_partitions": (Access.WRITE, ANYWHERE),
    "propose": (Access.WRITE, None),
    **dict.fromkeys(
        (
            "alter_table",
            "alter_jointly",
            "begin_restore",
            "create_table",
            "drop_table",
            "end_restore",
            "index_table",
            "restore_rows",
        ),
        (Access.ADMIN, ANYWHERE),
    ),
}
"""What an action needs, and for which tables (None: all). What is not named here needs ADMIN on all tables. What names tables in its
body is looked at again when that is read."""


class Actions:
    """The actions of one node. Thread-safe.

    Parameters
    ----------
    backend
        The node and its tables.
    relays
        The way to the leader.
    wait
        Gives the result of a future; raises an error of the class it is given if there is none in time.
    confirm
        Waits until what was committed anywhere when it was called is applied here.
    watch
        Knows how the node is.
    stopped
        Ends when the service stops.
    """

    def __init__(
        self,
        backend: LocalReplica,
        relays: Relays,
        wait: Waiter,
        confirm: Callable[[], None],
        watch: Monitoring,
        stopped: Future[None],
    ) -> None:
        self._stopped = stopped
        self._backend = backend
        self._node = backend.node
        self._group = backend.group
        self._replica = backend.replica
        self._machine = backend.machine
        self._relays = relays
        self._wait = wait
        self._confirm = confirm
        self._watch = watch
        self._timeout_s = backend.node.options.propose_timeout_s
        self._catalog_encoder = wire.CatalogEncoder()
        self._actions: dict[str, Callable[[Any, bytes | pa.Buffer], bytes]] = {
            "alter_table": self._alter_table,
            "announce_moment": self._announce_moment,
            "await_lease": self._await_lease,
            "campaign": self._campaign,
            "change_membership": self._change_membership,
            "close_session": self._close_session,
            "create_table": self._create_table,
            "drop_table": self._drop_table,
            "forget_leader": self._forget_leader,
            "groups": lambda context, body: json_values.encode_json({"groups": self._node.standings()}),
            "health": lambda context, body: json_values.encode_json(
                as_json(watch.health(), may(context, Access.READ, None))
            ),
            "alter_jointly": self._alter_jointly,
            "hold_tables": self._hold_tables,
            "index_table": self._index_table,
            "lease": self._lease,
            "members": self._members,
            "metrics": lambda context, body: watch.metrics_text().encode(),
            "open_session": self._open_session,
            "picture": self._picture,
            "ping": lambda context, body: b"{}",
            "prefer_partitions": self._prefer_partitions,
            "propose": self._propose,
            "release_tables": self._release_tables,
            "snapshot": self._snapshot,
            "status": self._status,
            "tables": self._tables,
            **{ACTIONS_OF[kind]: partial(self._transaction, kind) for kind in payload.TOGETHER},
            "transfer_leadership": self._transfer_leadership,
        }
        self._actions |= BackupActions(backend, wait, confirm, self._at_leader).handlers

    def do(self, context: Any, action: flight.Action) -> bytes:
        """Do one of `ACTIONS`; its answer. Raises Unsupported for any other."""
        handler = self._actions.get(action.type)
        if handler is None:
            known = ", ".join(repr(name) for name in sorted(self._actions))
            raise Unsupported(f"there is no action {action.type[:80]!r}: there is {known}")
        demand(context, *RIGHTS.get(action.type, (Access.ADMIN, None)))
        return handler(context, action.body or b"")

    # -- tables and sessions ---------------------------------------------------------------------------------------------

    def _create_table(self, context: Any, body: bytes | pa.Buffer) -> bytes:
        name, definition, division = wire.decode_creation(body)
        demand(context, Access.ADMIN, name)
        self._check_gives_ids("create_table")
        stamp = stamp_of(context)

        def create() -> bytes:
            if division is None:
                (kind, table), body = payload.creation_of(definition), definition
            else:
                kind, table = payload.creation_of(definition, division.creation)
                body = self._backend.encode_partitioned(definition, name, division)
            committed = self._commit(kind, body, stamp, table)
            return wire.encode_table_info(self._machine.table(committed.value))

        return self._at_leader(context, "create_table", body, create, repeatable=stamp is None)

    def _alter_table(self, context: Any, body: bytes | pa.Buffer) -> bytes:
        asked = decode_json(body, action_bodies.AlterTable, "alter_table", wire.TABLE_BYTES_MAX)
        name, id_ = check_table_name(asked.name), asked.id
        demand(context, Access.ADMIN, name)
        self._check_gives_ids("alter_table")
        change = payload.decode_alter_table(pa.py_buffer(asked.change))
        stamp = stamp_of(context)

        def alter() -> bytes:
            self._backend.await_definition(id_)
            table = self._machine.table(id_)
            if table.name != name:
                raise table_dropped(name)
            kind, encoded = payload.encode_alteration_of(table, change)
            committed = self._commit(kind, encoded, stamp, id_)
            return wire.encode_table_info(self._machine.table(committed.value).as_of(committed.value))

        return self._at_leader(context, "alter_table", body, alter, repeatable=False)

    def _alter_jointly(self, context: Any, body: bytes | pa.Buffer) -> bytes:
        asked = decode_json(body, action_bodies.AlterJointly, "alter_jointly", wire.TABLE_BYTES_MAX)
        name, id_ = check_table_name(asked.name), asked.id
        demand(context, Access.ADMIN, name)
        if not id_:
            self._check_gives_ids("alter_jointly without a table")
        encoded = payload.encode_alter_partitioned(payload.decode_alter_table(pa.py_buffer(asked.change)), asked.number)
        stamp = stamp_of(context)

        def alter() -> bytes:
            self._backend.await_definition(id_)
            table = self._machine.table(id_) if id_ else None
            if table is not None and table.name != name:
                raise table_dropped(name)
            if table is not None and self._group == GROUP and table.partitioning is None:
                raise UsageError(f"table {name!r} has no partitions that would have to agree: use alter_table")
            committed = self._commit(EntryKind.ALTER_JOINTLY, encoded, stamp, id_)
            return json_values.encode_json({"value": committed.value})

        return self._at_leader(context, "alter_jointly", body, alter, repeatable=stamp is None)

    def _check_gives_ids(self, action: str) -> None:
        """A partition takes the ids of its tables from group 0, and could not follow that with one that it has given out itself."""
        if self._group != GROUP:
            raise UsageError(f"{action} is not for one partition: send it without the header {calls.GROUP_HEADER}")

    def _index_table(self, context: Any, body: bytes | pa.Buffer) -> bytes:
        asked = decode_json(body, action_bodies.IndexTable, "index_table", wire.TICKET_BYTES_MAX)
        name, id_ = check_table_name(asked.name), asked.id
        demand(context, Access.ADMIN, name)
        stamp = stamp_of(context)

        def index() -> bytes:
            self._backend.await_definition(id_)
            if self._machine.catalog.get(id_).name != name:
                raise table_dropped(name)
            encoded = payload.encode_index(asked.columns, dropped=asked.dropped)
            committed = self._commit(EntryKind.INDEX_TABLE, encoded, stamp, id_)
            return json_values.encode_json({"changed": committed.value > 0})

        return self._at_leader(context, "index_table", body, index, repeatable=stamp is None)

    def _drop_table(self, context: Any, body: bytes | pa.Buffer) -> bytes:
        name = decode_json(body, action_bodies.DropTable, "drop_table", wire.TICKET_BYTES_MAX).name
        encoded = payload.encode_drop_table(name)
        demand(context, Access.ADMIN, name)

        stamp = stamp_of(context)

        def drop() -> bytes:
            return json_values.encode_json({"index": self._commit(EntryKind.DROP_TABLE, encoded, stamp).index})

        return self._at_leader(context, "drop_table", body, drop, repeatable=False)

    def _announce_moment(self, context: Any, body: bytes | pa.Buffer) -> bytes:
        asked = decode_json(body, action_bodies.AnnounceMoment, "announce_moment", wire.TICKET_BYTES_MAX)
        name = check_table_name(asked.name)
        demand(context, Access.READ, name)
        self._backend.announce_moment(name, asked.moment)
        return b"{}"

    def _hold_tables(self, context: Any, body: bytes | pa.Buffer) -> bytes:
        asked = decode_json(body, action_bodies.HoldTables, "hold_tables", wire.TICKET_BYTES_MAX)
        self._confirm()
        catalog = self._machine.catalog
        # What is gone or forbidden is told by a read of it, which a query may never come to.
        readable = [id_ for id_ in asked.ids if catalog.has(id_) and may(context, Access.READ, catalog.get(id_).name)]
        views = [*self._backend.views(readable, moment=asked.moment).values()]
        if context.is_cancelled():
            raise UnavailableError("the caller has stopped waiting, and could not release the tables")
        token = self._node.held_views.hold(self._group, views, time.monotonic(), asked.moment)
        index = views[0].index if views else self._machine.applied_index
        return json_values.encode_json({"index": index, "token": token})

    def _release_tables(self, context: Any, body: bytes | pa.Buffer) -> bytes:
        token = decode_json(body, action_bodies.Token, "release_tables", wire.TICKET_BYTES_MAX).token
        self._node.held_views.release(self._group, token)
        return b"{}"

    def _prefer_partitions(self, context: Any, body: bytes | pa.Buffer) -> bytes:
        asked = decode_json(body, action_bodies.PreferPartitions, "prefer_partitions", wire.TICKET_BYTES_MAX)
        name = check_table_name(asked.name)
        demand(context, Access.WRITE, name)

        def prefer() -> bytes:
            self._confirm()
            encoded = payload.encode_preference(self._machine.table(name).home, asked.node, asked.partitions)
            return json_values.encode_json({"index": self._commit(EntryKind.PREFER_PARTITIONS, encoded).index})

        return self._at_leader(context, "prefer_partitions", body, prefer, repeatable=True)

    def _propose(self, context: Any, body: bytes | pa.Buffer) -> bytes:
        limit = self._node.options.entry_bytes_max
        if len(body) > limit:
            raise UsageError(f"the operation has {len(body)} bytes, more than max_entry_size ({limit})")

        stamp = stamp_of(context)

        def propose() -> bytes:
            committed = self._commit(EntryKind.COMMAND, payload.encode_command(bytes(body)), stamp)
            return json_values.encode_json({"index": committed.index, "term": committed.term})

        return self._at_leader(context, "propose", body, propose, repeatable=False)

    def _transaction(self, kind: EntryKind, context: Any, body: bytes | pa.Buffer) -> bytes:
        check_size(body, self._node.options.entry_bytes_max)
        stamp = stamp_of(context)
        if not may(context, Access.WRITE, None):
            # Some tables only: a node that relays it looks at them too, whoever it then calls as.
            self._check_transaction(context, body, kind)

        def transact() -> bytes:
            committed = self._commit(kind, self._check_transaction(context, body, kind), stamp)
            return json_values.encode_json({"index": committed.index, "term": committed.term, "value": committed.value})

        return self._at_leader(context, ACTIONS_OF[kind], body, transact, repeatable=False)

    def _check_transaction(self, context: Any, body: bytes | pa.Buffer, kind: EntryKind) -> pa.Buffer:
        return checked_transaction(context, self._backend, body, kind)

    def _lease(self, context: Any, body: bytes | pa.Buffer) -> bytes:
        encoded = checked_lease(context, self._backend, body)
        stamp = stamp_of(context)

        def act() -> bytes:
            committed = self._commit(EntryKind.LEASE, encoded, stamp)
            return json_values.encode_json({"index": committed.index, "term": committed.term, "value": committed.value})

        # Who asks again under the same number gets the same answer.
        return self._at_leader(context, "lease", body, act, repeatable=True)

    def _await_lease(self, context: Any, body: bytes | pa.Buffer) -> bytes:
        def look() -> None:
            if self._stopped.done():
                raise UnavailableError("this node stops: ask another one")

        asked = checked_wait(body)
        self._confirm()
        free = self._machine.lease_lines.wait(*asked, look)
        return json_values.encode_json({"free": free})

    def _open_session(self, context: Any, body: bytes | pa.Buffer) -> bytes:
        # A follower names the owner, since the leader would see the follower's certificate in place of the client's.
        asked = decode_json(body or b"{}", action_bodies.OpenSession, "open_session", acks.STAMP_BYTES_MAX)
        owner = session_ids.owner_of(identity_of(context)) if asked.owner is None else asked.owner

        def open_session() -> bytes:
            opened = self._commit(EntryKind.OPEN_SESSION, None, acks.Stamp(session_ids.new_id(owner), 0))
            return json_values.encode_json({"session": opened.value})

        # A session that was opened and whose number was lost costs a little memory until it expires.
        forwarded = json_values.encode_json({"owner": owner})
        return self._at_leader(context, "open_session", forwarded, open_session, repeatable=True)

    def _close_session(self, context: Any, body: bytes | pa.Buffer) -> bytes:
        session = decode_json(body, action_bodies.CloseSession, "close_session", acks.STAMP_BYTES_MAX).session
        is_own = session_ids.belongs_to(session, session_ids.owner_of(identity_of(context)))
        if not is_own and not may(context, Access.ADMIN, None):
            raise ForbiddenError(
                f"session {session} was not opened with this token or certificate: closing it needs admin access to all tables"
            )

        def close_session() -> bytes:
            future = self._backend.propose(EntryKind.CLOSE_SESSION, 0, None, stamp=acks.Stamp(session, 0))
            return json_values.encode_json({"index": self._wait(future, self._timeout_s, OutcomeUnknownError).index})

        return self._at_leader(context, "close_session", body, close_session, repeatable=True)

    def _tables(self, context: Any, body: bytes | pa.Buffer) -> bytes:
        asked = decode_json(body or b"{}", action_bodies.Tables, "tables", wire.TICKET_BYTES_MAX)
        if json_values.check_consistency(asked.consistency) == "linearizable":
            self._confirm()
        tables = [info for info in self._named(asked.name) if may(context, Access.READ, info.name)]
        if asked.name is None:
            return self._catalog_encoder.encode(tables)
        return wire.encode_tables(tables, None if asked.history else wire.FORMER_MAX)

    def _named(self, name: str | None) -> list[TableInfo]:
        """The table with that name, if there is one; None: all."""
        if name is None:
            return self._machine.tables()
        found = self._machine.catalog.by_name.get(name)
        return [] if found is None else [found]

    # -- members and leadership --------------------------------------------------------------------------------------------

    def _members(self, context: Any, body: bytes | pa.Buffer) -> bytes:
        asked = decode_json(body or b"{}", action_bodies.Members, "members", wire.TICKET_BYTES_MAX)
        if json_values.check_consistency(asked.consistency) == "linearizable":
            if not self._replica.members.all:  # Else new workers would wait for each other's leaders.
                raise UnavailableError(f"node {self._node.options.node_id} waits to be added to a cluster")
            self._confirm()
        return json_values.encode_json(members_to_json(self._replica.members, self._node.endpoints))

    def _change_membership(self, context: Any, body: bytes | pa.Buffer) -> bytes:
        changes, endpoints, transition, force = decode_changes(body)

        def change() -> bytes:
            lost: list[str] = []
            if self._group == GROUP:
                lost = self.check_change(changes, endpoints, authority(context), force=force)
            future = self._node.change_membership(changes, endpoints, transition, self._group)
            committed: Committed = self._wait(future, self._timeout_s, OutcomeUnknownError)
            answer: dict[str, Any] = {"index": committed.index, "term": committed.term}
            return json_values.encode_json(answer | ({"lost": lost} if lost else {}))

        return self._at_leader(context, "change_membership", body, change, repeatable=False)

    def check_change(
        self, changes: Sequence[Change], endpoints: Mapping[int, str], authority: Authority = (), *, force: bool = False
    ) -> list[str]:
        """See `marble.server.admission.check_change`; other nodes are asked with the rights of `authority`."""

        def ask(endpoint: str) -> dict[str, Any]:
            answer = self._relays.ask(endpoint, "groups", authority)
            return decode_json(answer, dict[str, Any], "the answer to groups", wire.TABLES_BYTES_MAX)

        return check_change(self._node, changes, endpoints, ask, force=force)

    def _transfer_leadership(self, context: Any, body: bytes | pa.Buffer) -> bytes:
        to = decode_json(body, action_bodies.TransferLeadership, "transfer_leadership", acks.STAMP_BYTES_MAX).to

        def transfer() -> bytes:
            try:
                self._wait(self._node.transfer_leadership(to, self._group), self._timeout_s, UnavailableError)
            except UnavailableError:
                # Clients and relays repeat what is unavailable, which only helps with a node that runs.
                if self._node.is_running and to in self._node.endpoints and (why := why_silent(self._node, to)):
                    silent = f"node {to} does not answer, and so cannot lead; start it, or choose another one: {why}"
                    raise UsageError(silent).because(Reason.CANNOT_LEAD) from None
                raise
            return b"{}"

        # A repeat asks the one who leads then; if that is the one that was wanted, there is nothing to do.
        return self._at_leader(context, "transfer_leadership", body, transfer, repeatable=True)

    def _campaign(self, context: Any, body: bytes | pa.Buffer) -> bytes:
        self._node.campaign(self._group)
        return b"{}"

    def _forget_leader(self, context: Any, body: bytes | pa.Buffer) -> bytes:
        self._wait(self._node.forget_leader(self._group), self._node.options.read_timeout_s, UnavailableError)
        return b"{}"

    def _snapshot(self, context: Any, body: bytes | pa.Buffer) -> bytes:
        if self._group == GROUP:
            index = self._node.shorten_log(SNAPSHOT_TIMEOUT_S)
        else:
            index = self._wait(self._node.snapshot(self._group), SNAPSHOT_TIMEOUT_S, UnavailableError)
        return json_values.encode_json({"index": index})

    def _status(self, context: Any, body: bytes | pa.Buffer) -> bytes:
        brief = False
        with contextlib.suppress(UsageError):  # Any body will do for the whole of it.
            brief = decode_json(body, action_bodies.Status, "status", wire.TICKET_BYTES_MAX).brief
        return json_values.encode_json(self._node.status(self._group, may(context, Access.READ, None), brief=brief))

    def _picture(self, context: Any, body: bytes | pa.Buffer) -> bytes:
        after = decode_json(body or b"{}", action_bodies.Picture, "picture", wire.TICKET_BYTES_MAX).after
        return json_values.encode_json(self._watch.picture(after, may(context, Access.READ, None)))

    # -- where and how -----------------------------------------------------------------------------------------------------

    def not_leader(self) -> NotLeaderError:
        """What a node says that does not lead."""
        return NotLeaderError(
            f"node {self._node.options.node_id} does not lead, and nothing was written", self._replica.leader_endpoint
        )

    def _commit(
        self, kind: EntryKind, body: pa.Buffer | None, stamp: acks.Stamp | None = None, table: int = 0
    ) -> Committed:
        future: Future[Committed] = self._backend.propose(kind, table, body, stamp=stamp)
        return self._wait(future, self._timeout_s, OutcomeUnknownError)

    def _at_leader(
        self, context: Any, name: str, body: bytes | pa.Buffer, do: Callable[[], bytes], *, repeatable: bool
    ) -> bytes:
        """The answer of `do`, or of the leader to the same action if this node does not lead."""
        try:
            if self._replica.role is not Role.LEADER:
                raise self.not_leader()
            return do()
        except NotLeaderError:
            if not may_forward(context):
                raise
        return self._relays.action(
            name, bytes(body), repeatable=repeatable, stamp=stamp_of(context), authority=authority(context)
        )


def may_forward(context: Any) -> bool:
    """Whether a call may be relayed to the leader."""
    headers = context.get_middleware(calls.CallHeaders.KEY)
    return headers is None or bool(headers.forward)

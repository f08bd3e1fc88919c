"""Checks calls that change something: transactions and leases. The Flight actions of these names share the checks."""

from __future__ import annotations

import logging
from collections.abc import Callable
from functools import partial
from typing import Any, Final

import pyarrow as pa

from marble._core.lsm import tables_of_parts
from marble._core.node import AWAIT_LEASE, ClientCalls, Replicator
from marble._core.raft import decode_payload
from marble.errors import InvariantError, MarbleError, UnavailableError, UsageError
from marble.lsm import payload
from marble.lsm.machine import TableMachine
from marble.model.alteration import check_filled
from marble.model.joint_changes import LOCKING, StepKind
from marble.model.leases import LEASES
from marble.model.refusals import too_large
from marble.node.local_replica import LocalReplica
from marble.node.node import GROUP
from marble.runtime.deadlines import TIMEOUT_MAX_S
from marble.server.action_bodies import AwaitLease
from marble.server.bodies import aligned
from marble.server.stopped import abroad
from marble.transport.port.authentication import demand, may
from marble.transport.security.tokens import ANYWHERE, Access
from marble.transport.wire.acks import Ack, encode_ack
from marble.transport.wire.json_values import decode_json
from marble.types import EntryKind

LEASE_BYTES_MAX: Final = 64 * 1024

LEASE_WAIT_MAX_S: Final = 30.0
"""Of one call: its client may have gone."""

CALLERS_STEPS: Final = frozenset(
    {*LOCKING, StepKind.STAGE, StepKind.SEAL, StepKind.DECIDE, StepKind.MAKE, StepKind.DROP}
)

_log = logging.getLogger("marble.server")


class CallChanges:
    """Those of one client's stream. Thread-safe.

    Parameters
    ----------
    backend
        The node, and the tables of group 0.
    context
        Of the call that is the stream.
    """

    def __init__(self, backend: LocalReplica, context: Any) -> None:
        self._backend = backend
        self._context = context

    def take(self, stream: ClientCalls, number: int, kind: int, group: int, body: pa.Buffer) -> None:
        """Take a call that is neither a read, a write nor a subscriber's."""
        try:
            backend = self._writable(group)
            if kind != AWAIT_LEASE:
                raise UsageError(f"there is no call of kind {kind}")
            self._await_lease(backend, body, partial(stream.done, number, value=0))
        except Exception as error:
            stream.failed(number, explain(error))

    def _writable(self, group: int) -> LocalReplica:
        demand(self._context, Access.WRITE, ANYWHERE)
        return self._backend if group == GROUP else self._backend.replica_of(group)

    def _await_lease(self, backend: LocalReplica, body: pa.Buffer, tell: Callable[[bool], object]) -> None:
        demand_leases(self._context, backend.group, backend.machine)
        asked = checked_wait(body[: LEASE_BYTES_MAX + 1].to_pybytes().rstrip(b"\0"))
        if not backend.replica.leading_term:
            raise UnavailableError("this node does not lead: wait for the lease where you have asked for it")
        backend.machine.lease_lines.join(*asked, tell)

    def check_call(self, kind: int, group: int, table: int, body: pa.Buffer) -> tuple[Replicator, pa.Buffer]:
        """See `marble._core.node.WritesOwner`."""
        backend = self._writable(group)
        if kind == EntryKind.LEASE:
            data = checked_lease(self._context, backend, body)
        elif kind in (EntryKind.WRITE, EntryKind.DELETE):
            data = _checked_rows(self._context, backend, EntryKind(kind), table, body)
        else:
            check_size(body, backend.entry_bytes_max)
            data = checked_transaction(self._context, backend, body, EntryKind(kind))
        return backend.node.replicator(group), data


def _checked_rows(context: Any, backend: LocalReplica, kind: EntryKind, table: int, body: pa.Buffer) -> pa.Buffer:
    """`body` as the payload of a WRITE or DELETE. The native check has declined it, so this mostly says what is wrong."""
    if body.size > backend.entry_bytes_max:
        raise too_large(body.size, backend.entry_bytes_max)
    _check_parts(context, backend, [payload.Operation(kind, table, body)])
    present = backend.machine.table(table)
    if present.partitioning is not None:
        raise UsageError(f"table {present.name!r} has partitions: write its rows into their groups")
    if kind is EntryKind.WRITE and present.id != table:
        written = present.as_of(table)
        check_filled(decode_payload(body, written.schema).num_rows, written, present)
    return body


def check_size(body: bytes | pa.Buffer, limit: int) -> None:
    """Raise UsageError if a transaction is too large for an entry."""
    if len(body) > limit:
        raise UsageError(f"the transaction has {len(body):,} bytes, more than max_entry_size ({limit:,}): split it")


def demand_leases(context: Any, group: int, machine: TableMachine) -> None:
    """Raise ForbiddenError unless the caller may hold leases of `group`: those of a partition are for who writes one of its tables."""
    names = [] if group == GROUP else [each.name for each in machine.tables()]
    if not any(may(context, Access.WRITE, name) for name in names):
        demand(context, Access.WRITE, names[0] if names else ANYWHERE)


def checked_lease(context: Any, backend: LocalReplica, body: bytes | pa.Buffer) -> pa.Buffer:
    """`body` as the payload of a LEASE, if its sender may."""
    demand_leases(context, backend.group, backend.machine)
    return payload.encode_lease(payload.decode_lease(aligned(body, LEASE_BYTES_MAX)))


def checked_wait(body: bytes | pa.Buffer) -> tuple[str, float, float, float | None]:
    """`body` as what `marble.lsm.lease_lines.LeaseLines.join` begins with."""
    asked = decode_json(body, AwaitLease, "await_lease", LEASE_BYTES_MAX)
    waited_s = None if asked.waited_s is None else min(asked.waited_s, TIMEOUT_MAX_S)
    return asked.name, min(asked.free_s, TIMEOUT_MAX_S), min(asked.wait_s, LEASE_WAIT_MAX_S), waited_s


def checked_transaction(context: Any, backend: LocalReplica, body: bytes | pa.Buffer, kind: EntryKind) -> pa.Buffer:
    """`body` as the payload of a `kind`, whose operations and conditions fit the tables that there are, and its sender's rights."""
    data = aligned(body, len(body))
    if kind is EntryKind.JOINT and payload.decode_step(data).kind not in CALLERS_STEPS:
        raise UsageError("this step of a transaction is one that leaders take")
    machine = backend.machine
    tables = tables_of_parts(kind, data, machine.checked)
    if tables is not None and all(may(context, Access.WRITE, machine.table(table).name) for table in tables):
        return data
    conditions, operations = payload.decode_together(kind, data)
    try:
        _check_parts(context, backend, [*payload.gathered(conditions), *payload.gathered(operations)])
    except UsageError:
        # Some are right only one by one, as two additions to one row.
        _check_parts(context, backend, [*conditions, *operations])
    return data


def _check_parts(context: Any, backend: LocalReplica, parts: list[payload.Condition | payload.Operation]) -> None:
    for part in parts:
        if isinstance(part, payload.Condition) and part.table == LEASES.id:
            payload.decode_condition(part, LEASES)
            continue
        backend.await_definition(part.table)
        backend.check_known(part.table)
        info = backend.machine.table(part.table)
        written = info.as_of(part.table)
        if isinstance(part, payload.Condition):
            # Whether it holds, and the row with the error, tell what is in the table.
            demand(context, Access.READ, info.name)
            payload.check_condition(part, written)
        else:
            demand(context, Access.WRITE, info.name)
            payload.check_operation(part, written)


def explain(error: Exception) -> bytes:
    """The payload of the answer to a call that has failed."""
    if not isinstance(error, MarbleError):
        _log.error("a call failed", exc_info=error)
        error = InvariantError(f"{type(error).__name__}: {error}")
    return encode_ack(Ack.of_error(abroad(error)))

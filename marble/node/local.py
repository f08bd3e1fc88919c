"""`marble.open`: a database whose only node runs in this process."""

from __future__ import annotations

import contextlib
import os
import threading
import weakref
from functools import partial
from typing import Final

from marble._core.lsm import BlockCache
from marble.backup.checkpoint import is_backup
from marble.backup.looking import looked_into
from marble.config import HttpConfig
from marble.config.values import check_bool, check_int, check_seconds, check_written_out
from marble.database import Database
from marble.errors import UsageError
from marble.lsm.files import TableFiles
from marble.lsm.machine import TableMachine
from marble.lsm.store import StorePolicy
from marble.memory import FreedMemory
from marble.model.partitioning import LOCAL_GROUP
from marble.node.host import NodeHost
from marble.node.local_replica import LocalReplica
from marble.node.node import GROUP, Node
from marble.node.options import NodeOptions
from marble.node.page_data import PageData
from marble.replica.identity import EMBEDDED
from marble.router.router import Router
from marble.runtime.env import Files, SystemFiles
from marble.runtime.memory_files import IN_MEMORY, MemoryFiles
from marble.runtime.memory_shares import LOG_CACHE_BYTES_MAX, MEMORY_BYTES_MIN, MemoryShares
from marble.runtime.threads import set_aside
from marble.web.monitoring import Monitoring

OPEN_TIMEOUT_MAX_S: Final = 86_400.0
"""Longer than a day nobody waits on purpose."""

FINISH_S: Final = 10.0
"""How long `close` waits for writes that are in flight."""


def _give_back(node: Node, resources: contextlib.ExitStack) -> None:
    """A database has gone, or its process ends. In a forked child it is the parent's, which goes on with it."""
    if node.is_elsewhere:
        return
    if threading.current_thread().name.startswith("marble"):
        set_aside("marble-close", resources.close)  # The collector runs on any thread, and none waits for its own end.
    else:
        resources.close()


def _files_at(path: str | os.PathLike[str], timeout_s: float) -> Files:
    """Raises UsageError for what would silently become an unintended directory."""
    text = os.fspath(path)
    if text == IN_MEMORY:
        return MemoryFiles()
    check_written_out("the path", text)
    return SystemFiles(path, lock_timeout_s=timeout_s)


def open(  # noqa: A001
    path: str | os.PathLike[str],
    *,
    max_log_size: int | None = None,
    max_entry_size: int = 16 * 1024 * 1024,
    snapshot_distance: int = 10_000,
    retention: int = 0,
    changes_bytes_max: int | None = None,
    changes_age_max_s: float = 0,
    http: str | None = None,
    trusted_network: bool = False,
    timeout_s: float = 0.0,
    memory_bytes_max: int | None = None,
) -> Database:
    """Open a database in a directory of this machine: a Raft cluster of one, no server.

    The log and the guarantees are those of a cluster: a write that has returned is on the disk.

    Parameters
    ----------
    path
        The data directory, made if missing. One process at a time may have it open. ``":memory:"``: a private database that is discarded
        when it is closed.
    max_log_size
        In bytes; writes are refused with UnavailableError while the log is larger. None: no limit.
    max_entry_size
        In bytes; a larger batch is refused with UsageError.
    snapshot_distance
        Entries between two snapshots, after which the log is purged.
    retention
        For how many entries back the tables can be read as they were (``at_index=``). It keeps their memory and files, too.
    changes_bytes_max
        How much of the log is kept for `Table.changes`, in bytes. None: 64 MiB. Those since the last snapshot are always there.
    changes_age_max_s
        Older changes are purged at the next snapshot. 0: no age limit.
    http
        ``host:port`` for health, metrics and a page in a browser, e.g. ``"127.0.0.1:0"`` for any free port; its URL is the
        ``page`` of `Database.status`. None: no such port.
    trusted_network
        Allow `http` to be an address beyond loopback. Everything that can reach it can then read all tables.
    timeout_s
        For how many seconds to wait while another process has the directory open.
    memory_bytes_max
        The limit for memtables and caches together. None: a quarter of the machine's memory, or of the container's, 1 GiB at most.

    Returns
    -------
    Database
        To be closed, or used with ``with``. That of a backup or a checkpoint can only be read, and leaves it as it is.

    Raises
    ------
    UnavailableError
        If the directory is in use, still after `timeout_s`; the error names the process.
    UsageError
        If the directory belongs to a node of a cluster, or cannot be made.
    CorruptionError
        If the log is corrupt; the error names the file and the offset.
    """
    check_bool("trusted_network", trusted_network)
    files = _files_at(path, check_seconds("timeout_s", timeout_s, OPEN_TIMEOUT_MAX_S))
    if is_backup(files):
        return _open_backup(path, retention, http, trusted_network)
    if memory_bytes_max is not None:
        check_int("memory_bytes_max", memory_bytes_max, MEMORY_BYTES_MIN, 2**50)
    memory = MemoryShares.of(memory_bytes_max, max_entry_size, LOG_CACHE_BYTES_MAX)
    cache = BlockCache(memory.block_bytes)
    # What a program keeps of freed memory is its own affair, unless it says what it wants.
    policy = StorePolicy(memory=None if memory_bytes_max is None else FreedMemory(memory_bytes_max))

    def make(group: int, settled: bool = True) -> TableMachine:
        return TableMachine(files=TableFiles(files, group, cache, settled=settled), policy=policy, retention=retention)

    machine, own = make(GROUP, settled=False), make(LOCAL_GROUP, settled=False)
    machine.outcomes.durable = own.outcomes.durable = True
    options = NodeOptions(
        cluster_id=EMBEDDED,
        node_id=1,
        endpoints={1: "embedded"},
        log_bytes_max=max_log_size,
        entry_bytes_max=max_entry_size,
        snapshot_distance=snapshot_distance,
        changes_bytes_max=None
        if changes_bytes_max is None
        else check_int("changes_bytes_max", changes_bytes_max, 0, 2**40),
        changes_age_max_s=check_seconds("changes_age_max_s", changes_age_max_s, 366 * 86_400),
        cache_bytes_max=memory.log_bytes,
        memory=memory,
    )
    try:
        node = Node(options, files, {GROUP: machine, LOCAL_GROUP: own}, alone=(LOCAL_GROUP,), partitions=make)
    except (FileNotFoundError, NotADirectoryError, FileExistsError, PermissionError) as error:
        raise UsageError(f"{os.fspath(path)!r} cannot be a data directory: {error.strerror}") from None
    with contextlib.ExitStack() as stack:
        stack.callback(node.stop)
        node.start()
        stack.callback(node.finish_writes, FINISH_S)
        watch = None
        if http is not None:
            watch = Monitoring(node, options.node_id, path, http=HttpConfig(http), trusted_network=trusted_network)
            stack.callback(watch.stop)
            watch.start()
        replica = LocalReplica(node, machine, own, watch=watch)
        if watch is not None:
            shown = Router(NodeHost(replica), None)  # Not the database's own, which goes with its last user.
            watch.show(PageData(replica, lambda _: contextlib.nullcontext(shown)))
            stack.callback(shown.close)
        host = NodeHost(replica)
        stack.callback(host.close)
        router = Router(host, None)
        # A program that drops the database and its tables without closing it gives the directory back all the same.
        weakref.finalize(router, _give_back, node, stack.pop_all())
    database = Database(router, os.fspath(path))
    database._at_close.append(partial(_stop, node, watch))
    return database


def _stop(node: Node, watch: Monitoring | None) -> None:
    if watch is not None and not node.is_elsewhere:
        watch.stop()
    node.finish_writes(FINISH_S)
    node.stop()


def _open_backup(path: str | os.PathLike[str], retention: int, http: str | None, trusted_network: bool) -> Database:
    """A backup as a database that cannot be written; it stays as it is."""
    with contextlib.ExitStack() as stack:
        database = open(
            stack.enter_context(looked_into(path)), retention=retention, http=http, trusted_network=trusted_network
        )
        replica = replica_of(database)
        assert replica is not None
        replica.only_read = (
            f"{os.fspath(path)} is a backup, which stays as it is: `marble restore` makes a database of it"
        )
        # At the end of the process this comes first, and the node is to go before its directory.
        running = contextlib.ExitStack()
        running.callback(replica.node.stop)
        stack.callback(_give_back, replica.node, running)
        database._at_close.append(weakref.finalize(database._router, stack.pop_all().close))
    return database


def replica_of(database: Database) -> LocalReplica | None:
    """Group 0 at the node in the process of `database`; None if it has none."""
    host = database._router.host
    return host.catalog if isinstance(host, NodeHost) else None

"""What a node does before its first turn: it judges the log that it has found, and makes a driver for each group."""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping

from marble._core.node import Replicator
from marble._core.replication import TermIndex
from marble.backup.checkpoint import is_backup
from marble.errors import CorruptionError, UsageError
from marble.logstore.log import Log
from marble.logstore.replay import GroupState
from marble.logstore.scan import RecoveryReport
from marble.logstore.snapshots import SnapshotStore
from marble.model.machine import Pace, StateMachine
from marble.node.options import PIECE_BYTES_MIN, NodeOptions
from marble.node.partition_groups import DROPPED_S
from marble.raft.core import Raft, RaftConfig
from marble.replica.cluster_clock import NodeClocks
from marble.replica.driver import Driver
from marble.replica.identity import IDENTITY_FILE
from marble.replica.recovery import recover
from marble.replica.snapshot_policy import SnapshotPolicy
from marble.runtime.env import Files, Random
from marble.transport.wire.codec import Envelope
from marble.types import HardState, Members

logger = logging.getLogger("marble.raft")


def check_log(report: RecoveryReport, has_peers: bool) -> None:
    """Refuse a log that has forgotten what peers rely on. Raises CorruptionError."""
    if report.lost_durable_bytes:
        if has_peers:
            raise CorruptionError(
                f"the log ends {report.lost_durable_bytes} bytes before what this node had told its peers is durable; "
                "it must not vote with this log",
                report.cut_path,
                report.cut_offset,
            )
        logging.getLogger("marble.log").error("%d durable bytes are lost", report.lost_durable_bytes)


def left_behind(raft: Raft) -> GroupState:
    """What the log has of a group whose core ends, all of it durable: what it goes on from if it comes back in this run."""
    log = raft.log
    before = log.first_index - 1
    terms = TermIndex(log.first_index, log.term_at(before))
    terms.append(log.span(log.first_index, log.last_index + 1))
    return GroupState(
        HardState(raft.term, raft.vote, raft.commit_index),
        log.first_index,
        log.last_index,
        log.last_term,
        terms,
        before,
        log.term_at(before),
        list(log.changes),
    )


def open_driver(
    group: int,
    options: NodeOptions,
    files: Files,
    log: Log,
    found: GroupState | None,
    machine: StateMachine,
    genesis: Members,
    post: Callable[[int, list[Envelope]], bool],
    *,
    random: Random,
    clocks: NodeClocks | None,
    pace: Pace | None,
    replicator: Replicator,
    settled: bool = False,
) -> Driver:
    """Put what snapshots and the log hold of `group` into `machine`, and make the driver that goes on from there.

    Parameters
    ----------
    found
        What the log has of the group.
    genesis
        Who takes part before the first entry.
    post
        Takes the messages for a peer.
    settled
        Whether this process has synced the directories of snapshots and tables.
    """
    store = SnapshotStore(files, group, settled)
    recovered = recover(group, found, store, genesis, machine)
    config = RaftConfig(
        id=options.node_id,
        election_ticks=options.election_ticks,
        heartbeat_ticks=options.heartbeat_ticks,
        election_spread_ticks=options.election_spread_ticks,
        pre_vote=options.pre_vote,
        check_quorum=options.check_quorum,
        append_bytes_max=options.append_bytes_max,
        inflight_messages_max=options.inflight_messages_max,
        inflight_bytes_max=options.inflight_bytes_max,
        uncommitted_bytes_max=options.uncommitted_bytes_max,
        priority=options.priority,
        lease_reads=options.lease_reads,
        tick_us=max(1, int(options.tick_ms * 1000)),
        quiesce_ticks=options.quiesce_ticks,
        random=random,
    )
    policy = SnapshotPolicy(
        distance=options.snapshot_distance,
        log_bytes=options.log_bytes_kept,
        memory_bytes=options.memory_bytes_max,
        tail=options.purge_tail,
        changes_bytes=options.changes_bytes_kept,
        changes_age_s=options.changes_age_max_s,
        piece_bytes_max=min(options.snapshot_piece_bytes, max(options.append_bytes_max, PIECE_BYTES_MIN)),
        garbage_ticks=round(DROPPED_S * 1000 / options.tick_ms),
        patience_ticks=options.election_ticks,
        window_bytes_max=options.snapshot_window_bytes_max,
    )
    raft = Raft(config, recovered.state, replicator)
    return Driver(
        group,
        raft,
        log,
        machine,
        post,
        store=store,
        policy=policy,
        configured=options.endpoints,
        replicated=recovered.endpoints,
        clocks=clocks,
        pace=pace,
        scrub_ticks=round(options.scrub_interval_s * 1000 / options.tick_ms),
    )


def check_no_backup(files: Files, options: NodeOptions) -> None:
    """Raise UsageError if the node would write into a backup."""
    if is_backup(files):
        raise UsageError(
            f"{files.describe('')} is a backup, and node {options.node_id} would overwrite it: make a data directory of it with "
            "`marble restore`, or, if the other nodes are running, replace this one by a new node with join = true"
        )
    if files.exists("backups") and files.exists("files") and not files.exists(IDENTITY_FILE):
        raise UsageError(
            f"{files.describe('')} is a repository of backups: make a data directory of it with `marble restore`"
        )


def warn_of_configuration(options: NodeOptions, group: int, members: Members, endpoints: Mapping[int, str]) -> None:
    """Say so if the configuration names other nodes than those that take part: it does not change who they are."""
    configured, present = sorted(options.endpoints), list(members.all)
    if not options.join and configured != present:
        logger.warning(
            "the configuration names the nodes %s, but the members of group %d are %s: members are added and removed "
            "by the leader (`marble members`), not by a configuration",
            configured,
            group,
            present,
        )
    moved = {node: at for node, at in sorted(options.endpoints.items()) if endpoints.get(node, at) != at}
    if moved:
        # In one command: a node cannot take an address before the one that had it has left it.
        flags = (f"--{'learner' if node in members.learners else 'add'} {node}={at}" for node, at in moved.items())
        logger.warning(
            "the configuration says that %s, but the members of group %d have agreed on %s: after a move, tell them with "
            "`marble members URL %s`",
            " and ".join(f"node {node} is at {at}" for node, at in moved.items()),
            group,
            " and ".join(endpoints[node] for node in moved),
            " ".join(flags),
        )

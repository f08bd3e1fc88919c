"""The groups of partitioned tables at one node: begun, altered, moved, led by whom they should be, and ended, as the catalog of group 0
says.

Invariants:
- a node runs a partition's group from soon after it has applied that it is to hold it: it begins a few at a time, and at once those in
  which it is asked for its vote. It stops when it has applied, in that group, that it is no member any more, or that the table was dropped:
  until then others may need its vote;
- who is among the first members of a group runs it, also if it is to go by then: the others cannot elect anybody without it;
- who is asked for its vote in a group that it has left runs it again for a while: a leader that had not heard of the last moves may have
  made it a member meanwhile;
- a group gets another node before it loses one, so that it never has fewer members than it should;
- no step leaves a group with voters of whom no majority answers: those that are away go first;
- a leader that lacks files takes nobody's vote: who has lost it removes his own, which may be the last;
- who is to go loses its vote first, and stops when it has heard of that; only when it is silent it is no member any more. Who was away
  meanwhile makes itself heard, and is told by being taken in once more, without a vote;
- what a group has on the disk goes only when a snapshot of group 0 has the end of its table. A node that starts again would else look for
  what is not there any more, and until then the table can be taken back. Who only left a group keeps its votes and its log, and may come
  back;
- the log of a group whose tables are gone ends with their drop, if a majority is there. So who has applied that has all of their changes.

Rule 1: each step follows from what the catalog and the group's own members say now. So it does not matter who leads, or when it changes.

The engine thread owns it.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Mapping, Sequence, Set
from concurrent.futures import Future
from dataclasses import dataclass, replace
from typing import Any, Final, Protocol

from marble._core.raft import Proposal
from marble._core.replication import Progress
from marble.errors import UnavailableError
from marble.lsm import payload
from marble.lsm.catalog import Catalog
from marble.lsm.machine import TableMachine
from marble.lsm.partition_steps import next_step, removal
from marble.model.partitioning import FIRST_GROUP, LOCAL_GROUP, group_of, partition_of
from marble.model.schema import TableInfo
from marble.node.ended_files import EndedFiles
from marble.node.float_promises import FloatPromises
from marble.node.joint_changes import JointTransactions
from marble.node.options import DECIDE_TIMEOUT_S, NodeOptions
from marble.placement.health import is_majority
from marble.placement.loads import SAMPLE_S, PartitionLoads
from marble.placement.plan import moves
from marble.placement.range_splits import RangeSplits, SplitHost
from marble.placement.watch import PartitionWatch, health_as_json
from marble.raft.core import Raft
from marble.runtime.env import Files
from marble.types import NO_NODE, Change, ChangeKind, EntryKind, Members, Role

SHARE: Final = 8
"""A partition gets this part of what a node's own group may keep in memory and in the log: there are many of them."""

BEGIN_MAX: Final = 32
"""Groups that a node begins at a time. Until their members agree on a leader and a table they keep everybody busy; then they sleep."""

CAMPAIGN_TICKS: Final = 2
"""For how long each node of a group that begins lets those who come before it go first: see `attempt_ticks`."""

SPENT_S: Final = 5.0
"""For so long a group that has ended keeps its rows, for reads that had just been confirmed."""

CARE_TICKS: Final = 10
"""How often it is looked whether partitions are to move, and who is to lead."""

MOVES_MAX: Final = 4
"""Changes of members that one node has under way at a time. One that takes longer than an election timeout counts no more."""

STAY_TICKS: Final = 100
"""For how long a node runs a group again in which it was asked for its vote: others win an election within that."""

KEEP_TICKS: Final = 100
"""For how long a node keeps a lead that it has just got before it gives it to who is first in the plan: that one may be about to stop, and
have given it away for that, or it may have been started a moment ago."""

KEEP_IN_SPLIT_TICKS: Final = 3
"""The same before it gives it to who has keys for that partition, whose writes wait. One that stops has given away both by then."""

SILENT_TICKS: Final = 30
"""Who has not been heard for so long has stopped, or is away."""

LAG_MAX: Final = 1000
"""Who lacks no more entries than this may get a vote, or the lead."""

LAG_BYTES_MAX: Final = 4 << 20
"""Who lacks more bytes of entries gets no lead: writes wait until he has them."""

QUIESCE_TICKS: Final = 3 * CARE_TICKS
"""After so long without work a group sleeps. Who was woken to hand over the lead is looked at before."""

CROWD: Final = 100
"""While more groups than these are awake, their heartbeats take time from their work, so they sleep in place of the next one. Fewer stay
awake longer: those replace a leader sooner."""

DROPPED_S: Final = 3600.0
"""For how long at most a dropped table can be taken back, as long as the log of group 0 tells of it; and be followed."""

ASKED: Final = frozenset({EntryKind.SPLIT_RANGE, EntryKind.PARTITION_LOADS, EntryKind.ALTER_JOINTLY})
"""What leaders of partitions want to have in the log of group 0."""

DIRECTORIES: Final = ("snapshots", "tables")


def _turn_of(group: int) -> tuple[int, int]:
    """Orders groups as they begin. Tables take turns: hundreds of partitions of one may wait for a node that is away."""
    return partition_of(group)[1] // BEGIN_MAX, group


def ended() -> UnavailableError:
    """What callers of a group are told that has ended here. Who asks again hears more."""
    return UnavailableError("the partition has moved away, or its table was dropped: ask again")


class GroupHost(SplitHost, Protocol):
    """What runs groups: `marble.node.hosted_groups.HostedGroups`."""

    @property
    def awake(self) -> frozenset[int]:
        """The groups that do not sleep."""
        ...

    @property
    def led(self) -> int:
        """How many groups this node leads, also those that are no partition's."""
        ...

    def taken_bytes(self, group: int) -> int:
        """About what a group has taken in: it counts up in each run."""
        ...

    def lacks_files(self, group: int) -> bool:
        """Whether files of its tables are still to be fetched."""
        ...

    def take_asked(self) -> list[Proposal]:
        """What other nodes want to have in the log of group 0."""
        ...

    def tell(self, proposal: Proposal, nodes: Sequence[int] | None = None) -> None:
        """Let these other nodes, or all, find this in `take_asked`, if they take such. Nobody proposes it."""
        ...

    def open_group(self, group: int, machine: TableMachine, genesis: Members, options: NodeOptions) -> None:
        """Run a group. The directories of snapshots and tables have been synced."""
        ...

    def set_leaving(self, group: int, leaving: bool) -> None:
        """Say whether a group is to take no more of what its leader sends."""
        ...

    def empty_log(self, group: int) -> bool:
        """Have a snapshot take the place of all that the log has of a group. False while that is not written."""
        ...

    def close_group(self, group: int, *, dropped: bool = False) -> bool:
        """End a group; False if it still has something under way. `dropped`: what the disk has of it stays in copies of the node."""
        ...

    def keep_dropped(self, group: int, voters: Sequence[int]) -> None:
        """Have in such copies what the disk has of a group that did not run. `voters`: who took part; none if that is not known."""
        ...

    @property
    def lacks_space(self) -> bool:
        """Whether the disk is short, or the log too long."""
        ...

    def keep_only_changes(self, group: int) -> None:
        """Leave out of copies a group that has ended, and cannot be taken back any more. Idempotent."""
        ...

    def forget_group(self, group: int) -> None:
        """Let the log go of a group that has ended."""
        ...

    def change_members(self, group: int, changes: Sequence[Change]) -> Future[Any]: ...

    def hail(self, group: int, nodes: Sequence[int]) -> None:
        """Let these nodes hear that there is somebody here who thinks that it belongs to the group."""
        ...

    def take_calls(self) -> set[int]:
        """Groups that do not run here, and in which others want this node's vote."""
        ...

    def take_strangers(self, group: int) -> set[int]:
        """Who has made itself heard so, and is no member."""
        ...

    def core(self, group: int) -> Raft:
        """To be looked at."""
        ...

    def use(self, group: int) -> Raft:
        """To be given something."""
        ...

    def request_snapshot(self) -> None:
        """Have one of group 0 taken soon."""
        ...


@dataclass(slots=True)
class _Place:
    """A partition: its tables, and who holds it."""

    tables: tuple[TableInfo, ...]
    founders: tuple[int, ...]
    voters: tuple[int, ...]


@dataclass(slots=True)
class _End:
    """Of a group whose tables are gone: what group 0 had applied when that was seen, and in which tick."""

    index: int
    since: int
    emptied: int | None = None
    """In which tick this node, as its leader, saw that it has no table any more."""
    followed: bool = False
    """Whether somebody has asked for its changes here. He may be slow, so it stays for all of `DROPPED_S`."""
    released: bool = False
    """Whether somebody has asked for its space, which counts more."""


class PartitionGroups:
    """See the head of this module.

    Parameters
    ----------
    host
        Runs the groups.
    catalog
        The tables of group 0.
    make
        Makes the empty machine of a group.
    options, files
        The node's.
    found
        The groups that its log knew when it was opened.
    crowd
        See `CROWD`.
    misses
        Whether a node is known to be away.
    """

    def __init__(
        self,
        host: GroupHost,
        catalog: TableMachine,
        make: Callable[[int], TableMachine],
        options: NodeOptions,
        files: Files,
        found: Mapping[int, object],
        crowd: int = CROWD,
        misses: Callable[[int], bool] = lambda node: False,
        own: TableMachine | None = None,
    ) -> None:
        self._host, self._catalog, self._make, self._own = host, catalog, make, own
        self._crowd, self._misses, self._options, self._files = crowd, misses, options, files
        self._ended_files = EndedFiles(files, round(SPENT_S * 1000 / options.tick_ms))
        self._found = {group for group in found if group >= FIRST_GROUP}
        """Groups that have something on the disk and were not looked at in this run."""
        self._called: dict[int, int] = {}
        """Groups in which this node was asked for its vote, and until which tick it stays there."""
        self._leaving: set[int] = set()
        """Groups that wait for nothing but a snapshot to end here. They are restless, so each tick finds that anew."""
        self._left: set[int] = set()
        """Groups that this node has run, and is no member of any more."""
        self._seen: Catalog | None = None
        self._places: dict[int, _Place] = {}
        self._running: dict[int, TableMachine] = {}
        self._due: list[int] = []
        """Groups that are to be begun, the first of them last."""
        self._beginning: dict[int, int] = {}
        """Groups that have no leader or no table yet, and in which tick they were begun."""
        self._attempts: dict[int, int] = {}
        """How often this node has stood for the lead of each of them."""
        self._blank: dict[int, Future[Any] | None] = {}
        """New groups that lack their table, and what was proposed for that here."""
        self._altering: dict[int, Future[Any]] = {}
        """Changes of a partition's table that this node has proposed."""
        self._changing: dict[int, Future[Any]] = {}
        """Changes of members that this node has proposed; of group 0: the last plan."""
        self._counted: dict[int, int] = {}
        """Groups whose changes count for `MOVES_MAX`, and until which tick."""
        self._led_since: dict[int, int] = {}
        """Groups that this node leads, and in which tick that was first seen."""
        self._restless: set[int] = set()
        """Groups that may not be as they should."""
        self._rested: set[int] = set()
        """Groups that were let sleep early, perhaps between two looks at those that are awake."""
        self._silent: dict[tuple[int, int], int] = {}
        """Group and node of members that are to go, and for how many ticks nothing was heard of them."""
        self._matched: dict[tuple[int, int], int] = {}
        self._matched_before: dict[tuple[int, int], int] = {}
        """Group and node of members that are to lead, and up to which entry they had the log in this tick, and in the last one."""
        self._planned: object = None
        """For which tables and nodes there was nothing to move."""
        self._promises = FloatPromises(host, options.tick_ms)
        self._joint = JointTransactions(host, self._machine_of, self._voters_of, options.tick_ms)
        self._splits = RangeSplits(host, self._running, options.range_bytes_max, options.entry_bytes_max)
        self._loads = PartitionLoads()
        self._watch = PartitionWatch(host.core, options.election_ticks)
        self._sample_ticks = max(1, round(SAMPLE_S * 1000 / options.tick_ms))
        self._ranged: dict[int, TableInfo] = {}
        """The tables whose partitions have ranges of keys."""
        self._ended: dict[int, _End] = {}
        """Groups of tables that are gone."""
        self._spent: deque[tuple[int, TableMachine]] = deque()
        """The machines of groups that have ended here, and until which tick they keep their rows."""
        self._dropped_ticks = round(DROPPED_S * 1000 / options.tick_ms)
        self._ticks = 0
        self._settled = False
        """Whether names in the directories that groups share have been synced in this run."""

    @property
    def moving(self) -> int:
        """How many partitions are on their way, as far as their leaders are here."""
        led = filter(self._host.leads, self._restless & self._running.keys() & self._places.keys())
        return sum(set(self._host.core(group).voters) != set(self._places[group].voters) for group in led)

    def status(self, live: Set[int], names: bool) -> dict[str, Any]:
        """What of partitions is at this node, and how all are while the nodes in `live` are there, for JSON."""
        led = self._host.led - self._host.leads(0) - self._host.leads(LOCAL_GROUP)
        here = {"partitions": len(self._running), "partitions_led": led, "partitions_moving": self.moving}
        tables = [info for info in self._catalog.catalog.by_id.values() if info.partitioning is not None]
        plan = {info.home: info.partitioning for info in tables if info.partitioning is not None}
        return here | health_as_json(self._watch.health(plan, live, self._running), tables, names)

    def look(self) -> bool:
        """Begin groups, and note which are to end, if the catalog has changed. Returns whether some have begun, and so have work."""
        self._splits.go_on()
        running = len(self._running)
        if self._beginning:
            self._begin()
        if self._catalog.catalog is not self._seen:
            self._take_in(self._catalog.catalog)
        return len(self._running) > running

    def _take_in(self, catalog: Catalog) -> None:
        """Find out which groups are to run here now that the catalog has changed, and which have ended."""
        self._seen, own = catalog, self._options.node_id
        self._ranged = {
            info.origin: info for info in catalog.by_id.values() if info.partitioning and info.partitioning.ranges
        }
        self._restless |= self._running.keys()
        together: dict[int, tuple[TableInfo, ...]] = {}
        for info in catalog.by_id.values():
            if info.partitioning is not None:
                together[info.home] = *together.get(info.home, ()), info
        self._places = {
            group_of(home, number): _Place(tables, founders, voters)
            for home, tables in together.items()
            if (plan := tables[0].partitioning) is not None
            for number, (founders, voters) in enumerate(zip(plan.founders, plan.voters, strict=True))
        }
        if self._places and not self._settled:
            for directory in DIRECTORIES:
                self._files.make_directory(directory)
                self._files.sync_directory(directory)
            self._files.sync_directory("")
            self._settled = True
        self._due = [
            group
            for group, place in sorted(self._places.items(), key=lambda each: _turn_of(each[0]), reverse=True)
            if group not in self._running
            # Whoever was a member may still count as one.
            and (own in place.voters or group in self._found or (own in place.founders and group not in self._left))
        ]
        self._begin()
        for group in (self._running.keys() | self._found) - self._places.keys() - self._ended.keys():
            # A table that is not known yet may still come: the log can be ahead of what was applied before a restart.
            if partition_of(group)[0] < catalog.next_id:
                self._ended[group] = _End(self._catalog.applied_index, self._ticks)
                if group not in self._running:
                    self._host.keep_dropped(group, self._last_voters(group))

    def _last_voters(self, group: int) -> Sequence[int]:
        """Who was to hold a partition whose tables are gone, as far as the log still tells."""
        home, number = partition_of(group)
        found = self._catalog.outcomes.last_dropped(home)
        return () if found is None or found.partitioning is None else found.partitioning.voters[number]

    def _machine_of(self, group: int) -> TableMachine | None:
        if group == LOCAL_GROUP:
            return self._own
        return self._running.get(group) if group else self._catalog

    def _voters_of(self, group: int) -> Sequence[int] | None:
        """Who has a group; None if its tables have been dropped."""
        if not group:
            return self._host.core(0).members.all
        if group == LOCAL_GROUP:
            return ()
        place = self._places.get(group)
        is_known = self._seen is not None and partition_of(group)[0] < self._seen.next_id
        return place.voters if place is not None else () if not is_known else None

    def tick(self) -> None:
        """A tick has passed."""
        self._ticks += 1
        if self._ticks % CAMPAIGN_TICKS == 0:
            for group in sorted(self._blank.keys() | self._beginning.keys()):
                self._campaign(group)
        for group in sorted(self._blank.keys() - self._beginning.keys()):
            self._found_table(group)
        self._begin()
        if self._ended:
            self._remove_ended()
        while self._spent and self._spent[0][0] <= self._ticks:
            self._spent.popleft()[1].let_go()
        self._ended_files.tick()
        for group in (0, LOCAL_GROUP) if self._ticks % CARE_TICKS == 0 else ():
            if self._host.leads(group):
                self._joint.look(group, self._ticks)
        if not self._places and not self._running:
            self._joint.go_on()
            return
        for proposal in self._host.take_asked():
            if proposal.kind in ASKED and self._host.leads(0):
                self._host.offer_to(0, proposal)
            elif proposal.kind == EntryKind.COMMAND and proposal.payload is not None:
                self._watch.hear(payload.decode_command(proposal.payload))
            elif proposal.kind == EntryKind.JOINT and proposal.payload is not None:
                self._joint.hear(payload.decode_step(proposal.payload))
        self._joint.go_on()
        self._splits.tick(self._ranged)
        if self._ticks % self._sample_ticks == 0:
            self._tell_loads()
        self._answer_calls()
        self._rest_early()
        # The catalog puts a split's target where its source is, whoever is away. Afterwards nothing shows that he never had it.
        if self._ticks % CARE_TICKS == 0 or self._splits.has_begun:
            self._plan()
        if self._ticks % CARE_TICKS == 0:
            # Of those that sleep few have news; after a change of the catalog all are looked at.
            awake = self._host.awake & self._running.keys()
            rested = self._rested & self._running.keys()
            self._restless |= awake | rested
            self._rested = {group for group in rested if self._has_to_apply(group)}
            begun = awake & self._places.keys() - self._blank.keys()  # What was never there cannot be missed.
            self._watch.look(self._ticks, {group: self._places[group].voters for group in begun})
            if news := self._watch.news():
                self._host.tell(Proposal(EntryKind.COMMAND, 0, payload.encode_command(news)))
            if self._ticks % (10 * CARE_TICKS) == 0:
                self._restless |= self._running.keys()
        if self._restless or self._changing:
            self._changing = {group: future for group, future in self._changing.items() if not future.done()}
        were_leaving, self._leaving = self._leaving, set()
        self._matched_before, self._matched = self._matched, {}
        for group in sorted(self._restless & self._running.keys() - self._ended.keys()):
            followed = self._follow(group)
            if self._care(group, self._places[group].voters) and followed:
                self._restless.discard(group)
        for group in sorted((were_leaving ^ self._leaving) & self._running.keys()):
            self._host.set_leaving(group, group in self._leaving)

    def _rest_early(self) -> None:
        """In a crowd, let the groups sleep that are where they belong and have had nothing to do since their last heartbeat."""
        awake = self._host.awake
        if len(awake) <= self._crowd:
            return
        for group in (awake & self._running.keys() & self._places.keys()) - self._restless:
            raft = self._host.core(group)
            if raft.role is Role.LEADER and raft.id == self._places[group].voters[0]:
                raft.rest(self._options.heartbeat_ticks)
                self._rested.add(group)

    def _has_to_apply(self, group: int) -> bool:
        raft = self._host.core(group)
        return raft.applied_index < raft.commit_index

    def _begin(self) -> None:
        """Begin groups that are due, as far as those before have come about."""
        for group, since in list(self._beginning.items()):
            if group in self._blank:
                self._found_table(group)
            if group in self._running and (group in self._blank or self._host.core(group).leader == NO_NODE):
                if self._ticks - since <= STAY_TICKS:
                    continue
                # The others are away, and those behind it may have theirs.
            elif group in self._running:
                self._host.use(group).rest()
            del self._beginning[group], self._attempts[group]
        while self._due and len(self._beginning) < BEGIN_MAX:
            group = self._due.pop()
            if group not in self._running:
                self._open(group, self._places[group])

    def _tell_loads(self) -> None:
        """Let the catalog know how much is written into what this node leads, if that has changed."""
        known = {}
        for group, place in self._places.items():
            plan = place.tables[0].partitioning
            loads = None if plan is None else plan.loads
            known[group] = loads[partition_of(group)[1]] if loads else 0
        led = {
            group: self._host.taken_bytes(group)
            for group in self._running
            if group in known and self._host.leads(group)
        }
        told = self._loads.sample(led, known)
        if told:
            loads_by_place = {partition_of(group): load for group, load in told.items()}
            self._host.ask(Proposal(EntryKind.PARTITION_LOADS, 0, payload.encode_loads(loads_by_place)))

    def _answer_calls(self) -> None:
        self._called = {group: end for group, end in self._called.items() if end > self._ticks}
        for group in sorted(self._host.take_calls() & self._places.keys() - self._running.keys()):
            self._called[group] = self._ticks + STAY_TICKS
            self._open(group, self._places[group])

    def _open(self, group: int, place: _Place) -> None:
        options, own = self._options, self._options.node_id
        silent_ticks = 0 if group in self._left else self._ticks  # It has not run in this process.
        machine = self._make(group)
        machine.outcomes.durable = True
        home, number = partition_of(group)
        machine.begins_closed = home in self._ranged and number > 0
        self._host.open_group(
            group,
            machine,
            # Who comes later waits until the others take it in.
            Members(tuple(sorted(place.founders)) if own in place.founders else ()),
            replace(
                options,
                # Those who come first are to lead.
                priority=len(place.voters) - place.voters.index(own) if own in place.voters else 0,
                quiesce_ticks=QUIESCE_TICKS,
                decide_timeout_s=options.decide_timeout_s or DECIDE_TIMEOUT_S,
                memory_bytes_max=options.memory_bytes_max // SHARE,
                snapshot_log_bytes=options.snapshot_log_bytes // SHARE,
                changes_bytes_max=None if options.changes_bytes_max is None else options.changes_bytes_max // SHARE,
            ),
        )
        self._left.discard(group)
        self._running[group] = machine
        if place.voters != (own,) or group not in self._found:  # Else it is there at once.
            self._beginning[group], self._attempts[group] = self._ticks, 0
        self._found.discard(group)
        if machine.is_blank and own in place.founders:
            self._blank[group] = None
        self._host.use(group).heard_nobody(silent_ticks)
        self._campaign(group)

    def _found_table(self, group: int) -> None:
        """Bring a new group to have its table."""
        place, offered = self._places.get(group), self._blank[group]
        if place is None or not self._running[group].is_blank:
            del self._blank[group]
            self._restless.add(group)  # Its table may have been altered meanwhile.
            return
        raft = self._host.core(group)
        # What is not applied yet may make that table.
        if raft.role is Role.LEADER and raft.applied_index == raft.last_index and (offered is None or offered.done()):
            lacks = self._lacking(group)
            self._blank[group] = None if lacks is None else self._host.offer_to(group, lacks)

    def _lacking(self, group: int) -> Proposal | None:
        """What has to be done next in a group, so that its tables are as group 0 says."""
        known = self._seen
        there = self._running[group].catalog
        return None if known is None else next_step(self._places[group].tables, known.next_id, there)

    def _campaign(self, group: int) -> None:
        """Have a group that begins elect a leader, or make itself heard."""
        place, since = self._places.get(group), self._beginning.get(group)
        if place is None or since is None or group not in self._running:
            return
        raft = self._host.core(group)
        order = place.founders if group in self._blank else place.voters
        if raft.leader != NO_NODE or raft.id not in order:
            return
        attempt = self._attempts.get(group, 0)
        if order[0] != raft.id and group in self._blank:
            # The planned leader may learn of a new table a heartbeat later than this node, even if both follow in group 0.
            since += self._options.heartbeat_ticks
        if self._ticks - since >= attempt_ticks(attempt, order.index(raft.id), len(order)):
            self._attempts[group] = attempt + 1
            self._host.use(group).campaign()

    def _follow(self, group: int) -> bool:
        """As the leader of a partition: do with its tables what group 0 did, one change after the other. Returns whether it lacks none."""
        if self._host.core(group).role is not Role.LEADER:
            return True
        lacks = None if self._running[group].is_blank else self._lacking(group)
        # In any case: a table is not altered while something of it is held.
        holds = self._joint.look(group, self._ticks)
        if lacks is None:
            self._altering.pop(group, None)
            waits = self._promises.look(group, self._running[group].catalog.by_id.values(), self._ticks)
            return not (holds or waits)
        offered = self._altering.get(group)
        if offered is None or offered.done():
            self._altering[group] = self._host.offer_to(group, lacks)
        return False

    def _plan(self) -> None:
        """As the leader of group 0: say where partitions are to be, now that these nodes take part."""
        raft = self._host.core(0)
        if raft.role is not Role.LEADER or 0 in self._changing or raft.members.joint:
            return
        away = set(filter(self._misses, raft.members.voters))
        awaited = self._awaited({*raft.members.voters}, away) if away else set()
        state = self._seen, raft.members.voters, away, awaited
        if state == self._planned:
            return
        plans = {partition_of(group)[0]: place.tables[0].partitioning for group, place in self._places.items()}
        tables = {home: plan for home, plan in plans.items() if plan is not None}
        planned = moves(tables, raft.members.voters, away, awaited)
        if planned:
            proposal = Proposal(EntryKind.MOVE_PARTITIONS, 0, payload.encode_moves(planned))
            self._changing[0] = self._host.offer_to(0, proposal)
        else:
            self._planned = state

    def _awaited(self, hosts: set[int], away: set[int]) -> set[tuple[tuple[int, int], int]]:
        """The partitions that are to leave a node that is no host, each with who is away and would take its place. Other moves can wait."""
        return {
            (partition_of(group), node)
            for group, voters in self._watch.voters(hosts - away).items()
            if group in self._places and not hosts.issuperset(voters)
            for node in away.intersection(self._places[group].voters).difference(voters)
        }

    def _care(self, group: int, voters: tuple[int, ...]) -> bool:
        """Bring a group one step nearer to have these members, and the first of them as its leader. Returns whether it is so."""
        raft = self._host.core(group)
        # Who is out of the cluster may not have heard of the last moves.
        here = raft.id in self._host.core(0).members.all
        if raft.role is not Role.LEADER:
            self._led_since.pop(group, None)
            if raft.id not in voters or not here:
                return self._leave(group, raft, voters)
            if raft.id == voters[0] and raft.quiesced and raft.leader != NO_NODE:
                self._host.hail(group, [raft.leader])  # It hands over when it is awake.
            return True
        members = raft.members
        since = self._led_since.setdefault(group, self._ticks)
        if group in self._changing or members.joint or raft.transferee != NO_NODE:
            return False
        if not here:
            # It hears no more of what is to be. The others do, and will remove it here, too.
            self._hand_over(group, *(node for node in raft.voters if node != raft.id))
            return False
        strangers = self._host.take_strangers(group) - set(members.all)
        if strangers:
            self._change(group, [Change(ChangeKind.ADD_LEARNER, min(strangers))])
            return False
        giver = self._giver(group)
        heir, ticks = (voters[0], KEEP_TICKS) if giver is None else (giver, KEEP_IN_SPLIT_TICKS)
        if set(members.all) == set(voters) == set(members.voters):
            if giver is None and (voters[0] == raft.id or raft.quiesced):
                return True
            self._pass_lead(group, heir, since + ticks)
            return False
        if raft.quiesced:
            self._host.use(group).wake()  # Nobody who sleeps is known to be there.
            return False
        changes = self._next_changes(group, raft, voters)
        if changes:
            self._change(group, changes)
        elif all(map(self._misses, set(voters) - set(members.voters))):  # Who is away may stay so for days.
            if raft.id not in voters:
                self._hand_over(group, *voters)
            elif heir in voters:
                self._pass_lead(group, heir, since + ticks)
        return False

    def _pass_lead(self, group: int, heir: int, from_tick: int) -> None:
        raft = self._host.core(group)
        # Calls would wait there until the backlog is applied.
        is_ready = heir != raft.id and heir in raft.progress and not raft.progress[heir].backlog
        if is_ready and self._ticks >= from_tick:
            self._hand_over(group, heir)

    def _hand_over(self, group: int, *to: int) -> None:
        """Let one of these nodes lead, if it could in a moment: whoever was away has lost what it led. To be asked with each tick."""
        raft = self._host.core(group)
        if self._host.lacks_space and raft.commit_index < raft.last_index:
            return  # A majority may be unable to write its votes.
        there = [node for node in to if node in raft.voters and raft.progress[node].recent_active]
        for node in sorted(there, key=lambda node: raft.progress[node].backlog):
            progress = raft.progress[node]
            match_index = self._matched[group, node] = progress.match_index
            # While writes go on, a slower node never has all. They wait for it from here on, so it must be seen to get on.
            gets_on = match_index > self._matched_before.get((group, node), match_index)
            if match_index == raft.last_index or (gets_on and _lacks_little(raft, progress)):
                self._host.use(group).transfer_leadership(node)
                return

    def _giver(self, group: int) -> int | None:
        """Who leads the partition that gives a part of its keys to this one, and is to lead both meanwhile. None: none here does."""
        origin, number = partition_of(group)
        info = self._ranged.get(origin)
        ranges = None if info is None or info.partitioning is None else info.partitioning.ranges
        if ranges is None or ranges.split is None or ranges.split.target != number:
            return None
        source = group_of(origin, ranges.split.source)
        return self._host.core(source).leader if source in self._running else None

    def _leave(self, group: int, raft: Raft, voters: tuple[int, ...]) -> bool:
        """End a group that is to be elsewhere, if it can do without this node. Returns whether it has ended."""
        if raft.id in raft.voters:
            if raft.leader == NO_NODE and self._ticks % CARE_TICKS == 0:
                self._host.hail(group, voters)
            return False
        if group in self._called:
            return False
        # Nobody could let go of the log for a group that does not run: whatever the others write would stay.
        if not self._host.empty_log(group) or not self._host.close_group(group):
            self._leaving.add(group)
            return False
        self._retire(group)
        self._left.add(group)
        self._ended_files.remove([group], "tables")  # If it comes back, it gets them as it does any lost file.
        return True

    def _retire(self, group: int) -> None:
        """`group` runs here no more."""
        self._spent.append((self._ticks + self._ended_files.wait_ticks, self._running.pop(group)))
        self._blank.pop(group, None)
        self._altering.pop(group, None)

    def _change(self, group: int, changes: Sequence[Change]) -> None:
        raft = self._host.core(group)
        if any(index > raft.applied_index for index in raft.log.changes[-1:]):
            return  # The last one waits for a node, one whose disk is full, say. Other groups need not.
        self._counted = {
            each: end for each, end in self._counted.items() if each in self._changing and end > self._ticks
        }
        if len(self._counted) < MOVES_MAX:
            self._counted[group] = self._ticks + self._options.election_ticks
            self._changing[group] = self._host.change_members(group, changes)

    def _next_changes(self, group: int, raft: Raft, voters: tuple[int, ...]) -> list[Change]:
        """What its leader does next so that `voters` become the members; nothing, if somebody has to catch up, or to stop, first."""
        members = raft.members
        heard = {node for node, each in raft.progress.items() if each.recent_active and not self._misses(node)}
        # The leader is the last to go, when others can do without it.
        gone = [node for node in members.voters if node not in voters and node != raft.id]
        gone.sort(key=lambda node: (not self._misses(node), node in heard))
        if self._host.lacks_files(group):
            gone = []
        new = min((node for node in voters if node not in members.voters), key=self._misses, default=None)
        if new is not None and new not in members.learners:
            return [Change(ChangeKind.ADD_LEARNER, new)]
        if new is not None:
            progress = raft.progress.get(new)
            # Who comes back without its files does not acknowledge that it is taken in. With a vote it would hold up all writes.
            # That entry may have been purged.
            needed = max(raft.last_index - LAG_MAX, raft.log.first_index - 1, *raft.log.changes)
            if progress is None or not progress.recent_active or progress.match_index < needed:
                return []
            return [Change(ChangeKind.ADD_VOTER, new), *(Change(ChangeKind.ADD_LEARNER, node) for node in gone[:1])]
        if gone:
            goes_on = is_majority({*members.voters} - {gone[0]}, {raft.id, *heard})
            return [Change(ChangeKind.ADD_LEARNER, gone[0])] if goes_on else []
        return [Change(ChangeKind.REMOVE, node) for node in members.learners if self._has_stopped(group, raft, node)][
            :1
        ]

    def _has_stopped(self, group: int, raft: Raft, node: int) -> bool:
        """Whether nothing has been heard of a member for a while. To be asked with each tick."""
        progress = raft.progress.get(node)
        silent = 0 if progress is not None and progress.recent_active else self._silent.get((group, node), 0) + 1
        if silent > SILENT_TICKS:
            self._silent.pop((group, node), None)
            return True
        self._silent[group, node] = silent
        return False

    def _remove_ended(self) -> None:
        """Remove what is left of groups whose tables are gone, for good, when it has been there for a while."""
        for group, end in list(self._ended.items()):
            if group in self._running and self._finish(group, end) and self._host.close_group(group, dropped=True):
                end.followed = self._running[group].outcomes.followed
                self._retire(group)
        self._forget_ended()

    def _forget_ended(self) -> None:
        newest = self._host.core(0).snapshot
        gone = []
        for group, end in list(self._ended.items()):
            if group in self._running:
                continue
            is_over = self._ticks - end.since >= self._dropped_ticks or self._host.lacks_space
            if newest is None or newest.index < end.index:
                if is_over and self._ticks % CARE_TICKS == 0:
                    self._host.request_snapshot()
                continue
            if end.followed and not (is_over or end.released):
                self._host.keep_only_changes(group)
                continue
            self._host.forget_group(group)
            gone.append(group)
            self._found.discard(group)
            del self._ended[group]
        if gone:
            self._ended_files.remove(gone, *DIRECTORIES)

    def release_dropped(self) -> None:
        """Keep nothing for those who follow tables that are gone by now."""
        for end in self._ended.values():
            end.released = True
        self._forget_ended()  # Now: who asks goes on to purge the log.

    def _finish(self, group: int, end: _End) -> bool:
        """Have a group drop its tables, as group 0 has done. Returns whether it may end here."""
        machine, raft = self._running[group], self._host.core(group)
        unused = machine.is_blank and raft.last_index <= 1
        is_late = self._ticks - end.since > STAY_TICKS + 2 * self._options.election_ticks
        if unused or is_late or raft.id not in raft.voters:
            return True
        left = next(iter(machine.catalog.by_id.values()), None)
        if raft.role is not Role.LEADER or machine.is_blank:
            return left is None and not machine.is_blank
        if left is None:
            # The others hear of the commit with a heartbeat.
            end.emptied = end.emptied or self._ticks
            return len(raft.voters) == 1 or self._ticks - end.emptied > 2 * self._options.heartbeat_ticks
        offered = self._altering.get(group)
        if left.held:
            self._joint.look(group, self._ticks)
        elif offered is None or offered.done():
            self._altering[group] = self._host.offer_to(group, removal(left))
        return False


def attempt_ticks(attempt: int, place: int, nodes: int) -> int:
    """How many ticks after a group has begun the one at `place` of its `nodes` stands for its lead, for the so many-th time.

    In each round one comes after the other, and has twice as long as in the one before: where messages take long, each would else undo
    the attempt of the last.
    """
    return CAMPAIGN_TICKS * (nodes * ((1 << attempt) - 1) + place * (1 << attempt))


def _lacks_little(raft: Raft, progress: Progress) -> bool:
    if progress.catches_up(raft.commit_index):
        return False
    first, end = progress.match_index + 1, raft.last_index + 1
    return first >= max(raft.log.first_index, end - LAG_MAX) and raft.log.bytes(first, end) <= LAG_BYTES_MAX

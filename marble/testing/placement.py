"""Histories of a cluster whose tables have partitions: nodes come and go, crash and are cut off, while clients write and alter tables.

What runs is what runs in production, from the log to the placement of partitions (`marble.node.hosted_groups`,
`marble.node.partition_groups`); time, disks and the network are simulated, and a node does all that it has to do at once.

Invariants, looked at while it goes on and at the end:
- every key is in exactly one partition, the one that its value says;
- nothing that was acknowledged is lost, and nothing is there that nobody wrote, whatever moved meanwhile;
- what was written to a key and read of it is linearizable (`marble.testing.history`), whichever partitions had it;
- a row has the values with which it was written, in whichever columns of the table its writer knew, and defaults in columns that these were
  not among;
- what a transaction wrote into tables that lie together is seen in all of them, or in none;
- a partition never has fewer voters than it should, or than it has had;
- in the end each partition is on the nodes that the catalog says, on no others, the first of them leads, and it has all tables that
  lie there, with their columns, and no others;
- who asked last to lead a partition, and still can, does so in the end, all nodes know the same of that, and nothing is left to move;
- who follows a table with ranges of keys gets what `marble.testing.range_reader` says.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from dataclasses import replace
from typing import Any, Final

import pyarrow as pa

from marble._core.raft import Proposal
from marble._core.rows import KeyCodec
from marble.errors import MarbleError, MovedError
from marble.lsm import payload
from marble.lsm.machine import TableMachine
from marble.lsm.view import TableView
from marble.model.alteration import Alteration, carried
from marble.model.partition_tables import as_there, id_there
from marble.model.partitioning import Partitioning
from marble.model.placement import moves, place
from marble.model.schema import TableInfo
from marble.node.node import GROUP
from marble.replica.futures import Committed, promise
from marble.testing.history import History, check
from marble.testing.joint_alterations import JointAlterations
from marble.testing.ledger import Violation
from marble.testing.linearize import Answer
from marble.testing.loop import SECOND, Loop, collector_paused
from marble.testing.placed_node import PlacedNode, PlacedProcess
from marble.testing.range_reader import RangeReaders, Replica
from marble.testing.report import Report
from marble.transport.wire.codec import Envelope
from marble.types import Change, ChangeKind, EntryKind, Members, Role, Transition

PLACEMENT: Final = "placement"
"""The name of the plan."""

NODES_MAX: Final = 10
FOLLOW_US: Final = 300_000
"""How often those who follow tables look."""

KEYS: Final = 60
BEGIN_US: Final = 10 * SECOND
"""How long a new table may take until the cluster knows of it."""

HEAL_US: Final = 120 * SECOND
"""How long the healed cluster may take until everything is where it belongs."""

SCHEMA: Final = pa.schema([pa.field("k", pa.int64(), nullable=False), pa.field("v", pa.int64())])
MORE: Final = ("a", "b", "c")
"""Columns that come and go, so that new ones have the names of old ones. Their integers may become floats."""

LARGE_EACH: Final = 80
"""Of so many values one is so large in these columns that no float has it."""

Row = dict[str, int]
_KEY: Final = KeyCodec(pa.schema([SCHEMA.field("k")]))


class PlacementSimulation:
    """One history. All chance is in `seed`."""

    name = "simulated"
    """Of the cluster."""

    plan = PLACEMENT

    def __init__(self, seed: int) -> None:
        self.seed = seed
        self.loop = Loop(seed)
        self.injected: Counter[str] = Counter()
        founders = range(1, self.loop.between(1, 5) + 1)
        self.nodes = {number: PlacedNode(self, number, founders) for number in founders}
        self.faulty = True
        self.cut: set[int] = set()
        self.acknowledged: dict[tuple[str, int], int] = {}
        """The last value of each key of a table that was acknowledged."""
        self.tried: defaultdict[tuple[str, int], set[int]] = defaultdict(set)
        self.history = History()
        """Of keys, each with the id that its table was created with."""
        self.readers = RangeReaders(self._replicas, self._tables_now, seed)
        self._forms: dict[int, TableInfo] = {}
        """In which columns a value was written."""
        self._together: dict[int, tuple[TableInfo, int]] = {}
        """Of a value that a transaction wrote into two tables: the other one, and what was written there."""
        self._wrong: list[str] = []
        """What reads have found that cannot be."""
        self.lost = self.answers = self._value = 0
        self._tables = 0
        self._created_at = -BEGIN_US
        self._dropped: set[str] = set()
        self._joint = JointAlterations(self.loop, self.leader, self.injected)
        self.loop.after(FOLLOW_US, self._follow)
        for node in self.nodes.values():
            self.loop.after(self.loop.between(0, 50_000), node.start)
        for _ in range(4):
            self._again(100_000, self._write)
        self._again(200_000, self._read)
        for pause_s, action in (
            (4, self._crash), (6, self._isolate), (9, self._join), (7, self._remove), (3, self._create), (40, self._drop), (20, self._lose),
            (4, self._alter), (2, self._alter_jointly), (5, self._prefer), (6, self._load), (6, self._stop),
        ):  # fmt: skip
            self._again(pause_s * SECOND, action)

    def _again(self, pause_us: int, action: Any, first: bool = True) -> None:
        """Let `action` happen about as often, until the faults end."""
        if not self.faulty:
            return
        if not first:
            action()
        self.loop.after(int(self.loop.random.expovariate(1 / pause_us)) + 1, self._again, pause_us, action, False)

    def send(self, sender: int, to: int, envelopes: list[Envelope]) -> bool:
        """The network."""
        if to not in self.nodes or (self.faulty and ({sender, to} & self.cut or self.loop.chance(0.01))):
            return to in self.nodes
        self.loop.after(self.loop.between(100, 3000), self._deliver, to, envelopes)
        return True

    def reaches(self, sender: int, to: int) -> bool:
        """Whether `sender` has a connection to the other one, as far as it can know."""
        return to in self.nodes and self.nodes[to].process is not None and not {sender, to} & self.cut

    def _deliver(self, to: int, envelopes: list[Envelope]) -> None:
        node = self.nodes[to]
        process = node.process
        if process is None:
            return

        node.act(lambda: process.receive(envelopes))

    # -- what clients do -----------------------------------------------------------------------------------------------

    def leader(self, group: int) -> PlacedProcess | None:
        """Who takes writes of `group`, as far as it knows itself."""
        found = [
            process
            for node in self.nodes.values()
            if (process := node.process) is not None
            and group in process.hosted.requests
            and process.hosted.core(group).role is Role.LEADER
        ]
        return max(found, key=lambda process: process.hosted.core(group).term, default=None)

    def catalog(self) -> PlacedProcess | None:
        """Who knows most of the tables there are."""
        running = [node.process for node in self.nodes.values() if node.process is not None]
        return max(running, key=lambda process: process.catalog.applied_index, default=None)

    def _write(self) -> None:
        found = self._some_key()
        if found is None:
            return
        table, key, group = found
        process = self.leader(group)
        beside = [each for each in self._tables_now() if each.home == table.home and each.origin != table.origin]
        tables = [table, self.loop.random.choice(beside)] if beside and self.loop.chance(0.5) else [table]
        if self.loop.now < self._joint.promised_at + SECOND and self.loop.chance(0.3):
            self._value += -self._value % LARGE_EACH  # The next one is large, which somebody has promised not to take.
        done: Future[Committed] = promise()
        operations = [] if process is None else [self._written(process, group, each, key, done) for each in tables]
        writes = [each for each in operations if each is not None]
        if process is None or len(writes) < len(tables):
            return  # One of them is not there yet: what was noted is never answered.
        write = Proposal(EntryKind.WRITE, writes[0].table, writes[0].payload)
        if len(writes) > 1:
            self.injected["transactions over two tables"] += 1
            self._together[self._value] = table, self._value - 1
            self._together[self._value - 1] = tables[1], self._value
            write = Proposal(EntryKind.TRANSACTION, 0, payload.encode_transaction(writes))
        process.node.act(lambda: process.write(group, write, done))

    def _written(
        self, process: PlacedProcess, group: int, table: TableInfo, key: int, done: Future[Committed]
    ) -> payload.Operation | None:
        """A new value for a key, of which `done` tells; None: the table is not there."""
        present = process.table_of(group, table)
        known = self.loop.random.choice([*table.definitions])
        there = None if present is None else as_there(replace(known, partitioning=table.partitioning), present)
        if there is None:
            return None
        self._value += 1
        value, place_ = self._value, (table.name, key)
        self.tried[place_].add(value)
        self.readers.values.send(value, table.origin)
        self._forms[value] = known
        number = self.history.write(f"writer {value}", (table.origin, key), value, self.loop.now)
        done.add_done_callback(lambda future: self._heard(place_, value, number, future))
        return payload.Operation(EntryKind.WRITE, there.id, payload.encode_rows(written(known, key, value)))

    def _some_key(self) -> tuple[TableInfo, int, int] | None:
        """A key of some table, and the group that has it, as far as the client has heard."""
        running = [node.process for node in self.nodes.values() if node.process is not None]
        # Clients hear of tables from any node.
        source = self.catalog() if self.loop.chance(0.7) or not running else self.loop.random.choice(running)
        tables = [] if source is None else source.catalog.tables()
        if not tables:
            return None
        table, key = self.loop.random.choice(tables), self.loop.between(0, KEYS - 1)
        return table, key, table.group(partition(table, key))

    def _read(self) -> None:
        """Whoever leads a partition gives the last value that was acknowledged, or a later one, or says that the key has moved."""
        self._check_reads()
        found = self._some_key()
        process = None if found is None else self.leader(found[2])
        if found is None or process is None:
            return
        table, key, group = found
        last = self.acknowledged.get((table.name, key), 0)
        number = self.history.read("reader", (table.origin, key), self.loop.now)

        def answer(machine: TableMachine) -> None:
            if not machine.is_blank and not machine.damaged():  # Who has come back may lead before it has its files.
                self._check_read(machine, table, key, last, number)

        self.confirm(process, group, answer)

    def confirm(self, process: PlacedProcess, group: int, look: Callable[[TableMachine], None]) -> None:
        """Have `look` see what `process` has of `group`, once it is confirmed that it leads it."""
        confirmed = Future[int]()

        def answer(read: Future[int]) -> None:
            machine = process.hosted.machines.get(group)
            if read.exception() is None and isinstance(machine, TableMachine):
                look(machine)

        confirmed.add_done_callback(answer)

        def ask() -> None:
            process.groups.use(group)
            process.hosted.requests[group].pending.add_read(confirmed, process.node.monotonic(), False)
            process.turn()

        process.node.act(ask)

    def _check_reads(self) -> None:
        if self._wrong:
            raise Violation(self._wrong[0])

    def _check_read(self, machine: TableMachine, table: TableInfo, key: int, last: int, number: int) -> None:
        self.injected["reads"] += 1
        id_ = id_there(table.origin, table.home)
        if not machine.catalog.has(id_):
            if last and table.name not in self._dropped:
                self._wrong.append(f"{table.name} is not in a partition that has acknowledged {last} for key {key}")
            return
        other = None
        try:
            value = _value_at(machine.read(id_), key)
            if value in self._together:
                other, least = self._together[value]
        except MovedError:
            self.injected["reads of keys that had moved"] += 1
            return
        if other is not None and machine.catalog.has(there := id_there(other.origin, other.home)):
            beside = _value_at(machine.read(there), key)
            if beside < least:
                self._wrong.append(
                    f"{table.name} has {value} for key {key}, and {other.name}, written with it, has {beside}"
                )
        self.history.answer(number, value, self.loop.now)
        if value < last:
            # Who hears of an outcome cannot end the history by himself.
            self._wrong.append(f"{table.name} gives {value} for key {key}, after {last} was acknowledged")

    def _heard(self, place_: tuple[str, int], value: int, number: int, future: Future[Committed]) -> None:
        if future.exception() is None:
            self.answers += 1
            self.history.answer(number, at=self.loop.now)
            self.readers.values.acknowledge(value)
            self.acknowledged[place_] = max(value, self.acknowledged.get(place_, 0))
        else:
            self.lost += 1

    def _follow(self) -> None:
        """Let all who follow tables take some of what there is."""
        if self.faulty:
            self.loop.after(FOLLOW_US, self._follow)
            self.readers.look()

    def _replicas(self, group: int) -> list[Replica]:
        return [
            Replica(process.log, machine, node.files)
            for node in self.nodes.values()
            if (process := node.process) is not None
            and isinstance(machine := process.hosted.machines.get(group), TableMachine)
        ]

    def _tables_now(self) -> Sequence[TableInfo]:
        source = self.catalog()
        return () if source is None else source.catalog.tables()

    # -- what the operator and chance do ---------------------------------------------------------------------------------

    def _order(self, action: Any) -> None:
        """Let the leader of group 0 do something, if there is one."""
        process = self.leader(GROUP)
        if process is not None:

            def act() -> None:
                action(process)
                process.turn()

            process.node.act(act)

    def _create(self) -> None:
        # A new partition does not begin on nodes that are gone.
        if self._tables >= 3 or self.leader(GROUP) is None or any(self.nodes[node].gone for node in self._hosts()):
            return
        self._tables += 1
        self._created_at = self.loop.now
        name, partitions, replicas = f"t{self._tables}", self.loop.between(1, 5), self.loop.between(1, 3)
        ranged, together = self.loop.chance(0.5), self.loop.chance(0.7)

        def create(process: PlacedProcess) -> None:
            definition = payload.encode_create_table(name, SCHEMA, ["k"])
            others = [
                table for table in process.catalog.tables() if table.partitioning and table.partitioning.ranges is None
            ]
            if others and together:
                self.injected["tables beside others"] += 1
                body = payload.encode_create_together(definition, ["k"], self.loop.random.choice(others).home)
                process.hosted.offer_to(GROUP, Proposal(EntryKind.CREATE_TOGETHER, 0, body))
                return
            hosts = process.hosted.core(GROUP).members.voters
            voters = place(name, partitions, replicas, hosts, away=set(filter(process.misses, hosts)))
            body = payload.encode_partitioned(definition, Partitioning(("k",), voters, voters, replicas))
            kind = EntryKind.CREATE_RANGED if ranged else EntryKind.CREATE_PARTITIONED
            process.hosted.offer_to(GROUP, Proposal(kind, 0, body))

        self._order(create)

    def _alter(self) -> None:
        def alter(process: PlacedProcess) -> None:
            tables = process.catalog.tables()
            if not tables:
                return
            table, random = self.loop.random.choice(tables), self.loop.random
            there = [name for name in MORE if name in table.schema.names]
            if there and self.loop.chance(0.5):
                change = Alteration(drop=(random.choice(there),))
            elif len(there) < len(MORE):
                name = random.choice([name for name in MORE if name not in there])
                change = Alteration(pa.record_batch({name: pa.array([-self.loop.between(1, 99)], pa.int64())}))
            else:
                change = Alteration(rename=(("v", "w"),) if "v" in table.schema.names else (("w", "v"),))
            self.injected["altered tables"] += 1
            body = payload.encode_alter_partitioned(change)
            process.hosted.offer_to(GROUP, Proposal(EntryKind.ALTER_PARTITIONED, table.id, body))

        self._order(alter)

    def _alter_jointly(self) -> None:
        for node in self.nodes.values():
            for refusal in () if node.process is None else node.process.refused_steps():
                if "cannot become" in refusal:  # Another leader may have made the same step.
                    raise Violation(f"a partition cannot follow its table: {refusal}")
        source = self.catalog()
        tables = [] if source is None else source.catalog.tables()
        places = [
            (table, field.name)
            for table in tables
            for field in table.schema
            if field.name in MORE and field.type == pa.int64()
        ]
        if places:
            self._joint.begin(*self.loop.random.choice(places))

    def _prefer(self) -> None:
        """Up to three workers come up at once, and each wants its node to lead some partitions of a table, or none any more."""

        def prefer(process: PlacedProcess) -> None:
            tables = process.catalog.tables()
            if not tables:
                return
            table, random = self.loop.random.choice(tables), self.loop.random
            assert table.partitioning is not None
            for node in random.choices([*self.nodes], k=self.loop.between(1, 3)):
                self.injected["wishes to lead"] += 1
                numbers = random.sample(range(table.partitioning.count), self.loop.between(0, table.partitioning.count))
                body = payload.encode_preference(table.home, node, numbers)
                process.hosted.offer_to(GROUP, Proposal(EntryKind.PREFER_PARTITIONS, 0, body))

        self._order(prefer)

    def _load(self) -> None:
        """What nodes have measured: more or less is written into some partitions than before."""

        def load(process: PlacedProcess) -> None:
            tables = process.catalog.tables()
            if not tables:
                return
            table, random = self.loop.random.choice(tables), self.loop.random
            assert table.partitioning is not None
            self.injected["other loads"] += 1
            loads = {(table.home, number): random.choice((0, 2, 6)) for number in range(table.partitioning.count)}
            process.hosted.offer_to(GROUP, Proposal(EntryKind.PARTITION_LOADS, 0, payload.encode_loads(loads)))

        self._order(load)

    def _drop(self) -> None:
        name = f"t{self.loop.between(1, 3)}"
        self.injected["dropped tables"] += 1
        self._dropped.add(name)
        drop = Proposal(EntryKind.DROP_TABLE, 0, payload.encode_drop_table(name))
        self._order(lambda process: process.hosted.offer_to(GROUP, drop))

    def _crash(self) -> None:
        node = self.loop.random.choice([*self.nodes.values()])
        if node.process is not None:
            self.injected["power losses"] += 1
            if self.loop.chance(0.4):
                node.crash()
            else:
                node.files.lose_power_at = node.files.operations + self.loop.between(1, 8)

    def _stop(self) -> None:
        """As for an upgrade: one node, or all of them."""
        self.injected["planned stops"] += 1
        for node in (
            [*self.nodes.values()] if self.loop.chance(0.1) else [self.loop.random.choice([*self.nodes.values()])]
        ):
            node.stop()

    def _isolate(self) -> None:
        self.injected["cuts"] += 1
        number = self.loop.random.choice([*self.nodes])
        self.cut.add(number)
        self.loop.after(self.loop.between(0, 5 * SECOND), self.cut.discard, number)

    def _join(self) -> None:
        number = max(self.nodes) + 1
        if number > NODES_MAX:
            return
        self.injected["new nodes"] += 1
        self.nodes[number] = PlacedNode(self, number, ())
        self.nodes[number].start()
        self._change([Change(ChangeKind.ADD_VOTER, number)])

    def _remove(self) -> None:
        """Empty a node, as `marble members --drain` does, and take it out of the cluster when nothing is left there."""
        process = self.leader(GROUP)
        members = Members() if process is None else process.hosted.core(GROUP).members
        for number in members.learners:
            node = self.nodes[number]
            if node.process is not None and self._is_empty(number):
                self.injected["removed nodes"] += 1
                self._change([Change(ChangeKind.REMOVE, number)])
                return
        if len(members.voters) > 3:
            self.injected["drained nodes"] += 1
            self._change([Change(ChangeKind.ADD_LEARNER, self.loop.random.choice(members.voters))])

    def _lose(self) -> None:
        """A node's disk is gone for good: it is taken out, and what it held is replaced."""
        node = self.loop.random.choice([*self.nodes.values()])
        # Nobody may know yet of a table that is on its way, whose partitions need their first nodes to begin.
        is_new = self.loop.now < self._created_at + BEGIN_US
        if is_new or node.gone or node.process is None or not self._can_lose(node.id):
            return
        self.injected["lost nodes"] += 1
        node.gone, node.process = True, None
        self._replace(node.id)

    def _can_lose(self, number: int) -> bool:
        """Whether all that this node holds is complete at a majority of others, whatever moves now."""
        for group in self._known_groups():
            leader = self.leader(group)
            if leader is None:
                return False
            core = leader.hosted.core(group)
            others = [node for node in core.members.all if node != number]
            alive = [self.nodes[node].process for node in others]
            if core.members.joint or core.members.learners or (number in core.members.all and len(others) < 2):
                return False
            if number in core.members.all and any(
                process is None or group not in process.hosted.requests for process in alive
            ):
                return False
        return True

    def _hosts(self) -> tuple[int, ...]:
        process = self.leader(GROUP)
        return () if process is None else process.hosted.core(GROUP).members.all

    def _known_groups(self) -> set[int]:
        """All that run, and those of tables that were just made."""
        running = {group for node in self.nodes.values() if node.process for group in node.process.hosted.requests}
        catalog = self.catalog()
        tables = [] if catalog is None else catalog.catalog.tables()
        return running | {
            table.group(number)
            for table in tables
            if table.partitioning is not None
            for number in range(table.partitioning.count)
        }

    def _is_empty(self, number: int) -> bool:
        """Whether no partition counts this node as a member, as `marble members --drain` waits for."""
        leaders = [(group, self.leader(group)) for group in self._known_groups() if group != GROUP]
        return all(leader and number not in leader.hosted.core(group).members.all for group, leader in leaders)

    def _replace(self, number: int) -> None:
        process = self.leader(GROUP)
        if process is not None and number not in process.hosted.core(GROUP).members.all:
            return
        self._change([Change(ChangeKind.REMOVE, number)])
        self.loop.after(SECOND, self._replace, number)

    def _change(self, changes: list[Change]) -> None:
        def change(process: PlacedProcess) -> None:
            endpoints = {each.node: f"node-{each.node}:1" for each in changes if each.kind is not ChangeKind.REMOVE}
            done: Future[Committed] = promise()
            process.groups.use(GROUP)
            requests = process.hosted.requests[GROUP]
            requests.change_membership(changes, endpoints, Transition.AUTO, done, process.node.monotonic())

        self._order(change)

    # -- the end ---------------------------------------------------------------------------------------------------------

    @collector_paused()
    def run(self, steps: int) -> Report:
        """Play the whole history. Raises Violation, with notes that say how to repeat it."""
        try:
            while self.loop.steps < steps:
                self.loop.step()
            self.heal()
            self.check()
            verdict = check(self.history, initial=0)
            if verdict.answer is Answer.VIOLATED:
                raise Violation(verdict.text)
        except (MarbleError, AssertionError, LookupError, TypeError, ValueError) as error:
            error.add_note(f"plan {self.plan}, seed {self.seed}, step {self.loop.steps}")
            error.add_note("\n".join(self.loop.transcript()))
            raise
        cores = [
            process.hosted.core(group).term
            for node in self.nodes.values()
            if (process := node.process)
            for group in process.hosted.requests
        ]
        return Report(
            self.seed,
            self.plan,
            self.loop.steps,
            self.loop.now,
            dict(self.injected),
            self.answers,
            self.lost,
            elections=max(cores),
        )

    def heal(self) -> None:
        """End all faults, and wait until everything is where it belongs."""
        self.faulty = False
        self.cut.clear()
        for node in self.nodes.values():
            node.files.lose_power_at = None
            node.start()
            if node.gone:
                self._replace(node.id)  # It may have joined only after it was to be removed.
        end = self.loop.now + HEAL_US
        while (lacks := self.what_lacks()) is not None:
            if self.loop.now > end:
                raise Violation(f"{HEAL_US // SECOND} s after all faults ended {lacks}")
            for _ in range(300):
                self.loop.step()

    def what_lacks(self) -> str | None:
        """What is not yet as the catalog says; None if all is."""
        for node in self.nodes.values():
            if node.process is not None:
                node.act(node.process.catch_up)
        process = self.leader(GROUP)
        if process is None:
            return "nobody leads group 0"
        hosts = process.hosted.core(GROUP).members.all
        for number in hosts:
            node = self.nodes[number]
            if node.process is None or node.process.catalog.applied_index < process.catalog.applied_index:
                return f"node {number} does not know all tables"
        unsettled = self._unsettled(process)
        if unsettled is not None:
            return unsettled
        for table in process.catalog.tables():
            assert table.partitioning is not None
            ranges = table.partitioning.ranges
            if ranges is not None and ranges.split is not None:
                return f"partition {ranges.split.source} of {table.name} has not given away a part of its range"
            for number, voters in enumerate(table.partitioning.voters):
                lacks = self._lacks(table.group(number), voters, table, process.catalog)
                if lacks is not None:
                    return f"partition {number} of {table.name}, which is for nodes {voters}, {lacks}"
        return None

    def _unsettled(self, process: PlacedProcess) -> str | None:
        """What the leader of group 0 has still to decide."""
        hosts = process.hosted.core(GROUP).members.voters
        tables = {
            table.home: table.partitioning for table in process.catalog.tables() if table.partitioning is not None
        }
        for table, division in tables.items():
            for number, node in enumerate(division.preferred):
                if node in hosts and node != division.voters[number][0]:
                    return f"node {node} is not to lead partition {number} of table {table}, for which it asked"
        return "partitions are still to move" if moves(tables, hosts) else None

    def _lacks(self, group: int, voters: tuple[int, ...], table: TableInfo, catalog: TableMachine) -> str | None:
        leader = self.leader(group)
        if leader is None:
            return "has no leader"
        core = leader.hosted.core(group)
        wanted = {id_there(each.origin, each.home) for each in catalog.tables() if each.home == table.home}
        if leader.tables_of(group).keys() != wanted:
            return f"has the tables {[*leader.tables_of(group)]}, not {sorted(wanted)}"
        present = leader.table_of(group, table)
        if present is None or not present.schema.equals(table.schema):
            return f"has the columns {None if present is None else present.schema.names}, not {table.schema.names}"
        if present.promised is not None:
            return "still takes no integers that are not floats"
        machine = leader.hosted.machines[group]
        assert isinstance(machine, TableMachine)
        if machine.joint.held or any(decision.groups for decision in machine.joint.decided.values()):
            return "still knows of transactions over partitions"
        if leader.node.id != voters[0]:
            return f"is led by node {leader.node.id}"
        if core.members != Members(tuple(sorted(voters))):
            return f"has {core.members}"
        for node in self.nodes.values():
            process = node.process
            there = process is not None and group in process.hosted.requests
            if node.id in voters:
                if process is None or not there or process.hosted.core(group).applied_index != core.applied_index:
                    return f"is not complete at node {node.id}"
                if process.hosted.lacks_files(group):
                    return f"lacks files at node {node.id}"
            elif there and node.id in leader.hosted.core(GROUP).members.all:
                return f"is still at node {node.id}"
        return None

    def check(self) -> None:
        """Every key is where it belongs, with the last value that was acknowledged or one that was tried later."""
        self._check_reads()
        catalog = self.catalog()
        assert catalog is not None
        for node in self.nodes.values():
            process = node.process
            if process is None or process.catalog.applied_index != catalog.catalog.applied_index:
                continue
            if [table.partitioning for table in process.catalog.tables()] != [
                table.partitioning for table in catalog.catalog.tables()
            ]:
                raise Violation(f"node {node.id} knows other places of partitions than node {catalog.node.id}")
        for table in catalog.catalog.tables():
            assert table.partitioning is not None
            found: dict[int, int] = {}
            if table.partitioning.ranges is not None:
                self.injected["split ranges"] += table.partitioning.ranges.splits
            for number, voters in enumerate(table.partitioning.voters):
                copies = [self._rows(node, table, number) for node in voters]
                if any(rows != copies[0] for rows in copies):
                    raise Violation(f"partition {number} of {table.name}: its replicas differ")
                for key, row in copies[0].items():
                    if partition(table, key) != number or key in found:
                        raise Violation(f"key {key} of {table.name} is in partition {number}, where it does not belong")
                    found[key] = self._value_of(table, key, row)
            encoded = _KEY.encode(pa.record_batch([pa.array(found, pa.int64())], _KEY.schema)).to_pylist()
            self.injected += self.readers.check(table, dict(zip(encoded, found.values(), strict=True)))
            for key in range(KEYS):
                last, tried = self.acknowledged.get((table.name, key), 0), self.tried[table.name, key]
                value = found.get(key, 0)
                self.history.answer(
                    self.history.read("the end", (table.origin, key), self.loop.now), value, self.loop.now
                )
                if value < last or (value and value not in tried):
                    raise Violation(f"key {key} of {table.name} has {value}, and {last} was acknowledged")

    def _value_of(self, table: TableInfo, key: int, row: Row) -> int:
        """The value with which `row` was written."""
        value = row["v"] if "v" in row else row["w"]
        form = self._forms.get(value)
        expected = None if form is None else carried(written(form, key, value), form, table).to_pylist()[0]
        if row != expected:
            raise Violation(f"key {key} of {table.name} has {row}, and was written as {expected}")
        return value

    def _rows(self, node: int, table: TableInfo, number: int) -> dict[int, Row]:
        process = self.nodes[node].process
        assert process is not None
        machine = process.hosted.machines[table.group(number)]
        assert isinstance(machine, TableMachine)
        view = machine.read(id_there(table.origin, table.home))
        if view.info.span is not None and view.info.span.closed:
            return {}
        rows: list[Row] = view.scan(None, None).read_all().to_pylist()
        return {row["k"]: row for row in rows}


def _value_at(view: TableView, key: int) -> int:
    """What a partition has for a key; 0: no row."""
    [row] = view.get_many(pa.record_batch([pa.array([key], pa.int64())], _KEY.schema)).to_pylist()
    return row.get("v") or row.get("w") or 0


def written(table: TableInfo, key: int, value: int) -> pa.RecordBatch:
    """The row with `key` as somebody writes it who knows these columns."""

    def column(field: pa.Field) -> pa.Array:
        is_large = field.name in MORE and field.type == pa.int64() and value % LARGE_EACH == 1
        return pa.array([key if field.name == "k" else 2**53 + value if is_large else value], field.type)

    return pa.record_batch([column(field) for field in table.schema], table.schema)


def partition(table: TableInfo, key: int) -> int:
    """In which partition of `table` this key is."""
    assert table.partitioning is not None
    column = _KEY.encode(pa.record_batch([pa.array([key], pa.int64())], _KEY.schema))
    if table.partitioning.ranges is not None:
        return next(part.partition for part in table.partitioning.ranges if column.within(part.lower, part.upper))
    return next(number for number, end in enumerate(column.divide(table.partitioning.count)[1]) if end)


def simulate_placement(seed: int, steps: int) -> Report:
    """Play one history; see `PlacementSimulation.run`."""
    return PlacementSimulation(seed).run(steps)

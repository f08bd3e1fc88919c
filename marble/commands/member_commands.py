"""The commands ``marble members``, ``transfer`` and ``snapshot``: who takes part in a cluster, who leads, and what its logs keep."""

from __future__ import annotations

import argparse
import math
import threading
import time
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, Final

from marble.commands.columns import in_columns
from marble.commands.silence import telling_of_silence
from marble.errors import MarbleError, UnavailableError, UsageError

if TYPE_CHECKING:
    from marble.client.admin import ClusterAdmin, Membership
    from marble.database import Database
    from marble.router.partitions import PartitionPlace
    from marble.types import Change

LOOK_S: Final = 1.0
"""Between two looks at where the partitions are."""

STANDSTILL_S: Final = 10.0
"""When no partition has moved for so long, a drain says what it waits for."""

SNAPSHOT_TIMEOUT_S: Final = 600.0
"""How long the nodes may take to write their snapshots."""


def add_member_commands(commands: Any) -> None:
    """Add the three to `commands`."""
    url = "grpc://host:port,host:port of some or all nodes"
    members = commands.add_parser(
        "members",
        help="show or change the members of a cluster",
        description="Show the members of a cluster. With options, first apply them as one membership change.",
    )
    members.add_argument("url", metavar="URL", help=url)
    members.add_argument(
        "--add",
        type=place_of,
        action="append",
        default=[],
        metavar="ID=HOST:PORT",
        help="add a voter (started with join = true), or update a voter's address",
    )
    members.add_argument(
        "--learner",
        type=place_of,
        action="append",
        default=[],
        metavar="ID=HOST:PORT",
        help="add a non-voting node",
    )
    members.add_argument(
        "--promote", type=int, action="append", default=[], metavar="ID", help="make a learner a voter"
    )
    members.add_argument("--demote", type=int, action="append", default=[], metavar="ID", help="make a voter a learner")
    members.add_argument("--remove", type=int, action="append", default=[], metavar="ID", help="remove a node")
    members.add_argument(
        "--drain",
        type=int,
        action="append",
        default=[],
        metavar="ID",
        help="move a node's partitions to other nodes and demote it; with --remove ID, then remove it",
    )
    members.add_argument(
        "--transition",
        choices=("auto", "joint", "explicit"),
        default="auto",
        help="explicit: stay in joint consensus until --leave (default: %(default)s)",
    )
    members.add_argument("--force", action="store_true", help="proceed even if partitions lose their quorum")
    members.add_argument("--leave", action="store_true", help="end an explicit transition")
    members.add_argument("--local", action="store_true", help="show one node's view, which needs no quorum")
    members.set_defaults(command=telling_of_silence(_members))

    transfer = commands.add_parser("transfer", help="transfer leadership to another node")
    transfer.add_argument("url", metavar="URL", help=url)
    transfer.add_argument("--to", type=int, required=True, metavar="ID", help="the voter to become leader")
    transfer.set_defaults(command=telling_of_silence(_transfer))

    snapshot = commands.add_parser("snapshot", help="take a snapshot and purge the log on each node of the URL")
    snapshot.add_argument("url", metavar="URL", help=url)
    snapshot.set_defaults(command=telling_of_silence(_snapshot))


def place_of(text: str) -> tuple[int, str]:
    node, equals, endpoint = text.partition("=")
    if not equals or not node.isascii() or not node.isdigit():
        raise argparse.ArgumentTypeError(f"{text!r} is not ID=HOST:PORT")
    return int(node), endpoint


def _members(options: argparse.Namespace) -> int:
    from marble.client.admin import ClusterAdmin
    from marble.types import Change, ChangeKind, Transition

    emptied = [*dict.fromkeys(options.drain)]
    # Whoever is to be emptied goes when that is done.
    later = [Change(ChangeKind.REMOVE, node) for node in emptied if node in options.remove]
    kinds = (
        (ChangeKind.ADD_VOTER, [node for node, _ in options.add] + options.promote),
        (ChangeKind.ADD_LEARNER, [node for node, _ in options.learner] + options.demote + emptied),
        (ChangeKind.REMOVE, [node for node in options.remove if node not in emptied]),
    )
    changes = [Change(kind, node) for kind, nodes in kinds for node in nodes]
    if changes and options.leave:
        raise UsageError("--leave ends a transition and goes with no other change")
    with ClusterAdmin(options.url) as admin:
        places = dict([*options.add, *options.learner])
        if emptied:
            changes = _left_to_do(changes, places, emptied, admin.members())
        if changes or options.leave:
            admin.change_membership(changes, places, Transition(options.transition), force=options.force)
            for name in admin.given_up:
                print(f"given up: {name} has no leader any more")
        if changes or options.leave or emptied:
            _wait_for_one_majority(admin)
        if emptied and Transition(options.transition) is Transition.EXPLICIT:
            print("no partition moves until `marble members URL --leave` has ended the transition", flush=True)
        for node in emptied:
            _wait_until_empty(options.url, node)
        if later:
            admin.change_membership(later)
        found = admin.members(consistency="local" if options.local else "linearizable")
    lines = [("node", "part", "endpoint")]
    lines += [(str(node), part, found.endpoints.get(node, "-")) for node, part in found.parts.items()]
    print("\n".join(in_columns(lines)))
    if found.members.joint and not found.members.auto_leave:
        print("two majorities decide until: marble members URL --leave")
    return 0


def _left_to_do(changes: list[Change], places: Mapping[int, str], emptied: list[int], now: Membership) -> list[Change]:
    """Those of `changes` that a drain has not made already, which did not see its end."""
    from marble.types import ChangeKind

    members = now.members
    for node in emptied:
        if node not in members.all:
            raise UsageError(
                f"node {node} is no member, or has been removed already: the members are {list(members.all)}"
            )
    learners = {*members.learners, *members.learners_next}
    if learners.isdisjoint(emptied):
        return changes

    def is_made(change: Change) -> bool:
        if change.kind is ChangeKind.REMOVE:
            return change.node not in {*members.voters, *learners}
        is_there = places.get(change.node) in (None, now.endpoints.get(change.node))
        return is_there and change.node in (members.voters if change.kind is ChangeKind.ADD_VOTER else learners)

    return [change for change in changes if not is_made(change)]


def _transfer(options: argparse.Namespace) -> int:
    from marble.client.admin import ClusterAdmin

    with ClusterAdmin(options.url) as admin:
        admin.transfer_leadership(options.to)
    print(f"node {options.to} leads")
    return 0


def _snapshot(options: argparse.Namespace) -> int:
    from marble.client.admin import ClusterAdmin
    from marble.config import parse_url

    lines, failures = [("endpoint", "snapshot")], []
    with ClusterAdmin(options.url, timeout_s=SNAPSHOT_TIMEOUT_S) as admin:
        for endpoint in parse_url(options.url):
            try:
                lines.append((endpoint, str(admin.take_snapshots([endpoint])[endpoint])))
            except UnavailableError as error:
                failures.append(f"{endpoint}: {str(error).removeprefix(f'{endpoint}: ')}")
    if lines[1:]:
        print("\n".join(in_columns(lines)))
    if failures:
        raise UnavailableError("; ".join(failures))
    return 0


def _wait_for_one_majority(admin: ClusterAdmin) -> None:
    """Until a transition that ends by itself has: the nodes that go are needed for as long as the new ones catch up."""
    pause, begun, told = threading.Event(), time.monotonic(), False
    while (members := admin.members().members).joint and members.auto_leave:
        if not told and time.monotonic() - begun >= LOOK_S:
            print("the old members are needed until the new ones have caught up: stop no node yet", flush=True)
            told = True
        pause.wait(LOOK_S if told else LOOK_S / 20)


def _all_places(db: Database) -> list[PartitionPlace]:
    """Of all partitions. Of tables that lie together one says where all are: the first that is not dropped meanwhile."""
    found: dict[int, list[PartitionPlace]] = {}
    for table in db.tables():
        if table.partitioning is not None and table.home not in found:
            try:
                found[table.home] = db.partitions(table.name)
            except MarbleError:
                if any(map(table.is_same_table, db.tables())):
                    raise
    return [place for places in found.values() for place in places]


def _wait_until_empty(url: str, node: int) -> None:
    """Tell how many partitions `node` still holds, until there are none. They move also if nobody waits for it."""
    from marble.client import connect

    pause, told, explains_at = threading.Event(), "", math.inf
    with connect(url) as db:
        while True:
            places = _all_places(db)
            held = sum(node in place.nodes for place in places)
            # Of one without a leader only the plan may be known, which has it elsewhere already.
            doubtful = sum(node not in place.nodes and place.leader is None for place in places)
            said = (
                f"node {node} holds {held} partitions"
                if held or doubtful
                else f"node {node} is empty and can be removed"
            )
            if doubtful:
                said += f", and perhaps {doubtful} that have no leader: `marble status` says more"
            if said != told:
                print(told := said, flush=True)
                explains_at = time.monotonic() + STANDSTILL_S
            elif time.monotonic() >= explains_at:
                explains_at = math.inf
                print(
                    "it waits until other nodes have the rows. If `marble status` says that one is away, start it, or remove it: "
                    "marble members URL --remove ID",
                    flush=True,
                )
            if not held and not doubtful:
                return
            pause.wait(LOOK_S)

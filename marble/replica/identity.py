"""Whose data directory this is: bound for good, at first use, to one node of one cluster; and whose the others' are.

Rule 1: a log answers for one voter only (Raft §5.2). A directory that changed hands would let one node speak with another's votes, so
the binding is durable before the log is first opened, and a log without one is not trusted.
Rule 2: who the voters are before the first entry is bound as well. From then on only entries change it: were it read from a
configuration at each start, an edit at one node could make two majorities that do not overlap.
Rule 3: one voter answers with one directory only. A node that lost its directory has forgotten its votes and what it
acknowledged, and an empty one looks new to itself. Therefore each directory is given an *incarnation* when it is bound, a
random number that no other has, and each node keeps the one under which it first met each other node, and refuses any
other. Who lost a directory is removed from the cluster and added again, under a new id (`NodeOptions.join`).
Rule 4: a node is not met if its log may have begun apart from this one, as its incarnation shows (`marble.model.founding`).
Rule 5: a first voter sends another one nothing before it has compared, once, which directories both know the rest by. It takes over
those that it has not met.

A copy that is put back is the same incarnation: that an older state of a directory came back goes unnoticed here.

Each file is one object of JSON, of which the last member is the XXH3-64 of the others.
"""

from __future__ import annotations

import contextlib
import json
import logging
import threading
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, Final, NamedTuple

from marble._core.rows import xxh3_64
from marble.errors import CorruptionError, InvariantError, ProtocolError, UsageError
from marble.model.founding import Founding, marked, unmarked
from marble.model.refusals import directory_replaced
from marble.runtime.disk_space import NO_SPACE
from marble.runtime.env import Files, Random, SystemRandom
from marble.runtime.metrics import Metrics
from marble.types import NODE_ID_MAX

IDENTITY_FILE: Final = "identity.json"
INCARNATIONS_FILE: Final = "acquaintances.json"
LOCK_FILE: Final = "LOCK"
ORIGIN: Final = "origin"
"""The member of a restored directory's identity that holds its `marble.backup.lineage.Origin`."""

EMBEDDED: Final = "embedded"
"""The cluster of a database that `marble.open` opens: of node 1 alone."""
LOG_DIRECTORY: Final = "log"
FORMAT_VERSION: Final = 1
"""Of the data directory. A node refuses a directory of another version."""
CLUSTER_FORMAT: Final = 2
"""Of a backup that holds partitions of several nodes. No node starts on it, and a marble that knows no such backups refuses it."""
ACQUAINTANCES_MAX: Final = 4096
"""More ids than a cluster uses up; bounds what a stranger who invents some can make a node keep."""
DEPTH_MAX: Final = 32
"""Of what is sealed. Python reads JSON that is too deep for it to write again, or to show."""

_log = logging.getLogger("marble.transport")


def seal(value: Mapping[str, Any]) -> bytes:
    """`value` as JSON, its last member the ``checksum`` of the others."""
    plain = {name: each for name, each in value.items() if name != "checksum"}
    return json.dumps({**plain, "checksum": f"{xxh3_64(json.dumps(plain).encode()):016x}"}).encode()


def unseal(data: bytes, what: str, where: str) -> dict[str, Any]:
    """What `seal` made `data` of. Raises CorruptionError if it is not that, to the byte."""
    found = _from_json(data, what, where)
    if not isinstance(found, dict) or seal(found) != data:
        raise CorruptionError(f"the {what} is corrupt", where, 0)
    del found["checksum"]
    return found


def _from_json(data: bytes, what: str, where: str) -> Any:
    """Raises CorruptionError if `data` is none, or nests deeper than `DEPTH_MAX`."""
    with contextlib.suppress(ValueError, RecursionError):
        level = [found := json.loads(data)]
        for _ in range(DEPTH_MAX):
            nested = (
                each.values() if isinstance(each, dict) else each for each in level if isinstance(each, dict | list)
            )
            level = [value for values in nested for value in values]
        if not level:
            return found
    raise CorruptionError(f"the {what} cannot be read", where, 0)


class Identity(NamedTuple):
    """What a directory was bound to."""

    voters: tuple[int, ...]
    """Who votes before the first entry."""
    incarnation: int
    """Which directory this is: 1 to 2**64 - 1."""


def bind(
    files: Files, cluster_id: str, node_id: int, voters: Sequence[int] = (), random: Random | None = None
) -> Identity:
    """Check that the directory belongs to this node, or make it so if it is new.

    Parameters
    ----------
    files
        The directory.
    cluster_id, node_id
        Whose it is.
    voters
        Who votes before the first entry, if the directory is new; none if this node waits to be added.
    random
        Where the incarnation comes from, if the directory is new. By default the operating system; what is seeded the
        same gives the same number again, and then two directories cannot be told apart.

    Returns
    -------
    Identity
        What was bound when the directory was new.

    Raises
    ------
    UsageError
        It belongs to another node, cluster or version.
    CorruptionError
        The identity is unreadable, or there is a log and no identity.
    """
    mine = {"format": FORMAT_VERSION, "cluster_id": cluster_id, "node_id": node_id}
    where = files.describe(IDENTITY_FILE)
    if files.exists(IDENTITY_FILE):
        data = files.read(IDENTITY_FILE)
        found = _from_json(data, "identity file", where)
        # One without a checksum was written by an early version, or is told by what it lacks.
        if isinstance(found, dict) and "checksum" in found and seal(found) != data:
            raise CorruptionError("the identity file is corrupt", where, 0)
        bound = number = None
        if isinstance(found, dict):
            found.pop("checksum", None)
            found.pop(ORIGIN, None)
            bound, number = found.pop("voters", None), found.pop("incarnation", None)
        if found != mine:
            if cluster_id == EMBEDDED and isinstance(found, dict) and found.get("cluster_id") not in (None, EMBEDDED):
                raise UsageError(
                    f"{where} belongs to {_owner(found)}: start that node and use its URL, or look into a `marble backup` of it"
                )
            raise UsageError(f"{where} belongs to {_owner(found)}, not to {_owner(mine)}: choose another directory")
        if not isinstance(bound, list) or not all(isinstance(voter, int) for voter in bound):
            raise CorruptionError("the identity file does not list the initial voters", where, 0)
        incarnation = _parse(number)
        if incarnation is None:
            raise CorruptionError("the identity file does not say which incarnation the directory is", where, 0)
        return Identity(tuple(bound), incarnation)
    if files.exists(LOG_DIRECTORY):
        raise CorruptionError("there is a log but no identity file", where)
    return make_identity(files, cluster_id, node_id, voters, random)


def make_identity(
    files: Files,
    cluster_id: str,
    node_id: int,
    voters: Sequence[int],
    random: Random | None = None,
    restored: bytes = b"",
    origin: Mapping[str, Any] | None = None,
) -> Identity:
    """Bind a directory that has no identity, whatever else is in it, durably; parameters as those of `bind`.

    `restored` names the state that it was restored to, if it was, and `origin` says from where.
    """
    state = xxh3_64(restored) if restored and len(voters) > 1 else None
    incarnation = marked((random or SystemRandom()).randrange(1, 1 << 64), voters, state)
    if state is not None:
        _replace(files, INCARNATIONS_FILE, {"met": {}, "restored": list(voters)})
    identity = Identity(tuple(voters), incarnation)
    mine = {"format": FORMAT_VERSION, "cluster_id": cluster_id, "node_id": node_id} | (
        {ORIGIN: origin} if origin else {}
    )
    _replace(files, IDENTITY_FILE, {**mine, "voters": list(voters), "incarnation": _format(identity.incarnation)})
    return identity


def unbind_voters(files: Files) -> None:
    """Turn the directory of a stopped node that waited to bootstrap, and so has an empty log, into that of a node that joins."""
    identity = unseal(files.read(IDENTITY_FILE), "identity file", files.describe(IDENTITY_FILE))
    if files.exists(INCARNATIONS_FILE):
        files.remove(INCARNATIONS_FILE)
    incarnation = _format(unmarked(int(identity["incarnation"], 16)))
    _replace(files, IDENTITY_FILE, identity | {"voters": [], "incarnation": incarnation})


class _Kept(NamedTuple):
    """What `INCARNATIONS_FILE` has."""

    met: dict[int, int]
    restored: list[int]
    compared: list[int]


class PeerIncarnations:
    """The incarnation under which this node first met each other node, for as long as this directory lasts. Thread-safe.

    Parameters
    ----------
    files
        The directory.
    incarnation
        Its own.
    metrics
        Where refusals are counted: ``transport_incarnations_refused``.
    node_id, voters
        Whose it is, and its first voters.
    members
        Gives those of now.

    Raises
    ------
    CorruptionError
        What was kept cannot be read.
    """

    def __init__(
        self,
        files: Files,
        incarnation: int,
        metrics: Metrics,
        node_id: int = 0,
        voters: Sequence[int] = (),
        members: Callable[[], Sequence[int]] = tuple,
    ) -> None:
        self.incarnation = incarnation
        self._files = files
        self._lock = threading.Lock()
        self._broken = False
        self._told: dict[int, int] = {}
        self._refused = metrics.counter("transport_incarnations_refused")
        self._kept = _read_kept(files) if files.exists(INCARNATIONS_FILE) else _Kept({}, [], [])
        self._founding = Founding(node_id, incarnation, voters, self._kept.restored)
        self._members = members

    @property
    def text(self) -> str:
        """This node's own, as it is written."""
        return _format(self.incarnation)

    def texts(self, own: int, nodes: Iterable[int]) -> dict[str, str]:
        """Those of `nodes` that are known, by their ids, for a status. `own`: which of them this one is."""
        known = {**self._kept.met, own: self.incarnation}
        return {str(node): _format(known[node]) for node in nodes if node in known}

    def knows(self, node: int) -> bool:
        """Whether `node` was ever met."""
        return node in self._kept.met

    def founders(self) -> dict[int, int]:
        """The incarnations of the other first voters, as far as it talks to them."""
        met, _, compared = self._kept
        return {node: number for node, number in met.items() if node in self._founding.voters and node in compared}

    def meet(self, node: int, incarnation: int, founders: Mapping[int, int] | None = None) -> None:
        """Let `node` pass if it is new or comes with the directory that it had; who is new is kept before this returns.

        `founders`: its own, if it was called.

        Raises
        ------
        ProtocolError
            `node` comes with another directory than it had, or does not say with which; or is of another cluster; or the disk is
            full.
        InvariantError
            The disk failed; this node must stop.
        """
        if not incarnation:
            raise ProtocolError(f"node {node} does not say which data directory it has")
        with self._lock:
            met = self._kept.met
            known = met.get(node)
            if known is not None and known != incarnation == unmarked(known):
                known = None  # The same directory, after `unbind_voters`.
            if node in self._kept.compared or node not in self._founding.voters:
                founders = None
            if known is None:
                objection = self._founding.objection(node, incarnation, met, self._members())
            else:
                objection = None if known == incarnation else _replaced(node)
            objection = objection or self._founding.disagreement(node, founders or {}, met, self.founders())
            if objection is None:
                if known is None:
                    self._keep(node, incarnation, founders)
                elif founders is not None:
                    with contextlib.suppress(ProtocolError):  # A full disk keeps out nobody who is known.
                        self._keep(node, incarnation, founders)
                return
            news = self._told.get(node) != incarnation
            if len(self._told) >= ACQUAINTANCES_MAX:
                self._told.clear()
            self._told[node] = incarnation
        self._refused.add()
        if news and known is not None and known != incarnation:
            _log.error("%s; it was %s and is %s", objection, _format(known), _format(incarnation))
        elif news:
            _log.error("%s", objection)
        raise ProtocolError(objection)

    def _keep(self, node: int, incarnation: int, founders: Mapping[int, int] | None) -> None:
        met, restored, compared = self._kept
        if len(met) >= ACQUAINTANCES_MAX:
            raise ProtocolError(f"node {node} is one more than the {ACQUAINTANCES_MAX} nodes that can be told apart")
        # What a failed sync has lost, the next one would not find.
        failure = "it failed before" if self._broken else ""
        if founders is not None:
            met, compared = self._founding.third_parties(node, founders) | met, [*compared, node]
        kept = _Kept({**met, node: incarnation}, restored, compared)
        texts = {str(each): _format(number) for each, number in sorted(kept.met.items())}
        if not failure:
            try:
                _replace(self._files, INCARNATIONS_FILE, {**kept._asdict(), "met": texts})
                self._kept = kept
            except OSError as error:
                if error.errno in NO_SPACE:  # The file is replaced whole, so that it can be tried again.
                    raise ProtocolError(f"node {node} cannot be let in by a node whose disk is full") from None
                self._broken, failure = True, str(error)
        if failure:
            where = self._files.describe(INCARNATIONS_FILE)
            raise InvariantError(f"{where} cannot be written: {failure}")


def _replaced(node: int) -> str:
    return (
        f"{directory_replaced(node)}, and with it went votes and entries that it answered for: "
        f"remove node {node} from the cluster and add it under a new id (`marble members`)"
    )


def read_incarnations(files: Files) -> dict[int, int]:
    """What `PeerIncarnations` has kept: node -> incarnation. Raises CorruptionError if it is not that, to the byte."""
    return _read_kept(files).met


def _read_kept(files: Files) -> _Kept:
    where = files.describe(INCARNATIONS_FILE)
    what = "record of the other nodes' data directories"
    found = unseal(files.read(INCARNATIONS_FILE), what, where)
    try:
        met = {int(node): _parse(number) for node, number in found["met"].items()}
        restored = [int(node) for node in found.get("restored", ())]
        # Those whom an older version has let in stay.
        compared = [int(node) for node in found.get("compared", met)]
    except ValueError, KeyError, TypeError, AttributeError, OverflowError:
        raise CorruptionError(f"the {what} cannot be read", where, 0) from None
    if not all(1 <= node <= NODE_ID_MAX and number for node, number in met.items()):
        raise CorruptionError(f"the {what} cannot be read", where, 0)
    return _Kept({node: number for node, number in met.items() if number is not None}, restored, compared)


def _replace(files: Files, path: str, content: dict[str, Any]) -> None:
    """Make `content` that of the file at `path`, durably, all or nothing."""
    temporary = path + ".tmp"
    if files.exists(temporary):
        files.remove(temporary)
    file = files.create(temporary)
    try:
        file.write(seal(content))
        file.sync()
    finally:
        file.close()
    files.rename(temporary, path)
    files.sync_directory("")


def _format(incarnation: int) -> str:
    # JSON's numbers end at 2**53 for most who read it.
    return f"{incarnation:016x}"


def _owner(found: object) -> str:
    """Whose a directory is, as people say it; `found` may be anything."""
    if not isinstance(found, dict) or found.keys() != {"format", "cluster_id", "node_id"}:
        return ascii(found)[:200]
    version = "" if found["format"] == FORMAT_VERSION else f", in format {found['format']!a}"
    return f"node {found['node_id']!a} of cluster {found['cluster_id']!a}{version}"[:200]


def _parse(text: object) -> int | None:
    if not isinstance(text, str) or len(text) != 16 or not set(text) <= set("0123456789abcdef"):
        return None
    return int(text, 16) or None

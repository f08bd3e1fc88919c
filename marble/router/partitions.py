"""Which partition of a table has which keys, and the routes to its partitions."""

from __future__ import annotations

import contextlib
import math
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, NamedTuple, Protocol

import pyarrow as pa

from marble._core.router import Pending
from marble.errors import MarbleError, UnavailableError, UsageError
from marble.model.key_ranges import KeyRanges
from marble.model.partition_tables import as_there
from marble.model.partitioning import Partitioning
from marble.model.requests import TableChange
from marble.model.schema import TableInfo
from marble.model.selection import take_rows
from marble.router.dividing import Divider
from marble.router.group import Group
from marble.router.key_routing import Divided, KeyRouting, divided
from marble.router.route import GroupRoute
from marble.router.snapshots import Snapshots
from marble.router.tasks import Tasks
from marble.runtime.deadlines import in_time, until, within

READY_WAIT_S: Final = 0.02
"""Between two looks whether a partition has its table yet."""

CONFIRM_S: Final = 2.0
"""How long a caller that only asks for a partition's status waits for its leader, where an empty replica has answered."""


class Catalog(Protocol):
    """The router, as its partitioned tables use it."""

    tasks: Tasks
    key_routing: KeyRouting
    snapshots: Snapshots
    timeout_s: float | None
    ready_s: float

    def group(self, number: int, voters: Sequence[int] = ()) -> Group: ...
    def change(self, changes: Sequence[TableChange]) -> Pending: ...
    def find(self, name: str) -> TableInfo | None: ...
    def present(self, table: TableInfo) -> TableInfo: ...
    def ready(self, table: TableInfo, timeout_s: float = ...) -> None: ...
    def check_open(self) -> None: ...
    def sleep(self, seconds: float) -> None: ...
    def together(self) -> contextlib.AbstractContextManager[None]: ...


class PartitionPlace(NamedTuple):
    """Where one partition of a table is.

    Attributes
    ----------
    nodes
        The ids of the nodes that hold it.
    leader, endpoint
        The id and the address of the node that takes its writes; None if that is not known now.
    """

    number: int
    nodes: tuple[int, ...]
    leader: int | None
    endpoint: str | None


class TablePartitions:
    """The partitions of one schema version of a table. Thread-safe."""

    def __init__(self, table: TableInfo, catalog: Catalog) -> None:
        assert table.partitioning is not None
        self.table = table
        self.count = table.partitioning.count
        self.is_ranged = table.partitioning.ranges is not None
        self.timeout_s = catalog.timeout_s
        self.is_dropped = False
        self.found: dict[int, GroupRoute] = {}
        """By number, the partitions that are known to have this schema version."""
        self._catalog = catalog
        self._partitioning = table.partitioning
        self._positions = [table.key.index(name) for name in table.partitioning.by]
        self.divider = Divider(table)
        self.codec = self.divider.codec
        """Of the columns that choose the partition."""

    # -- keys ------------------------------------------------------------------------------------------------------------

    @property
    def ranges(self) -> KeyRanges | None:
        """The latest that are known; None if a hash chooses the partition."""
        return self._catalog.key_routing.ranges(self.table) if self.is_ranged else None

    def divide(self, batch: pa.RecordBatch) -> Divided:
        if (ranges := self.ranges) is not None:
            return divided(self.table, ranges, batch)
        order, ends = self.divider.divide(batch)
        places = zip([0, *ends[:-1]], ends, strict=True)
        return Divided(order, {number: (start, end) for number, (start, end) in enumerate(places) if start < end})

    def split(self, batch: pa.RecordBatch) -> dict[int, pa.RecordBatch]:
        """The rows or keys of `batch`, for each partition that has any."""
        if (number := self.sole_number(batch)) is not None:
            return {number: batch}
        order, places = self.divide(batch)
        if len(places) == 1:
            return {next(iter(places)): batch}
        rows = take_rows(batch, order)
        return {number: rows.slice(start, end - start) for number, (start, end) in places.items()}

    def sole_number(self, batch: pa.RecordBatch) -> int | None:
        """The partition that has all keys of `batch`, if there is one."""
        ranges = self.ranges
        at = (
            self.divider.sole_number(batch)
            if ranges is None
            else self.codec.partition_of_each((batch,), ranges.starts)[0]
        )
        return None if at < 0 else at if ranges is None else ranges.owners[at]

    def number_of(self, key: tuple[object, ...]) -> int:
        """The partition of `key`, whose values are unchecked; -1 if they must be converted to Arrow data first."""
        if len(key) != len(self.table.key):
            return -1
        if (ranges := self.ranges) is not None:
            encoded = self.codec.encode_values(key)
            return -1 if encoded is None else ranges.owner_of(encoded)
        return self.divider.number_of(tuple([key[at] for at in self._positions]))

    # -- groups ----------------------------------------------------------------------------------------------------------

    def group(self, number: int) -> Group:
        """Never blocks."""
        voters = self._partitioning.voters
        return self._catalog.group(self.table.group(number), voters[number] if number < len(voters) else ())

    def part(self, number: int, ready_s: float | None = None) -> GroupRoute:
        """Partition `number`. Raises UnavailableError if no node has it within `ready_s` seconds."""
        return self.found.get(number) or self._seek(number, ready_s)

    @in_time
    def _seek(self, number: int, ready_s: float | None) -> GroupRoute:
        catalog, name = self._catalog, self.table.name
        catalog.check_open()
        if self.is_dropped:
            self.check_exists()  # A replica of the partition may not know it yet.
        deadline, group = until(catalog.ready_s if ready_s is None else ready_s), self.group(number)
        while True:
            why = UnavailableError(f"table {name!r}: partition {number} is not there yet: retry")
            try:
                if (info := self._known_to(group, CONFIRM_S if ready_s == 0 else math.inf)) is not None:
                    route = GroupRoute(info, group, catalog, catalog.check_open, self.check_exists)
                    return self.found.setdefault(number, route)
            except UnavailableError as error:
                why = UnavailableError(f"table {name!r}: partition {number} cannot be reached: {error}")
            if time.monotonic() > deadline:
                raise why
            with contextlib.suppress(UnavailableError):  # Group 0 may be electing, and there is time.
                self.check_exists()
            catalog.sleep(READY_WAIT_S)

    def _known_to(self, group: Group, confirm_s: float) -> TableInfo | None:
        """The table as `group` has it; None if it does not yet. Its leader is needed only if a replica lags."""
        table, replica = self.table, group.reader(None, "local")
        known = replica or group.remote
        present = None if known is None else known.known(table.name)
        if present is not None and (info := as_there(table, present)) is not None:
            return info
        with within(confirm_s):
            present = group.find(table.name)
        return None if present is None else as_there(table, present)

    def check_exists(self) -> None:
        """Raise UsageError if this schema version is gone."""
        if self._catalog.present(self.table).id < self.table.id:
            raise UsageError(
                f"a restore has taken an alteration of table {self.table.name!r} back: look it up by name again"
            )

    def ask_all[T](self, count: int, ask: Callable[[int, GroupRoute], T], silent: Callable[[int], T]) -> list[T]:
        """What `ask` gives for each of `count` partitions, several at a time; or `silent`, if no node answers for it."""

        def find(number: int) -> T:
            try:
                return ask(number, self.part(number, 0.0))
            except UnavailableError:
                return silent(number)

        return self._catalog.tasks.each(find, range(count))

    @in_time
    def places(self, plan: Partitioning) -> list[tuple[PartitionPlace, int | None]]:
        """Where each partition is, and about how many bytes it takes at one node. If no node answers: as in `plan`."""

        def planned(number: int) -> tuple[PartitionPlace, int | None]:
            return PartitionPlace(number, plan.voters[number], None, None), None

        def ask(number: int, part: GroupRoute) -> tuple[PartitionPlace, int | None]:
            status = _latest_status(part.group)
            place = PartitionPlace(
                number, tuple(status["members"]), status["leader_id"] or None, status["leader_endpoint"]
            )
            return place if place.nodes else planned(number)[0], bytes_there(part, status)

        return self.ask_all(plan.count, ask, planned)


def _latest_status(group: Group) -> dict[str, Any]:
    """The leader's status, if it answers. The own replica learns of a change of members up to a heartbeat later."""
    status = group.status()
    if group.host is not None and group.remote is not None and status["leader_id"] and status["role"] != "leader":
        with contextlib.suppress(MarbleError), within(CONFIRM_S):
            if (other := group.remote.status())["role"] == "leader" and not other.get("lacks_space"):
                return other
    return status


def bytes_there(part: GroupRoute, status: Mapping[str, Any]) -> int:
    """About how many bytes a partition takes of its table, by the `status` of its group."""
    sizes = status["table_bytes"]
    # The only table is the one, whatever its id is now.
    return int(sizes.get(str(part.table.id), 0)) if len(sizes) > 1 else sum(map(int, sizes.values()))

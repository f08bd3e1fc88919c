"""Which tables there are: an immutable value, replaced as a whole by each creation and removal.

Invariants:
- names and ids are each unique; ``id < next_id``; an id is never used again, so that an entry for a table that has been
  dropped can never reach another table of the same name;
- each definition of a table has an id of its own, and all of them lead to the table while it is there;
- equal histories give equal catalogs: ids count upwards, and nothing depends on the order of a dict.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from types import MappingProxyType
from typing import Final

import pyarrow as pa

from marble.errors import Reason, UsageError, check
from marble.model.alteration import Alteration, altered
from marble.model.features import FEW_TABLES_MAX
from marble.model.partitioning import TABLE_ID_MAX, Partitioning, is_divided_so
from marble.model.schema import TableInfo, check_index, nearest
from marble.model.table_options import DEFAULT_OPTIONS, TableOptions

GIVEN_ID_MAX: Final = (1 << 31) - 1
"""So that ids of 32 bits are left for what comes after."""

INDEXES_MAX: Final = 32
"""Of one table."""

TABLES_MAX: Final = 16_384
"""Each table costs memory on every replica, used or not; part of the state machine, so the same on all."""


@dataclass(frozen=True, slots=True, weakref_slot=True)
class Catalog:
    """All tables at one index. See the head of this file for its invariants."""

    next_id: int = 1
    by_name: MappingProxyType[str, TableInfo] = field(default_factory=lambda: MappingProxyType({}))
    by_id: MappingProxyType[int, TableInfo] = field(default_factory=lambda: MappingProxyType({}))
    by_former_id: Mapping[int, TableInfo] = field(default_factory=lambda: MappingProxyType({}))
    """The ids that tables had before they were altered, with what they are now."""

    @staticmethod
    def of(next_id: int, tables: Sequence[TableInfo]) -> Catalog:
        """A catalog of these tables, whose names and ids differ and whose ids are below `next_id`."""
        by_name = {info.name: info for info in tables}
        ids = [each.id for info in tables for each in info.definitions]
        check(len(by_name) == len(tables) and len(set(ids)) == len(ids), "tables of a catalog share a name or an id")
        check(all(id_ < next_id for id_ in ids), "the next id of a catalog has been used")
        return Catalog(next_id)._with(by_name, next_id)

    def create(
        self,
        name: str,
        schema: pa.Schema,
        key: Sequence[str],
        options: TableOptions = DEFAULT_OPTIONS,
        partitioning: Partitioning | None = None,
        id_: int | None = None,
        *,
        few: bool = False,
    ) -> tuple[Catalog, TableInfo]:
        """This catalog with one more table, whose definition `check_table` and `check_options` have returned.

        A table that exists with the same definition is returned with the catalog unchanged, wherever its partitions are; unless `id_` says
        that it gets another number than it has.

        Raises
        ------
        UsageError
            If the name is taken by another definition, or there are `TABLES_MAX` tables; `FEW_TABLES_MAX`, if there may be only `few`.
        """
        existing = self.by_name.get(name)
        if existing is not None:
            # Who still makes the table as it once was goes on with it, too.
            same = any(each.same_definition(schema, key, options) for each in existing.definitions)
            at_home = partitioning is None or partitioning.home in (0, existing.home)
            divided = is_divided_so(existing.partitioning, partitioning) and at_home
            if same and divided and id_ in (None, existing.origin):
                return self, existing
            taken = f"table {name!r} exists already with another schema, key or options: choose another name"
            raise UsageError(taken).because(Reason.TABLE_DIFFERS)
        if len(self.by_name) >= TABLES_MAX:
            raise UsageError(f"table {name!r} cannot be created: there are {TABLES_MAX} tables already; drop one first")
        if few and len(self.by_name) >= FEW_TABLES_MAX:
            raise UsageError(
                f"table {name!r} cannot be created: there are {FEW_TABLES_MAX} tables already; drop a table, or first "
                "create one without partitions or keep_before, which raises the limit"
            )
        if partitioning is not None and not partitioning.home and self.next_id > TABLE_ID_MAX:
            raise UsageError(f"table {name!r} cannot have partitions: more than {TABLE_ID_MAX:,} tables were made here")
        info = TableInfo(self._free(name, id_), name, schema, tuple(key), options, partitioning=partitioning)
        # Not by `_with`, which looks at each table: thousands are made one after the other.
        by_name, by_id = self.by_name | {name: info}, self.by_id | {info.id: info}
        return Catalog(info.id + 1, MappingProxyType(by_name), MappingProxyType(by_id), self.by_former_id), info

    def _free(self, name: str, id_: int | None) -> int:
        """The id that a definition of table `name` gets, if it can be `id_`; None: the next free one."""
        if id_ is not None and not self.next_id <= id_ <= GIVEN_ID_MAX:
            raise UsageError(f"table {name!r} cannot get the id {id_}: it may have been used, or is too high")
        return self.next_id if id_ is None else id_

    def drop(self, name: str) -> tuple[Catalog, TableInfo]:
        """This catalog without table `name`, and what that was. Raises UsageError if there is none."""
        info = self.get(name)
        return self._with({key: each for key, each in self.by_name.items() if key != name}, self.next_id), info

    def alter(
        self,
        id_: int,
        change: Alteration,
        index: int,
        new_id: int | None = None,
        *,
        floats: bool = False,
        agreed: bool = False,
    ) -> tuple[Catalog, TableInfo, TableInfo]:
        """This catalog with the table with this id altered by entry `index`; what that is then, and what it was.

        It gets the id `new_id`, or the next free one. `floats`, `agreed`: see `marble.model.alteration.altered`.

        Raises
        ------
        UsageError
            The change cannot be, or the table is another one by now.
        """
        before = self.get(id_)
        if before.id != id_:
            raise UsageError(
                f"table {before.name!r} was altered meanwhile: look it up again, and see what is left to do"
            )
        info = altered(before, change, self._free(before.name, new_id), index, floats=floats, agreed=agreed)
        return self._with({**self.by_name, info.name: info}, info.id + 1), info, before

    def index(self, id_: int, columns: Sequence[str], *, dropped: bool) -> tuple[Catalog, TableInfo]:
        """This catalog with another index of the table with this id, or without one; and that table. The same if there is nothing to do.

        Raises UsageError if the table cannot have it.
        """
        info = self.get(id_)
        index = tuple(columns) if dropped else check_index(info, columns)
        if (index in info.indexes) != dropped:
            return self, info
        if not dropped and len(info.indexes) >= INDEXES_MAX:
            raise UsageError(
                f"table {info.name!r} has {INDEXES_MAX} indexes already, each of which costs every write: drop one"
            )
        kept = tuple(each for each in info.indexes if each != index)
        info = replace(info, indexes=kept if dropped else (*kept, index))
        return self._with({**self.by_name, info.name: info}, self.next_id), info

    def move(self, moves: Mapping[int, Mapping[int, tuple[int, ...]]]) -> Catalog:
        """This catalog with partitions on other nodes, by the home of their tables and their numbers.

        Those of tables that are gone are passed over. Raises UsageError if a table has no such partition.
        """
        tables = dict(self.by_name)
        for info in self.by_name.values():
            voters = moves.get(info.home)
            if voters is None:
                continue
            if info.partitioning is None or max(voters) >= info.partitioning.count:
                raise UsageError(f"table {info.name!r} has no partition {max(voters)}")
            tables[info.name] = replace(info, partitioning=info.partitioning.moved(voters))
        return self._with(tables, self.next_id)

    def load(self, loads: Mapping[int, Mapping[int, int]]) -> Catalog:
        """This catalog when so much is written into partitions, by the home of their tables and their numbers.

        What is gone is passed over.
        """
        tables = {
            info.name: replace(info, partitioning=info.partitioning.loaded(loads[info.home]))
            for info in self.by_name.values()
            if info.partitioning is not None and info.home in loads
        }
        return self._with({**self.by_name, **tables}, self.next_id) if tables else self

    def prefer(self, home: int, node: int, numbers: Sequence[int]) -> Catalog:
        """This catalog when `node` wants to lead these partitions of the tables with this `home`, and no others of them.

        If they are gone nothing changes. Raises UsageError if they have no such partition.
        """
        wished = {}
        for info in self.by_name.values():
            if info.home != home:
                continue
            if info.partitioning is None or max(numbers, default=0) >= info.partitioning.count:
                raise UsageError(f"table {info.name!r} has no partition {max(numbers, default=0)}")
            partitioning = info.partitioning.wished(node, numbers)
            if partitioning != info.partitioning:
                wished[info.name] = replace(info, partitioning=partitioning)
        return self._with({**self.by_name, **wished}, self.next_id) if wished else self

    def split(self, table: int, number: int, source: int, key: bytes | None) -> Catalog:
        """This catalog when split `number` of the table created with the id `table` has begun, or ended (`key` None).

        Meanwhile the target is where the source is. A table that is gone is passed over. Raises UsageError if it cannot split so.
        """
        info = next((info for info in self.by_name.values() if info.origin == table), None)
        if info is None or info.partitioning is None or info.partitioning.ranges is None:
            return self
        old = info.partitioning
        assert old.ranges is not None
        ranges = old.ranges.ended(number) if key is None else old.ranges.begun(old.count, number, source, key)
        if ranges is old.ranges:
            return self
        new = replace(old, ranges=ranges)
        if ranges.split is not None:
            new = new.moved({ranges.split.target: old.voters[source]})
        return self._with({**self.by_name, info.name: replace(info, partitioning=new)}, self.next_id)

    def revised(self, info: TableInfo) -> Catalog:
        """This catalog when the group takes something else into the table `info`, which has the same columns as before."""
        # Not by `_with`, which looks at each table: every step of a distributed transaction comes here.
        by_name, by_id = self.by_name | {info.name: info}, self.by_id | {info.id: info}
        former = self.by_former_id
        if info.lineage is not None:
            former = MappingProxyType({**former, **{each.id: info for each in info.definitions if each is not info}})
        return Catalog(self.next_id, MappingProxyType(by_name), MappingProxyType(by_id), former)

    def passed(self, id_: int) -> Catalog:
        """This catalog when no table can get this id any more."""
        return self._with(dict(self.by_name), id_ + 1) if id_ == self.next_id else self

    def _with(self, tables: dict[str, TableInfo], next_id: int) -> Catalog:
        by_id = {info.id: info for info in tables.values()}
        former = {
            each.id: info for info in tables.values() if info.lineage for each in info.definitions if each is not info
        }
        return Catalog(next_id, MappingProxyType(tables), MappingProxyType(by_id), MappingProxyType(former))

    def get(self, table: str | int) -> TableInfo:
        """The table with this name or id, be it a former one. Raises UsageError, with the nearest name, if there is none."""
        info = (
            self.by_name.get(table) if isinstance(table, str) else self.by_id.get(table) or self.by_former_id.get(table)
        )
        if info is not None:
            return info
        if isinstance(table, str):
            raise UsageError(f"there is no table {table!a}{nearest(table, sorted(self.by_name))}")
        raise UsageError(f"there is no table with id {table}: it has been dropped; look it up by name again")

    def has(self, id_: int) -> bool:
        """Whether there is a table with this id, be it a former one."""
        return id_ in self.by_id or id_ in self.by_former_id

    def at_home(self, home: int) -> TableInfo:
        """A table with this home. Raises UsageError if there is none any more."""
        info = next((info for info in self.by_name.values() if info.home == home and info.partitioning), None)
        if info is None:
            raise UsageError("the table to co-locate with has been dropped: choose another one")
        return info

    def same(self, table: TableInfo) -> TableInfo | None:
        """What `table`, of another catalog of the same history, is in this one."""
        return next((info for info in self.by_name.values() if info.origin == table.origin), None)

    def tables(self) -> list[TableInfo]:
        """All tables, in order of their names."""
        return [self.by_name[name] for name in sorted(self.by_name)]

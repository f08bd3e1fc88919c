"""The next entry of a partition's group, so that it has the tables that group 0 wants there: see `marble.model.partition_tables`.

Rule 1: each step may be proposed again, by another leader too, or one that has not heard the latest of group 0: what was made or dropped
since is recognised by its id, and not made or dropped again.
"""

from __future__ import annotations

from collections.abc import Collection

from marble._core.raft import Proposal
from marble.lsm import payload
from marble.lsm.catalog import Catalog
from marble.model.alteration import Alteration
from marble.model.partition_tables import (
    FIRST_ID,
    alteration_to,
    id_there,
    next_definition,
    next_dropped,
    next_index,
)
from marble.model.schema import TableInfo
from marble.types import EntryKind


def next_step(tables: Collection[TableInfo], next_id: int, there: Catalog) -> Proposal | None:
    """What a group lacks of `tables`, all that lie in it, if it has those in `there`; None if nothing.

    `next_id` is that of the catalog which has `tables`.
    """
    home = next(info.home for info in tables)
    gone = next_dropped(tables, home, next_id, there.by_id.values())
    if gone is not None:
        return removal(gone)
    tables = [info for info in tables if not _is_astray(info, there)]
    lacking = next_definition(tables, home, there.next_id)
    if lacking is not None:
        if lacking.before is None:
            return creation(lacking.definition, home)
        former, id_ = there.get(id_there(lacking.before.id, home)), id_there(lacking.definition.id, home)
        change = alteration_to(lacking.definition, lacking.before)
        kind, body = payload.encode_alteration_of(former, change, id_)
        return Proposal(kind, former.id, body)
    for info in tables:
        found = there.get(id_there(info.id, home))
        index = next_index(info, found)
        if index is not None:
            return Proposal(EntryKind.INDEX_TABLE, found.id, payload.encode_index(index[0], dropped=index[1]))
    for found in there.by_id.values():
        if found.promised is not None and found.promised.number < next_id:
            # What it was for does not come any more.
            called_off = payload.encode_alter_partitioned(Alteration(), found.promised.number)
            return Proposal(EntryKind.ALTER_JOINTLY, found.id, called_off)
    return None


def _is_astray(table: TableInfo, there: Catalog) -> bool:
    """Whether a stranger has dropped `table` in a group, or taken one of its ids. Then it stays as it is."""
    ids = (id_there(each.id, table.home) for each in table.definitions)
    latest = next((id_ for id_ in ids if id_ < there.next_id), None)
    return latest is not None and not (there.has(latest) and there.get(latest).name == table.name)


def removal(there: TableInfo) -> Proposal:
    """The entry that drops a table which a group has."""
    return Proposal(EntryKind.DROP_TABLE, there.id, payload.encode_drop_table(there.name))


def creation(first: TableInfo, home: int) -> Proposal:
    """The entry that makes a table with the definition `first`, with which it was created."""
    body = payload.encode_create_table(first.name, first.schema, first.key, first.options)
    id_ = id_there(first.id, home)
    if id_ == FIRST_ID:
        return Proposal(*payload.creation_of(body), body)
    return Proposal(EntryKind.CREATE_TOGETHER, 0, payload.encode_create_together(body, id_=id_))

"""The changes of several tables that lie together: what an entry did to all of them comes in one dict."""

from __future__ import annotations

from collections.abc import Sequence

from marble.database.changes import TablesChanges
from marble.database.partition_changes import Beginning, FollowedPartitions, begin_each, is_of_another, positions
from marble.errors import UsageError
from marble.model.changes import ChangesRequest
from marble.model.partition_tables import id_there
from marble.model.schema import TableInfo
from marble.router.router import Router


class ChangesTogether(FollowedPartitions, TablesChanges):
    """See `marble.database.Database.changes`. Those of one partition come in the order of its log, and between partitions there is none."""

    def __init__(
        self, tables: Sequence[TableInfo], begin: Beginning, since: Sequence[int | None], timeout_s: float | None
    ) -> None:
        self._names = {id_there(info.id, info.home): info.name for info in tables}
        self._origin = tables[0].home
        self._follow(begin, since, timeout_s)


def follow_together(
    router: Router,
    tables: tuple[TableInfo, ...],
    since: object,
    until: object,
    timeout_s: float | None,
    snapshot: bool,
    before: bool,
) -> ChangesTogether:
    """Follow `tables`, some of which have partitions. Raises UsageError unless all lie together."""
    first = tables[0]
    if {info.home for info in tables} != {first.home} or first.partitioning is None or first.partitioning.ranges:
        raise UsageError(
            "partitioned tables share a feed only if they are co-located, since other changes have no common order: make them "
            "with create_table(..., together_with=...), or follow each table by itself, with Table.changes()"
        )
    if all(is_of_another(info, since) for info in tables):
        if not snapshot:
            raise UsageError(
                f"table {first.name!r} lies elsewhere since that position: begin with snapshot=True, which gives the rows that are there "
                "first"
            )
        since = None
    behind, last = positions(first, since, "since"), positions(first, until, "until")
    begin = begin_each(router, ChangesRequest(tables, snapshot=snapshot, before=before), last)
    return ChangesTogether(tables, begin, behind, timeout_s)

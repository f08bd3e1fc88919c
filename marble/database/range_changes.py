"""Changes of a table whose partitions have ranges of keys: does what `marble.model.followed_ranges` says."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from marble.database.beginnings import begin_together
from marble.database.changes import deadline_of, left_until
from marble.database.partition_changes import Beginning, BegunStreams
from marble.errors import UsageError
from marble.model.changes import ChangesRequest
from marble.model.followed_ranges import NOT_YET, Begin, FollowedRanges, is_restored, unfollowed
from marble.model.key_ranges import KeyRanges, KeySpan
from marble.model.refusals import is_dropped
from marble.model.schema import TableInfo
from marble.router.router import Router
from marble.router.subscription import Subscription


class FollowedKeys:
    """A `marble.database.partition_changes.MovingKeys`. Thread-safe."""

    def __init__(
        self,
        router: Router,
        table: TableInfo,
        until: Sequence[int | None],
        timeout_s: float | None,
        snapshot: bool,
        before: bool,
    ) -> None:
        self._router = router
        self._table = table
        self._until = until
        self._deadline = deadline_of(timeout_s)
        self._snapshot = snapshot
        self._before = before
        self._known: KeyRanges | None = None

    def begin(self, begin: Begin) -> Subscription:
        return self.begin_all([begin])[begin.partition]

    def begin_all(self, begun: Iterable[Begin]) -> dict[int, Subscription]:
        """Follow some partitions, several at a time."""
        left_s = left_until(self._deadline)
        requests = {
            number: ChangesRequest(
                (self._table,), since, self._until[number], left_s, self._snapshot, spans=True, before=self._before
            )
            for number, since in begun
        }
        return begin_together(self._router, self._table, requests)

    def ranges(self, splits: int) -> KeyRanges:
        known = self._known
        if known is None or known.splits < splits:
            known = self._known = self._router.key_routing.after(self._table, splits)
        return known

    def begin_now(self) -> dict[int, Subscription]:
        """Follow what is written from now on."""
        begun: dict[int, Subscription] = {}
        missing: Sequence[int] = self.ranges(0).owners
        try:
            while missing:
                begun |= self.begin_all(Begin(number, None) for number in missing)
                spans = {number: stream.span or KeySpan() for number, stream in begun.items()}
                ranges = self.ranges(max(span.step // 2 for span in spans.values()))
                missing = unfollowed(spans, ranges)
        except BaseException:
            for stream in begun.values():
                stream.close()
            raise
        return begun


def _is_restored_since(router: Router, table: TableInfo, index: int) -> bool:
    """Whether a restore lies behind this index of partition 0. Of a table that is gone no rows could come instead."""
    try:
        return is_restored(index, router.partitions(table).part(0).group.status()["applied_index"])
    except UsageError as error:
        if not is_dropped(error):
            raise
        return False


def begin_ranges(router: Router, request: ChangesRequest, until: Sequence[int | None]) -> Beginning:
    """As `marble.database.partition_changes.begin_each`, of a table with ranges of keys."""
    (table,), snapshot = request.tables, request.snapshot

    def begin(since: Sequence[int | None], timeout_s: float | None) -> BegunStreams:
        keys = FollowedKeys(router, table, until, timeout_s, snapshot, request.before)
        if snapshot and since[0] and _is_restored_since(router, table, since[0]):
            since = [None] * len(since)
        positions = {number: index or NOT_YET for number, index in enumerate(since)}
        if since[0] is None and not snapshot:
            begun = keys.begin_now()
            followed = FollowedRanges(positions | {number: stream.index for number, stream in begun.items()})
        else:
            followed = FollowedRanges(positions | {0: since[0]})
            begun = keys.begin_all(followed.first())
        return BegunStreams(begun, followed, keys)

    return begin

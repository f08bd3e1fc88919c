"""Tables as they were after one entry, kept for a client's query that reads them by several scans.

Invariant: a view is found under the group and the index that it shows, so who asks does not matter, and one that is gone is only an error.
"""

from __future__ import annotations

import secrets
import threading
from collections import defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Final

from marble.lsm.view import TableView

UNREAD_MAX_S: Final = 300.0
"""After so long without a new scan the client is taken to be gone: views keep memory and files."""

HOLDS_MAX: Final = 256
"""Of a group; each keeps as much as a scan of its tables. Beyond it the one goes that was not read for longest."""


@dataclass(slots=True)
class _Hold:
    views: Mapping[str, TableView]
    read_at: float
    moment: int | None


class HeldViews:
    """Those of one node. Thread-safe. Times are monotonic seconds."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._groups: defaultdict[int, dict[str, _Hold]] = defaultdict(dict)

    def __len__(self) -> int:
        with self._lock:
            return sum(map(len, self._groups.values()))

    def hold(self, group: int, views: Iterable[TableView], now: float, moment: int | None = None) -> str:
        """Keep `views`, which may be of the timestamp `moment`. Returns the token that releases them."""
        token = secrets.token_hex(16)
        with self._lock:
            holds = self._groups[group]
            if len(holds) >= HOLDS_MAX:
                del holds[min(holds, key=lambda each: holds[each].read_at)]
            holds[token] = _Hold({view.info.name: view for view in views}, now, moment)
        return token

    def find(
        self, group: int, table: str, index: int | None, now: float, moment: int | None = None
    ) -> TableView | None:
        """`table` after entry `index`, or at the timestamp `moment`, if a query holds that."""
        found = None
        with self._lock:
            for hold in self._groups[group].values():
                view = hold.views.get(table)
                if view is not None and hold.moment == moment and (moment is not None or view.index == index):
                    found, hold.read_at = view, now
        return found

    def release(self, group: int, token: str) -> None:
        """Idempotent."""
        with self._lock:
            self._groups[group].pop(token, None)

    def expire(self, now: float) -> None:
        """Release what nobody has read for `UNREAD_MAX_S`."""
        with self._lock:
            for group, holds in [*self._groups.items()]:
                self._groups[group] = {
                    token: hold for token, hold in holds.items() if now - hold.read_at < UNREAD_MAX_S
                }
                if not self._groups[group]:
                    del self._groups[group]

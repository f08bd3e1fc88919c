"""Tables as they were after one entry, kept for a client's query that reads them by several scans.

Invariant: a view is found under the group and the index that it shows, so who asks does not matter, and one that is gone is only an error.
"""

from __future__ import annotations

import secrets
import threading
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Final

from marble.lsm.view import TableView

UNREAD_MAX_S: Final = 300.0
"""After so long without a new scan the client is taken to be gone: views keep memory and files."""

HOLDS_MAX: Final = 4096
"""Of a node; a query has one for each group that it reads. Beyond it the one goes that was not read for longest."""


@dataclass(slots=True)
class _Hold:
    group: int
    views: Mapping[str, TableView]
    read_at: float


class HeldViews:
    """Those of one node. Thread-safe. Times are monotonic seconds."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._holds: dict[str, _Hold] = {}

    def __len__(self) -> int:
        return len(self._holds)

    def hold(self, group: int, views: Iterable[TableView], now: float) -> str:
        """Keep `views`; returns the token that releases them."""
        token, hold = secrets.token_hex(16), _Hold(group, {view.info.name: view for view in views}, now)
        with self._lock:
            if len(self._holds) >= HOLDS_MAX:
                del self._holds[min(self._holds, key=lambda each: self._holds[each].read_at)]
            self._holds[token] = hold
        return token

    def find(self, group: int, table: str, index: int, now: float) -> TableView | None:
        """`table` after entry `index`, if anybody holds that."""
        found = None
        with self._lock:
            for hold in self._holds.values():
                if hold.group == group and (view := hold.views.get(table)) is not None and view.index == index:
                    found, hold.read_at = view, now
        return found

    def release(self, token: str) -> None:
        """Idempotent."""
        with self._lock:
            self._holds.pop(token, None)

    def expire(self, now: float) -> None:
        """Release what nobody has read for `UNREAD_MAX_S`."""
        with self._lock:
            self._holds = {token: hold for token, hold in self._holds.items() if now - hold.read_at < UNREAD_MAX_S}

"""Wakes those who wait for a lease when an entry about it has been applied, so that nobody has to ask again and again."""

from __future__ import annotations

import threading
from concurrent.futures import Future

from marble.runtime.threads import Outcome


class LeaseWatchers:
    """Futures by the name of a lease. `note` and `tell` belong to the applying thread; `watch` to any."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._waiting: dict[str, list[Future[None]]] = {}
        self._changed: set[str] = set()

    def watch(self, name: str) -> Future[None]:
        """A future that ends with the next news of `name`. One that was cancelled is forgotten with the next call."""
        future: Future[None] = Outcome()
        with self._lock:
            waiting = [each for each in self._waiting.get(name, ()) if not each.done()]
            self._waiting[name] = [*waiting, future]
        return future

    def note(self, name: str) -> None:
        """An entry about `name` is being applied."""
        self._changed.add(name)

    def tell(self) -> None:
        """What was noted can be read now."""
        if self._changed:
            names, self._changed = self._changed, set()
            with self._lock:
                waiting = [self._waiting.pop(name, []) for name in names]
            _end(waiting)

    def tell_all(self) -> None:
        """Anything may be otherwise now."""
        with self._lock:
            waiting, self._waiting = list(self._waiting.values()), {}
        self._changed.clear()
        _end(waiting)


def _end(waiting: list[list[Future[None]]]) -> None:
    for futures in waiting:
        for future in futures:
            if future.set_running_or_notify_cancel():
                future.set_result(None)

"""A queue of actions for one thread, which native threads can wake."""

from collections.abc import Callable
from typing import Self, final

@final
class Actions:
    """Any thread may put; one gets. A `Reminder` puts a call of ``reminded`` with its number."""

    reminded: Callable[[int], None]

    def put(self, action: Callable[[], None]) -> None: ...
    def get(self, timeout: float = 0.0) -> Callable[[], None]:
        """The oldest. Raises `queue.Empty` if none comes within so many seconds, or sooner."""

    def qsize(self) -> int:
        """How many can be had at once, at least."""

@final
class Reminder:
    """To call it runs no Python, and so no handler of a signal. Native threads do without Python's lock, too."""

    def __new__(cls, actions: Actions, number: int) -> Self: ...
    def __call__(self) -> None: ...

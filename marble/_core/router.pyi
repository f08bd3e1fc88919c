"""The caller's side of a change: its pending result, the order of a caller's changes, and the write queue of a group."""

from collections.abc import Callable, Generator, Iterable
from typing import Any, Final, Protocol, Self, final, type_check_only

import pyarrow as pa
from typing_extensions import disjoint_base

from marble._core.rows import PlainTable
from marble.errors import UnavailableError

WAITS: Final[int]
MAY_BLOCK: Final[int]
NEVER_BLOCKS: Final[int]
"""What the thread that flushes a link can afford; see ``threads/send_mode.hpp``."""

@type_check_only
class Link(Protocol):
    """One ordered way from a write queue to a leader. After it has failed an entry, the queue asks for another link."""

    def send(
        self, entry: Entry, kind: int, table_id: int, session: int, sequence: int, data: pa.RecordBatch | pa.Buffer
    ) -> Exception | None:
        """Take an entry without blocking, and `Entry.answer` it later. Or return the error with which it is refused.

        `table_id`: of the rows of a WRITE or DELETE; of a payload, the highest that it names.
        """

    def flush(self, mode: int) -> None:
        """Send what was taken."""

class Resend(UnavailableError):
    """An entry had no effect, and can be sent again on another link."""

@disjoint_base
class Pending:
    """A result that is not known yet. When it is started, `action` is called with it, and must see that it is finished."""

    deadline: float
    """By ``time.monotonic()``."""
    key: object
    """Says which changes may run beside it; see ``router/sequencer.pxi``. None: none."""

    def __init__(self, action: Callable[[Pending], object] | None = None) -> None: ...
    @property
    def done(self) -> bool: ...
    @property
    def error(self) -> BaseException | None: ...
    @property
    def value(self) -> int:
        """What applying the entry gave."""

    @property
    def nbytes(self) -> int: ...
    def finish(self, index: Any = None, error: BaseException | None = None) -> None:
        """Idempotent."""

    def result(self) -> Any:
        """The log index, once it is `done`; or raise its error."""

    def then(self, callback: Callable[[Pending], object]) -> None:
        """Call `callback` when it is done. That runs on a thread that delivers answers, so it must not block."""

    def join(self, timeout_s: float = ...) -> bool:
        """Wait until it is `done`. False: not within about `timeout_s` seconds."""

@final
class Request(Pending):
    """A change of one group: rows, keys, an entry's payload, or anything with a ``size`` that its links take.

    Parameters
    ----------
    route
        Kept alive until it is done; see `WriteQueue.fail`.
    batching
        The table, if these rows may share an entry with others.
    mark
        Converts the log index for the caller.
    """

    def __init__(
        self,
        queue: WriteQueue,
        kind: int,
        table_id: int,
        data: pa.RecordBatch | pa.Buffer | Any,
        route: object = None,
        batching: PlainTable | None = None,
        key: object = None,
        mark: Callable[[int], int] | None = None,
        conditional: bool = False,
    ) -> None: ...

@final
class Fanout(Pending):
    """Starts `children` together, and is done when all are. `combine` makes its result; by default it is the first one's."""

    def __init__(self, children: list[Any], combine: Callable[[list[Any]], int] | None = None) -> None: ...
    @property
    def children(self) -> list[Pending]: ...

@final
class Procedure(Pending):
    """Starts what the generator `steps` yields, and resumes it when that is done. Steps inherit its deadline."""

    def __init__(self, steps: Generator[Pending, None, Any], nbytes: int = 0) -> None: ...

@final
class Sequencer:
    """Starts changes in order, each with a deadline of `timeout_s` seconds.

    Without `by_key`, all changes may run beside each other, `running_max` at a time. `clock` replaces ``time.monotonic``
    for callers that do not block.
    """

    def __new__(
        cls, timeout_s: float, *, by_key: bool = True, running_max: int = ..., clock: Callable[[], float] | None = None
    ) -> Self: ...
    @property
    def count(self) -> int:
        """Of the changes that are not done."""

    def run(self, change: Pending) -> Any:
        """Start `change`, wait for it, and return its result. If the wait is interrupted, the change goes on."""

    def submit(self, change: Pending, may_block: bool = True) -> None:
        """Start `change`. If it `may_block`, first wait while too many are unanswered; raises LimitError after the deadline."""

    def through(self, change: Pending) -> Pending:
        """`change`, which waits for its turn here when it is started."""

    def hold(self, change: Pending) -> None:
        """Start nothing more until `change` is done. If that has yet to start here, it fails instead."""

    @property
    def is_held(self) -> bool:
        """Whether a new change would have to wait."""

    def drain(self, timeout_s: float) -> bool:
        """Wait until all changes are done. False: not in time."""

@final
class Entry:
    """One or more requests on their way into one log entry."""

    @property
    def number(self) -> int:
        """Its place in its queue."""

    @property
    def is_quiet(self) -> bool:
        """Whether its callers all block, so that `answer` runs no Python code."""

    def answer(self, index: Any, value: int = 0, error: BaseException | None = None) -> None:
        """End the present attempt. `flush_answered` must follow."""

@final
class WriteQueue:
    """The requests to one group; see ``router/write_queue.pxi``. Times are those of `clock`, by default ``time.monotonic``.

    Parameters
    ----------
    connect
        Called with the queue and a send mode when it needs a link. It must not block, and must see that `attach` or
        `connect_failed` is called.
    watcher
        Called with the queue when `expire` must be called regularly, until that returns False.
    timeout_s
        For how long a queue may have no answer before requests expire for which no caller blocks.
    ordered
        False: requests are sent at once, and may pass each other.
    """

    def __new__(
        cls,
        connect: Callable[[WriteQueue, int], object],
        watcher: Callable[[WriteQueue], object],
        timeout_s: float,
        *,
        ordered: bool = True,
        clock: Callable[[], float] | None = None,
    ) -> Self: ...
    @property
    def ordered(self) -> bool: ...
    @property
    def session(self) -> int:
        """In which entries get their request ids; 0 if there is none."""

    @property
    def failures(self) -> int:
        """Links and connection attempts that have failed since the last answer."""

    @property
    def last_error(self) -> Exception | None: ...
    @property
    def is_idle(self) -> bool: ...
    def open_session(self, session: int, sequence: int) -> None:
        """Number entries in `session` from now on, beginning after `sequence`."""

    def attach(self, link: Link, retried: tuple[type[Exception], ...], entry_bytes_max: int, mode: int = ...) -> None:
        """Send over `link`. Entries that fail with one of the errors `retried` go to the next link."""

    def connect_failed(self, error: Exception | None, now: float) -> None:
        """There is no link yet. `error` says why; None: as before."""

    def fail(self, error: Exception, route: object = None) -> None:
        """Fail the requests that wait for a link. With a `route`, only its own, and their earlier attempts do not matter."""

    def routes(self) -> set[Any]:
        """Of the requests that wait for a link."""

    def first_deadline(self) -> float:
        """Of the first request that waits for a link; minus infinity if there is none."""

    def expire(self, now: float) -> bool:
        """Fail the requests whose time is over. Returns whether any are left."""

    def close(self, error: Exception) -> None:
        """Fail all requests, now and later. Those that may take effect get OutcomeUnknownError instead."""

def flush_answered(entries: Iterable[Entry]) -> None:
    """Wake the callers of `entries`, and send what may follow them."""

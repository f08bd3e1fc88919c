"""The acks of a DoPut on their way out: most clients read none before they close, and some write for days.

Rule 1: whoever puts an ack here does not wait for the client. What it leaves unread is kept up to `UNREAD_MAX`; after that the stream gets
no more acks, so that none is missing between two others, and the status of the call stands for the rest.

One thread ("marble-unread-…"), for the length of the ``with`` block; it ends with the last ack, or with the call.
"""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable
from types import TracebackType
from typing import Final

from marble.runtime.threads import Thread

UNREAD_MAX: Final = 65_536
"""Acks that wait here, of some 100 bytes each; gRPC holds a few megabytes more. Who reads them at all reads them long before."""


class Acks:
    """Writes what `put` is given, in order.

    Parameters
    ----------
    name
        For the thread, e.g. the table's name.
    write
        Sends one ack; may block as long as the client does not read, and raises when the client is gone.
    """

    def __init__(self, name: str, write: Callable[[bytes], None]) -> None:
        self._write = write
        self._state = threading.Condition()
        self._waiting: deque[bytes] = deque()
        self._full = False
        self._ended = False
        self._error: Exception | None = None
        self._thread = Thread(f"marble-unread-{name}", self._run)

    def __enter__(self) -> Acks:
        self._thread.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        """Wait until all is written, or the client is gone."""
        with self._state:
            self._ended = True
            self._state.notify_all()
        self._thread.join()

    def put(self, ack: bytes) -> None:
        """Have `ack` written. Raises what an earlier one met, if that could not be."""
        with self._state:
            if self._error is not None:
                raise self._error
            self._full = self._full or len(self._waiting) >= UNREAD_MAX
            if not self._full:
                self._waiting.append(ack)
                self._state.notify_all()

    def _run(self) -> None:
        while True:
            with self._state:
                self._state.wait_for(lambda: self._waiting or self._ended)
                if not self._waiting:
                    return
                ack = self._waiting.popleft()
            try:
                self._write(ack)
            except Exception as error:
                # `put` tells whoever answers the batches; at the end of the stream there is nobody left to tell.
                with self._state:
                    self._error = error
                    self._waiting.clear()
                return

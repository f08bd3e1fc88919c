"""A scan that has given out rows goes on at another node when its own falls silent.

Rule 1: the rest is of the very same state, in which all replicas have the same rows in the same order.
Rule 2: the silent node is left only when another one has begun to give that state. Until then it may come back.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator

import pyarrow as pa

from marble.client.watchdog import OpenScan
from marble.errors import MarbleError, UnavailableError
from marble.runtime.deadlines import within
from marble.runtime.threads import set_aside

Begin = Callable[[], tuple[OpenScan, Iterator[pa.RecordBatch]]]


class MovingScan:
    """One thread takes its `batches`, and the watchdog has it `leave`.

    Parameters
    ----------
    scan
        Its stream.
    again, patience_s
        Begins the same from its first row, at the same index; and how long that may take.
    """

    def __init__(self, scan: OpenScan, again: Begin, patience_s: float) -> None:
        self._scan = scan
        self._again = again
        self._patience_s = patience_s
        self._moving = threading.Lock()
        self._is_decided = False
        self._elsewhere: Iterator[pa.RecordBatch] | None = None

    def leave(self) -> None:
        """Have its stream cancelled if another node can give the rest. Does not wait."""
        if not (self._is_decided or self._moving.locked()):
            set_aside("marble-scan-move", self._move)

    def _move(self) -> None:
        with self._moving:
            if self._is_decided:
                return
            try:
                with within(self._patience_s):
                    successor, batches = self._again()
            except MarbleError as error:
                # After an election the watchdog comes again. Any other error says that the state is not kept.
                self._is_decided = not isinstance(error, UnavailableError)
                return
            self._is_decided, self._scan.successor = True, successor
            if (reader := self._scan.reader) is None or not successor.schema.equals(self._scan.schema):
                successor.cancel()
                return
            self._elsewhere = batches
            reader.cancel()

    def batches(self, own: Iterator[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
        """Those of its `own` stream, and then the rest."""
        given = 0
        try:
            for batch in own:
                given += batch.num_rows
                yield batch
            return
        except UnavailableError:
            if self._elsewhere is None:
                raise
        for batch in self._elsewhere:
            if given < batch.num_rows:
                yield batch.slice(given)
            given = max(0, given - batch.num_rows)

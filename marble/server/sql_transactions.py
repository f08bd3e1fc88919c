"""Flight SQL transactions, in which statements may only read.

If a node offered no transactions, DB-API drivers would fall back to autocommit and turn ``rollback()`` into a no-op.

Invariant: a rollback succeeds only if the transaction has changed nothing. A changing statement carries its transaction's id and is
refused. ADBC's driver sends an ingestion without that id, so the node remembers which connections have ingested rows, and when.
"""

from __future__ import annotations

import secrets
import threading
from typing import Any, Final

from marble.errors import UsageError
from marble.sql.statements import is_query

CONNECTIONS_MAX: Final = 4096
"""How many connections' last ingestions are remembered."""

ROLLBACK: Final = 2
"""The ``action`` of an ActionEndTransactionRequest."""


def check_read_only(command: Any, text: str | None) -> None:
    """Raise UsageError if a command in a transaction would change rows. `text` is its statement; None for an ingestion."""
    if command.transaction_id and (text is None or not is_query(text)):
        raise UsageError(
            "a change cannot be rolled back, so it is refused inside a transaction: connect with autocommit=True, "
            "which commits each statement by itself"
        )


class Transactions:
    """Issues transaction ids and checks rollbacks. An open transaction has no state at the node. Thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._run = secrets.token_hex(8)
        self._ingestions = 0
        self._last: dict[str, int] = {}
        """The number of each connection's last ingestion, oldest first."""
        self._forgotten = 0

    def begin(self, connection: str) -> bytes:
        """Return the id of a new transaction."""
        return f"{self._run} {self._ingestions} {connection}".encode()

    def ingested(self, connection: str) -> None:
        """Record that an ingestion has changed a table, or may have."""
        with self._lock:
            self._ingestions += 1
            self._last.pop(connection, None)
            self._last[connection] = self._ingestions
            if len(self._last) > CONNECTIONS_MAX:
                self._forgotten = self._last.pop(next(iter(self._last)))

    def check_rollback(self, transaction_id: bytes, connection: str) -> None:
        """Raise UsageError unless the transaction has certainly changed nothing."""
        run, _, rest = transaction_id.decode(errors="replace").partition(" ")
        began, _, first_connection = rest.partition(" ")
        with self._lock:
            if run != self._run or not began.isdecimal() or int(began) < self._forgotten:
                raise UsageError(
                    "cannot roll back: this node does not know the transaction, and any rows that it ingested stay. Connect again"
                )
            if max(self._last.get(each, 0) for each in (connection, first_connection)) > int(began):
                raise UsageError(
                    "cannot roll back: ingested rows are committed at once, and stay. Connect again, and delete them if need be"
                )

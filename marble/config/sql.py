"""Whether clients may query a node in SQL, and how much of it: the table ``[node.sql]``."""

from __future__ import annotations

from dataclasses import dataclass

from marble.config.values import check_int


@dataclass(frozen=True, slots=True)
class SqlConfig:
    """Flight SQL at the node's port: the table ``[node.sql]``. Without it there is none.

    Parameters
    ----------
    timeout_ms
        A query that takes longer is killed.
    memory_bytes_max
        The memory that all running queries may use together. The operating system enforces it.
    result_bytes_max
        The maximum size of one query's result, as Arrow data.

    Raises
    ------
    UsageError
        If a value is malformed.
    """

    timeout_ms: int = 60_000
    memory_bytes_max: int = 1 << 30
    result_bytes_max: int = 256 << 20

    def __post_init__(self) -> None:
        check_int("[node.sql] timeout_ms", self.timeout_ms, 1, 86_400_000)
        check_int("[node.sql] memory_bytes_max", self.memory_bytes_max, 64 << 20, 1 << 50)
        check_int("[node.sql] result_bytes_max", self.result_bytes_max, 1024, 1 << 40)

"""Bytes behind their checksum: for files that are not synced, of which a part may be missing after a crash."""

from __future__ import annotations

from typing import Final

from marble._core.rows import Xxh3Name

_NAME_BYTES: Final = 32


def seal(data: bytes) -> bytes:
    """`data` behind its checksum."""
    return _name(data) + data


def unseal(kept: bytes) -> bytes:
    """The inverse of `seal`; nothing if it is damaged, or nothing."""
    data = kept[_NAME_BYTES:]
    return data if data and _name(data) == kept[:_NAME_BYTES] else b""


def _name(data: bytes) -> bytes:
    total = Xxh3Name()
    total.update(data)
    return total.name().encode()

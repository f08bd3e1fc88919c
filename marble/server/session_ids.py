"""Session ids that other clients cannot guess, and that show which client opened the session.

An id is a random number followed by a tag, which hashes that number with the owner. Writes need only the id, so that a client can retry
them after its token has been replaced. Closing a session also needs the owner's identity.
"""

from __future__ import annotations

import hashlib
import secrets
from typing import Final

ID_BITS: Final = 53
"""Ids are sent as JSON numbers, which many languages read as doubles."""

TAG_BITS: Final = 16


def owner_of(identity: str) -> str:
    """The form of a client's identity that `new_id` takes. It does not reveal a token."""
    return hashlib.sha256(b"session owner " + identity.encode()).hexdigest()


def new_id(owner: str) -> int:
    """A new session id for `owner`. Never 0."""
    number = 1 + secrets.randbelow(2 ** (ID_BITS - TAG_BITS) - 1)
    return _tagged(number, owner)


def belongs_to(session: int, owner: str) -> bool:
    """Whether `new_id` made `session` for `owner`."""
    return _tagged(session >> TAG_BITS, owner) == session


def _tagged(number: int, owner: str) -> int:
    digest = hashlib.sha256(f"{number} {owner}".encode()).digest()
    return number << TAG_BITS | int.from_bytes(digest[: TAG_BITS // 8])

"""Leases: who may do something that only one may do at a time. Part of the replicated state.

Invariant: at any index a name has at most one holder, and what is granted later has a larger token.

Rule 1: time is the time that entries carry, never less than that of an earlier entry. A lease is over from the first entry on whose time
has reached its end, whatever any clock says.
Rule 2: a holder is a number that the caller draws. Whoever asks again under the same number gets the same answer, so every call may be
repeated.
"""

from __future__ import annotations

import enum
import re
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace
from typing import Final

import pyarrow as pa

from marble.errors import CorruptionError, UsageError
from marble.model.schema import CONTROL_CHARACTERS, TableInfo

LEASES_MAX: Final = 65_536
"""At a time: more than partitions that one cluster hands out."""

NAME_BYTES_MAX: Final = 256
OWNER_BYTES_MAX: Final = 256
TTL_US_MIN: Final = 1_000_000
"""Clocks of a cluster may differ by about as much."""
TTL_US_MAX: Final = 7 * 86_400_000_000

_CONTROL: Final = re.compile(CONTROL_CHARACTERS)

LEASES: Final = TableInfo(
    0,
    "leases",
    pa.schema([pa.field("name", pa.string(), nullable=False), pa.field("token", pa.uint64(), nullable=False)]),
    ("name",),
)
"""What conditions on leases look at, as if it were a table: it has a row for each that is held. No table has this number."""


class LeaseGoneError(UsageError):
    """The partition that kept a lease is no more."""


class LeaseAction(enum.IntEnum):
    """What a LEASE entry does. The numbers are on disk and on the wire: never reuse one."""

    TAKE = 1
    """Answers the token; or, negative, for how many microseconds somebody else has the lease yet."""
    RENEW = 2
    """Answers the token, or 0: the lease is over."""
    RELEASE = 3
    """Answers the token, or 0: the lease was over."""


@dataclass(frozen=True, slots=True)
class LeaseRequest:
    """What is asked.

    - ``holder``: who asks, a number drawn for each lease; not 0.
    - ``owner``: the same for people.
    """

    action: LeaseAction
    name: str
    holder: int
    ttl_us: int = TTL_US_MIN
    owner: str = ""


@dataclass(frozen=True, slots=True)
class HeldLease:
    """One that was granted by entry ``token``, and is over at ``until_us``."""

    name: str
    token: int
    holder: int
    until_us: int
    owner: str


def check_request(request: LeaseRequest) -> LeaseRequest:
    """Return `request` if it may be made, else raise UsageError."""
    name = request.name
    if (
        not isinstance(name, str)
        or not 1 <= len(name.encode("utf-8", "replace")) <= NAME_BYTES_MAX
        or _CONTROL.search(name)
    ):
        raise UsageError(
            f"a lease needs a name of 1 to {NAME_BYTES_MAX} bytes without control characters, not {ascii(name)[:80]}"
        )
    if len(request.owner.encode("utf-8", "replace")) > OWNER_BYTES_MAX or _CONTROL.search(request.owner):
        raise UsageError(f"lease {name!a}: the owner has at most {OWNER_BYTES_MAX} bytes without control characters")
    if not TTL_US_MIN <= request.ttl_us <= TTL_US_MAX:
        raise UsageError(
            f"lease {name!a}: ttl_s must be from {TTL_US_MIN // 1_000_000} to {TTL_US_MAX // 1_000_000:,} seconds, not "
            f"{request.ttl_us / 1_000_000:g}"
        )
    if not 0 < request.holder < 1 << 64:
        raise UsageError(f"lease {name!a}: its holder must have a number")
    return request


class Leases:
    """All leases of one group. One thread changes them; `get` may be called on any."""

    def __init__(self) -> None:
        self._held: dict[str, HeldLease] = {}

    def __len__(self) -> int:
        return len(self._held)

    def __iter__(self) -> Iterator[HeldLease]:
        """All that `get` finds."""
        return iter(self._held.values())

    def get(self, name: str) -> HeldLease | None:
        """The lease as the last entry about it left it; its time may be over."""
        return self._held.get(name)

    def act(self, request: LeaseRequest, index: int, time_us: int) -> int:
        """Do what entry `index` asks at `time_us`; see `LeaseAction` for the answers. Raises UsageError if there are too many leases."""
        held = self.current(request.name, time_us)
        own = held is not None and held.holder == request.holder
        if request.action is LeaseAction.RELEASE:
            return self._held.pop(request.name).token if own else 0
        if held is not None and own:
            self._held[request.name] = replace(held, until_us=time_us + request.ttl_us)
            return held.token
        if request.action is LeaseAction.RENEW:
            return 0
        if held is not None:
            return time_us - held.until_us
        if len(self._held) >= LEASES_MAX:
            self._held = {each.name: each for each in self._living(time_us)}
            if len(self._held) >= LEASES_MAX:
                raise UsageError(f"lease {request.name!a}: there are {LEASES_MAX} leases already: release some")
        self._held.pop(request.name, None)
        self._held[request.name] = HeldLease(
            request.name, index, request.holder, time_us + request.ttl_us, request.owner
        )
        return index

    def current(self, name: str, time_us: int) -> HeldLease | None:
        """The lease that somebody has at `time_us`."""
        held = self._held.get(name)
        return None if held is None or held.until_us <= time_us else held

    def _living(self, time_us: int) -> Iterator[HeldLease]:
        return (held for held in self._held.values() if held.until_us > time_us)

    def state(self, time_us: int) -> pa.RecordBatch | None:
        """All that somebody has, as rows of `STATE_SCHEMA`; None if there are none."""
        held = sorted(self._living(time_us), key=lambda each: each.token)
        columns = [pa.array([getattr(each, field.name) for each in held], field.type) for field in STATE_SCHEMA]
        return pa.RecordBatch.from_arrays(columns, schema=STATE_SCHEMA) if held else None

    @staticmethod
    def of(batches: Iterable[pa.RecordBatch], index: int) -> Leases:
        """The leases of which `state` gave out `batches`, at entry `index`. Raises CorruptionError."""
        leases = Leases()
        for batch in batches:
            if any(column.null_count for column in batch.columns):
                raise CorruptionError("leases of a snapshot have nulls: do not use this snapshot")
            for row in batch.to_pylist():
                held = HeldLease(**row)
                if held.name in leases._held or not 0 < held.token <= index:
                    raise CorruptionError("leases of a snapshot make no sense: do not use this snapshot")
                leases._held[held.name] = held
        return leases


STATE_SCHEMA: Final = pa.schema(
    [
        pa.field("name", pa.string(), nullable=False),
        pa.field("token", pa.uint64(), nullable=False),
        pa.field("holder", pa.uint64(), nullable=False),
        pa.field("until_us", pa.uint64(), nullable=False),
        pa.field("owner", pa.string(), nullable=False),
    ]
)
"""Leases as rows, by token."""

"""The JSON bodies of Flight actions; `marble.server.actions.ACTIONS` documents them."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta

from marble.lsm.catalog import GIVEN_ID_MAX
from marble.model.partitioning import PARTITIONS_MAX
from marble.transport.wire.json_values import Message, NodeId, Positive, Unsigned

type Seconds = Annotated[float, Meta(ge=0)]


class AlterTable(Message):
    name: str
    id: Positive
    change: bytes


class AlterJointly(Message):
    name: str
    id: Unsigned
    number: Annotated[int, Meta(ge=0, le=GIVEN_ID_MAX)]
    change: bytes


class IndexTable(Message):
    name: str
    id: Positive
    columns: list[str]
    dropped: bool


class DropTable(Message):
    name: str


class AnnounceMoment(Message):
    name: str
    moment: Unsigned


class HoldTables(Message):
    ids: set[Unsigned]
    moment: Unsigned | None = None


class Token(Message):
    token: str


class PreferPartitions(Message):
    name: str
    node: NodeId
    partitions: list[Annotated[int, Meta(ge=0, lt=PARTITIONS_MAX)]]


class AwaitLease(Message):
    name: str
    free_s: Seconds
    wait_s: Seconds
    waited_s: Seconds | None = None


class OpenSession(Message):
    owner: str | None = None


class CloseSession(Message):
    session: Positive


class Tables(Message):
    consistency: str = "linearizable"
    name: str | None = None
    history: bool = False


class Members(Message):
    consistency: str = "linearizable"


class TransferLeadership(Message):
    to: NodeId


class Status(Message):
    brief: bool = False


class Picture(Message):
    after: float = -1.0


class BeginBackup(Message):
    groups: Annotated[list[Unsigned], Meta(min_length=1)]
    confirmed: bool = True


class ReadBackup(Message):
    token: str
    path: str
    offset: Unsigned
    bytes: Positive


class NoteBackup(Message):
    made_us: Positive


class Restore(Message):
    id: Positive

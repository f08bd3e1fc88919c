"""Small calls of any kind about any table, as a client in another language may get them wrong: what is acknowledged takes effect.

A node that finds otherwise stops.
"""

from __future__ import annotations

import contextlib
import itertools
import json
import os
from collections.abc import Callable
from random import Random
from time import monotonic

import pyarrow as pa
import pyarrow.flight as fl
import pytest
from server.cluster import PATIENT, WAIT_S, Cluster, eventually
from server.test_calls import ANSWER, CALL
from server.test_subscriptions import Follower, waits_by_call

import marble
from marble.client.leader_client import act, open_session
from marble.lsm import payload
from marble.transport.link.pool import ClientPool, GroupClients
from marble.transport.wire.acks import Stamp
from marble.transport.wire.tables import CALLS
from marble.types import EntryKind

SEED = int(os.environ.get("MARBLE_TEST_SEED", "0")) or int.from_bytes(os.urandom(4), "big")
STEPS = 40 * int(os.environ.get("MARBLE_TEST_STEPS", "25"))

SCHEMA = pa.schema([("id", pa.int64()), ("value", pa.int64())])
TABLES = {
    "plain": {},
    "merged": {"merge": {"value": "sum"}},
    "expiring": {"ttl": 60, "ttl_column": "value"},
    "indexed": {"index": ["value"], "keep_before": True},
    "divided": {"partitions": 2},
    "ranged": {"partitions": 2, "partition_by": marble.ranges},
    "altered": {},
    "dropped": {},
}
CHANGES = [EntryKind.WRITE, EntryKind.DELETE, EntryKind.TRANSACTION]


def some_payload(random: Random, kind: int, tables: list[int]) -> bytes:
    if kind in payload.TOGETHER and random.random() < 0.9:
        kinds = random.choices([*payload.OPERATION_KINDS, *CHANGES[:2] * 3], k=random.choice([0, 1, 1, 1, 2, 3]))
        parts = [
            payload.Operation(each, random.choice(tables), pa.py_buffer(some_payload(random, each, tables)))
            for each in kinds
        ]
        return encode_parts(parts)
    count = random.choice([0, 1, 1, 1, 1, 3])
    columns = [pa.array(random.choices([1, 2, -(2**63), 2**63 - 1] * 4 + [None], k=count), pa.int64()) for _ in "ab"]
    if random.random() < 0.05:
        columns = [
            pa.array(["name"] * count),
            pa.array([1] * count, pa.uint64()),
        ]  # As those of leases, which are table 0.
    width = (1 if kind == EntryKind.DELETE else 2) if random.random() < 0.9 else random.choice([1, 2])
    body = bytearray(payload.encode_rows(pa.record_batch(columns[:width], SCHEMA.names[:width])))
    if random.random() < 0.1:
        body[random.randrange(len(body))] ^= 1 << random.randrange(8)
    return bytes(body)


def encode_parts(parts: list[payload.Operation]) -> bytes:
    """Without the checks of who means well."""
    columns = [[part.kind for part in parts], [part.table for part in parts], [bytes(part.payload) for part in parts]]
    return bytes(payload.encode_rows(pa.record_batch(columns, schema=payload.TRANSACTION_SCHEMA)))


def answer_to(number: int, reader: fl.FlightStreamReader) -> tuple[int, int]:
    """Its index and its outcome. Earlier lines may end meanwhile."""
    while True:
        said = reader.read_chunk().app_metadata.to_pybytes()
        while said:
            answered, index, outcome, size, _ = ANSWER.unpack_from(said)
            if answered == number:
                return index, outcome
            said = said[ANSWER.size + size :]


@pytest.mark.parametrize("kind", CHANGES)
def test_nan_in_a_key_and_null_in_a_list_are_not_acknowledged(make_cluster: Callable[..., Cluster], kind: int) -> None:
    server = make_cluster(1, **PATIENT).servers[1]
    schema = pa.schema([("at", pa.float32()), ("vector", pa.list_(pa.field("item", pa.int8(), nullable=False)))])
    table = server.database.create_table("t", schema, ["at"])
    with fl.connect(f"grpc://{server.endpoint}") as client:
        session, numbers = open_session(client, monotonic() + WAIT_S), itertools.count(1)
        writer, reader = client.do_exchange(fl.FlightDescriptor.for_path(*CALLS), fl.FlightCallOptions(timeout=WAIT_S))
        writer.begin(pa.schema([]))
        reader.read_chunk()

        def is_taken(at: float, vector: list[int | None]) -> bool:
            rows = pa.record_batch([[at], [vector]], schema=schema)
            body, about = payload.encode_rows(rows.select([0]) if kind == EntryKind.DELETE else rows), table.info.id
            if kind == EntryKind.TRANSACTION:
                body, about = encode_parts([payload.Operation(EntryKind.WRITE, about, body)]), 0
            number = next(numbers)
            writer.write_metadata(CALL.pack(number, session, number, 0, about, kind, len(body), 1) + bytes(body))
            index, outcome = answer_to(number, reader)
            return outcome in (0, 3) and index < 2**63

        eventually(lambda: is_taken(1, [1]), "a change that is taken")
        assert not is_taken(float("nan"), [1])
        assert is_taken(2, [None]) == (kind == EntryKind.DELETE)
        writer.close()
    assert table.count_rows() == (kind != EntryKind.DELETE)
    assert server.failure is None


def test_what_is_acknowledged_takes_effect(make_cluster: Callable[..., Cluster]) -> None:
    print(f"repeat with MARBLE_TEST_SEED={SEED}")
    random, server = Random(SEED), make_cluster(1, **PATIENT).servers[1]
    db = server.database
    infos = [db.create_table(name, SCHEMA, ["id"], **options).info for name, options in TABLES.items()]
    db.table("altered").alter(add={"more": pa.int64()})
    db.drop_table("dropped")
    groups = [0, 0, 0, *(info.group(number) for info in infos if info.partitioning for number in range(2))]
    taken = 0
    with fl.connect(f"grpc://{server.endpoint}") as client:
        # Each group gives out its own numbers.
        sessions = {
            group: open_session(GroupClients(ClientPool(), group).get(server.endpoint), monotonic() + WAIT_S)
            for group in groups
        }
        writer, reader = client.do_exchange(fl.FlightDescriptor.for_path(*CALLS), fl.FlightCallOptions(timeout=WAIT_S))
        writer.begin(pa.schema([]))
        reader.read_chunk()
        for number in range(1, STEPS):
            group = random.choice(groups)
            kind = random.choice(CHANGES) if random.random() < 0.9 else random.choice([*EntryKind])
            tables = random.choices([0, *range(len(TABLES) + 3)] if group == 0 else [0, 1, 1, 1, 1, 2], k=2)
            table = tables[0] if kind in CHANGES[:2] or random.random() < 0.1 else 0
            body = some_payload(random, kind, tables)
            writer.write_metadata(CALL.pack(number, sessions[group], number, group, table, kind, len(body), 1) + body)
            index, outcome = answer_to(number, reader)
            assert server.failure is None
            taken += outcome in (0, 3) and index < 2**63
        writer.close()
    for info in db.tables():
        db.table(info.name).count_rows()  # All has been applied then.
    assert server.failure is None
    assert taken > STEPS / 10


@pytest.mark.parametrize("repeated_by", ["call", "action", "another stream"])
def test_a_first_attempt_that_its_repeat_has_overtaken_is_no_change(
    make_cluster: Callable[..., Cluster], repeated_by: str
) -> None:
    """It waits in the client while a disk stalls, its caller loses patience, and then it leaves all the same."""
    server = make_cluster(1, **PATIENT).servers[1]
    url = f"grpc://{server.endpoint}"
    with marble.connect(url) as db, fl.connect(url) as client, contextlib.ExitStack() as stack:
        table = db.create_table("t", SCHEMA, ["id"])
        session = open_session(client, monotonic() + WAIT_S)

        def body(value: int) -> bytes:
            rows = payload.encode_rows(pa.record_batch([[1], [value]], SCHEMA))
            return encode_parts([payload.Operation(EntryKind.WRITE, table.info.id, rows)])

        def stream() -> Callable[[int, bool], int]:
            options = fl.FlightCallOptions(timeout=WAIT_S)
            writer, reader = client.do_exchange(fl.FlightDescriptor.for_path(*CALLS), options)
            stack.callback(writer.close)
            writer.begin(pa.schema([]))
            reader.read_chunk()

            def send(value: int, first: bool) -> int:
                head = CALL.pack(value, session, value, 0, 0, EntryKind.TRANSACTION, len(body(value)), first)
                writer.write_metadata(head + body(value))
                return answer_to(value, reader)[0]

            return send

        send = stream()
        follower = Follower(stack.enter_context(table.changes()))

        def followed(index: int) -> None:
            eventually(lambda: follower.last == index and waits_by_call(follower.changes), "a call that waits")

        followed(send(1, True))
        if repeated_by == "action":
            index = json.loads(act(client, "transaction", body(2), WAIT_S, Stamp(session, 2)))["index"]
        else:
            index = (send if repeated_by == "call" else stream())(2, False)
        followed(send(3, True))
        again = send(2, True)
        followed(send(4, True))
        assert ([value for batch in follower.found for value in batch["value"].to_pylist()], again) == (
            [1, 2, 3, 4],
            index,
        )

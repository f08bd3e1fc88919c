"""As etcd_load.go, in Python: for machines where that cannot be built."""

from __future__ import annotations

import asyncio
import itertools
import os
import random
import sys
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Final

import grpc
from google.protobuf import descriptor_pb2, descriptor_pool, message_factory
from marble_load import BATCH_ROWS, CHANGES, HOUSES, ITEMS, STRIDE, VALUE_BYTES, run_tasks

FIELDS: Final = {
    "KeyValue": "key=1:bytes revision=3:int64 value=5:bytes",
    "Header": "member_id=2:uint64 revision=3:int64",
    "Range": "key=1:bytes range_end=2:bytes serializable=7:bool",
    "RangeAnswer": "kvs=2:KeyValue*",
    "Put": "key=1:bytes value=2:bytes lease=3:int64",
    "PutAnswer": "header=1:Header",
    "Compare": "target=2:int32 key=3:bytes revision=6:int64 value=7:bytes",
    "Operation": "get=1:Range put=2:Put",
    "Txn": "compare=1:Compare* success=2:Operation*",
    "Answer": "found=1:RangeAnswer",
    "TxnAnswer": "succeeded=2:bool answers=3:Answer*",
    "Lease": "ttl=1:int64",
    "LeaseAnswer": "id=2:int64",
    "Revoke": "id=1:int64",
    "Lock": "name=1:bytes lease=2:int64",
    "LockAnswer": "key=2:bytes",
    "Unlock": "key=1:bytes",
    "Empty": "",
    "StatusAnswer": "header=1:Header leader=4:uint64",
    "WatchFrom": "key=1:bytes range_end=2:bytes start_revision=3:int64 fragment=8:bool",
    "Watch": "create_request=1:WatchFrom",
    "Event": "kv=2:KeyValue",
    "WatchAnswer": "canceled=4:bool events=11:Event*",
}
"""What is used here of etcd's messages: name=number:type, * for many. The types of calls have names of their own."""

CREATED, CHANGED, VALUE = 1, 2, 3
"""Targets of a `Compare`, for equality; one without a value is a 0."""

Step = Callable[[], Awaitable[object]]


def messages() -> dict[str, Any]:
    """A class for each of `FIELDS`."""
    kind = descriptor_pb2.FieldDescriptorProto
    file = descriptor_pb2.FileDescriptorProto(name="etcd.proto", package="etcd", syntax="proto3")
    for name, fields in FIELDS.items():
        message = file.message_type.add(name=name)
        for field, rest in (each.split("=") for each in fields.split()):
            number, type_ = rest.rstrip("*").split(":")
            label = kind.LABEL_REPEATED if rest.endswith("*") else kind.LABEL_OPTIONAL
            made = message.field.add(name=field, number=int(number), label=label)
            if type_ in FIELDS:
                made.type, made.type_name = kind.TYPE_MESSAGE, f".etcd.{type_}"
            else:
                made.type = getattr(kind, f"TYPE_{type_.upper()}")
    pool = descriptor_pool.DescriptorPool()
    pool.Add(file)
    return {name: message_factory.GetMessageClass(pool.FindMessageTypeByName(f"etcd.{name}")) for name in FIELDS}


M: Final = messages()


class Calls:
    """What callers do; a method that takes a caller's number gives that caller's `Step`, as in `marble_load.Calls`."""

    def __init__(self, endpoint: str, rows: int) -> None:
        self.channel = grpc.aio.insecure_channel(endpoint, [("grpc.max_receive_message_length", -1)])
        self.rows = rows
        self.count = itertools.count(1)
        self.value = os.urandom(VALUE_BYTES)
        self._get = self.call("KV/Range", "Range")
        self._put = self.call("KV/Put", "Put")
        self._txn = self.call("KV/Txn", "Txn")
        self._grant = self.call("Lease/LeaseGrant", "Lease")
        self._revoke = self.call("Lease/LeaseRevoke", "Revoke", "Empty")
        self._lock = self.call("Lock/Lock", "Lock", package="v3lockpb")
        self._unlock = self.call("Lock/Unlock", "Unlock", "Empty", package="v3lockpb")
        self.status = self.call("Maintenance/Status", "Empty", "StatusAnswer")

    def call(self, path: str, name: str, answer: str = "", package: str = "etcdserverpb") -> Any:
        return self.channel.unary_unary(
            f"/{package}.{path}", M[name].SerializeToString, M[answer or f"{name}Answer"].FromString
        )

    def next_key(self) -> bytes:
        return b"%08d" % (next(self.count) * STRIDE % self.rows)

    def put(self) -> Any:
        return M["Put"](key=self.next_key(), value=self.value)

    async def transact(self, compare: Sequence[Any], operations: Sequence[Any]) -> None:
        answer = await self._txn(M["Txn"](compare=compare, success=operations))
        assert answer.succeeded, "the transaction did not take effect"

    def get(self, _: int, local: bool = False) -> Step:
        async def step() -> None:
            assert (await self._get(M["Range"](key=self.next_key(), serializable=local))).kvs, "a row is missing"

        return step

    aio = get

    def get_local(self, caller: int) -> Step:
        return self.get(caller, local=True)

    def between(self, _: int) -> Step:
        async def step() -> None:
            prefix = self.next_key()[:-1]
            assert len((await self._get(M["Range"](key=prefix, range_end=prefix + b":"))).kvs) == 10, "rows are missing"

        return step

    def mixed(self, caller: int) -> Step:
        steps = itertools.cycle([self.write(caller), *[self.get(caller)] * 9])
        return lambda: next(steps)()

    def get_many(self, _: int) -> Step:
        wanted = M["Range"]
        return lambda: self.transact([], [M["Operation"](get=wanted(key=self.next_key())) for _ in range(BATCH_ROWS)])

    def write(self, _: int) -> Step:
        return lambda: self._put(self.put())

    write_async = write

    def batch(self, _: int) -> Step:
        return lambda: self.transact([], [M["Operation"](put=self.put()) for _ in range(BATCH_ROWS)])

    def txn(self, caller: int) -> Step:
        key, value = b"key%d" % caller, 0

        async def step() -> None:
            nonlocal value
            if not value:
                await self._put(M["Put"](key=key, value=b"0"))
            same = M["Compare"](target=VALUE, key=key, value=b"%d" % value)
            value += 1
            await self.transact([same], [M["Operation"](put=M["Put"](key=key, value=b"%d" % value))])

        return step

    aio_txn = txn

    def order(self, caller: int) -> Step:
        house, number = caller % HOUSES, 0

        async def step() -> None:
            nonlocal number
            if not number:
                for item in range(ITEMS):
                    await self._put(M["Put"](key=b"stock%d-%d" % (house, item), value=b"1000000000"))
            taken = [b"stock%d-%d" % (house, item) for item in random.sample(range(ITEMS), 10)]
            number += 1
            order = M["Operation"](put=M["Put"](key=b"order%d-%d" % (caller, number), value=b" ".join(taken)))
            gets = [M["Operation"](get=M["Range"](key=key)) for key in taken]
            succeeded = False
            while not succeeded:
                there = [each.found.kvs[0] for each in (await self._txn(M["Txn"](success=gets))).answers]
                same = [M["Compare"](target=CHANGED, key=each.key, revision=each.revision) for each in there]
                puts = [
                    M["Operation"](put=M["Put"](key=each.key, value=b"%d" % (int(each.value) - 1))) for each in there
                ]
                succeeded = (await self._txn(M["Txn"](compare=same, success=[order, *puts]))).succeeded

        return step

    def lease(self, caller: int) -> Step:
        key = b"lease%d-%d" % (os.getpid(), caller)

        async def step() -> None:
            lease = (await self._grant(M["Lease"](ttl=60))).id
            put = M["Put"](key=key, value=b"me", lease=lease)
            await self.transact([M["Compare"](target=CREATED, key=key)], [M["Operation"](put=put)])
            await self._revoke(M["Revoke"](id=lease))

        return step

    def lock(self, _: int) -> Step:
        wanted = M["Lock"](name=b"lock%d" % os.getpid())

        async def step() -> None:
            wanted.lease = wanted.lease or (await self._grant(M["Lease"](ttl=3600))).id
            await self._unlock(M["Unlock"](key=(await self._lock(wanted)).key))

        return step

    async def watch(self, first: int) -> Any:
        """All changes from revision `first` on; 0: those to come."""
        watch = self.channel.stream_stream(
            "/etcdserverpb.Watch/Watch", M["Watch"].SerializeToString, M["WatchAnswer"].FromString
        )()
        # Keys from 0 up to :, in parts if there is much.
        wanted = M["WatchFrom"](key=b"0", range_end=b":", start_revision=first, fragment=True)
        await watch.write(M["Watch"](create_request=wanted))
        await watch.read()
        return watch

    def live(self, _: int) -> Step:
        watch: Any = None

        async def step() -> None:
            nonlocal watch
            watch = watch or await self.watch(0)
            put = self.put()
            written = self._put(put)
            while put.key not in [event.kv.key for event in (await watch.read()).events]:
                continue
            await written

        return step

    def history(self, _: int) -> Step:
        first = 0

        async def step() -> None:
            nonlocal first
            if not first:
                first = (await self._put(self.put())).header.revision + 1
                for _ in range(0, CHANGES, 50):
                    await asyncio.gather(*(self._put(self.put()) for _ in range(50)))
            watch, found = await self.watch(first), 0
            while found < CHANGES:
                found += len((await watch.read()).events)
            watch.cancel()

        return step


async def connect(endpoints: Sequence[str], rows: int) -> Calls:
    """To the leader, once there is one."""
    every = [Calls(endpoint, rows) for endpoint in endpoints]
    await every[0]._get(M["Range"](key=b"any"), timeout=30, wait_for_ready=True)
    for calls in every:
        status = await calls.status(M["Empty"](), timeout=10, wait_for_ready=True)
        if status.leader == status.header.member_id:
            return calls
    raise AssertionError(f"none of {endpoints} leads")


async def main() -> None:
    endpoints, work, callers, seconds, rows = sys.argv[1:]
    calls = await connect(endpoints.split(","), int(rows))
    if work == "fill":
        fill = calls.batch(0)
        for _ in range(0, int(rows), BATCH_ROWS):
            await fill()
    else:
        await run_tasks([getattr(calls, work)(caller) for caller in range(int(callers))], float(seconds))


if __name__ == "__main__":
    asyncio.run(main())

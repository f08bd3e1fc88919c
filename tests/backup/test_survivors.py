"""Which copy of a group is the best of those that are left, and what it may lack: by chance, beside histories that are known whole."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from itertools import combinations
from random import Random

import pyarrow as pa
import pytest
from hypothesis import given
from hypothesis import strategies as st

from marble._core.raft import build_entries
from marble.backup.survivors import Copy, RangeCopy, begun_anew, copy_of, fitted, remains_of
from marble.errors import ProtocolError
from marble.lsm import payload
from marble.lsm.catalog import Catalog
from marble.lsm.machine import TableMachine
from marble.lsm.partition_steps import next_step
from marble.model.key_ranges import CLOSED, KeyRanges, KeySpan
from marble.model.partitioning import Partitioning, group_of
from marble.model.schema import TableInfo
from marble.model.table_options import TableOptions
from marble.types import EntryKind, Members

SCHEMA = pa.schema([pa.field("k", pa.int64(), nullable=False)])


@given(st.integers(1, 7), st.data())
def test_it_is_whole_exactly_if_no_majority_is_among_the_lost(count: int, data: st.DataObject) -> None:
    voters = frozenset(range(1, count + 1))
    left = data.draw(st.sets(st.sampled_from(sorted(voters)), min_size=1))
    remains = remains_of("t", [Copy(node, 1, 1, Members(tuple(sorted(voters))), 0) for node in left])
    lost = voters - left
    majorities = [set(each) for size in range(count // 2 + 1, count + 1) for each in combinations(voters, size)]
    assert remains.is_whole == all(not majority <= lost for majority in majorities)


def test_the_copy_that_a_voter_would_prefer_is_the_best() -> None:
    members = Members((1, 2, 3))
    older_and_longer, newer = Copy(1, 4, 90, members, 0), Copy(2, 5, 80, members, 0)
    assert remains_of("t", [older_and_longer, newer]).copy == newer
    assert remains_of("t", [Copy(3, 0, 0, members, 0)]).copy is None
    assert not remains_of("t", []).is_whole


def test_in_a_joint_group_one_of_both_majorities_is_enough() -> None:
    members = Members((3, 4, 5), outgoing=(1, 2, 3))
    assert remains_of("t", [Copy(node, 1, 1, members, 0) for node in (1, 2)]).is_whole
    assert not remains_of("t", [Copy(node, 1, 1, members, 0) for node in (1, 4)]).is_whole


def test_nonsense_of_a_node_is_its_fault() -> None:
    with pytest.raises(ProtocolError, match="node 3"):
        copy_of(3, {"members": [1], "outgoing": [], "last_term": None, "last_index": 1, "entry_time_us": 1})


def table(ranges: KeyRanges) -> TableInfo:
    voters = ((1, 2, 3),) * 4
    partitioning = Partitioning(("k",), voters, voters, 3, ranges=ranges)
    _, found = Catalog().create("t", SCHEMA, ("k",), TableOptions(), partitioning)
    return found


def test_a_lost_partition_begins_anew_with_the_keys_that_it_had() -> None:
    ranges = KeyRanges((b"", b"\x80"), (0, 1), 1)
    found = table(ranges)
    begun = fitted(found, {0: RangeCopy(KeySpan(3, b"", b"\x80"))}).entries
    assert [*begun] == [group_of(found.origin, 1)], "partition 3 never had keys: its nodes begin it"
    creation, span = begun[group_of(found.origin, 1)]
    assert creation.kind == EntryKind.CREATE_TABLE
    assert payload.decode_span(span.payload).writable == (b"\x80", None)


def next_steps(ranges: KeyRanges, spans: dict[int, KeySpan]) -> Iterator[tuple[KeyRanges, dict[int, KeySpan]]]:
    """All after each step of the split that is under way, as far as it is still to be taken."""
    number, source, target, key = ranges.split
    _, lower, upper = ranges.part_of(source)
    assert not spans[source].closed
    assert not spans[target].closed or spans[source].step <= 2 * number, "nobody has the rows"
    for who, span in (
        (source, KeySpan(2 * number, lower, upper, key)),
        (target, KeySpan(2 * number + 1, key, upper)),
        (source, KeySpan(2 * number + 1, lower, key)),
    ):
        yield ranges, (spans := spans | {who: max(spans[who], span, key=lambda each: each.step)})
    yield ranges.ended(number), spans


@pytest.mark.slow
def test_one_partition_answers_for_each_key_whichever_moment_each_copy_is_of() -> None:
    for seed in range(2000):
        random, none = Random(seed), dict.fromkeys(range(4), CLOSED)
        history = [(KeyRanges(), none | {0: KeySpan()})]
        for number, key in enumerate(random.sample([b"a", b"b", b"c"], 3), 1):
            ranges, spans = history[-1]
            begun = ranges.begun(4, number, ranges.owner_of(key), key), spans
            history += [begun, *next_steps(*begun)]
        ranges = random.choice(history)[0]
        kept = {number: random.choice(history)[1][number] for number in range(4) if random.random() < 0.8}
        found, spans = table(ranges), none | kept
        fitting = fitted(found, {number: RangeCopy(span) for number, span in kept.items()})
        if fitting is None:
            assert max(span.step for span in kept.values()) // 2 > ranges.splits + 1, seed
            continue
        for entry in fitting.entries.get(0, ()):
            _, number, source, key = payload.decode_split(entry.payload)
            ranges = ranges.ended(number) if key is None else ranges.begun(4, number, source, key)
        for number in range(4):
            for entry in fitting.entries.get(found.group(number), [])[-1:]:
                assert spans[number].closed == (found.group(number) in fitting.emptied), seed
                spans[number] = max(spans[number], payload.decode_span(entry.payload), key=lambda each: each.step)
        if ranges.split is not None:
            *_, (ranges, spans) = next_steps(ranges, spans)
        assert {(number, *span.writable) for number, span in spans.items() if not span.closed} == {*ranges}, seed


@pytest.mark.parametrize("dropped", [None, "first", "second"])
def test_a_lost_partition_begins_anew_with_all_tables_that_lie_there(dropped: str | None) -> None:
    voters = ((1, 2, 3),) * 2
    plan = Partitioning(("k",), voters, voters, 3)
    catalog, first = Catalog().create("first", SCHEMA, ("k",), partitioning=plan)
    for name in ("second", "third"):
        catalog, _ = catalog.create(name, SCHEMA, ("k",), partitioning=replace(plan, home=first.home))
    if dropped is not None:
        catalog, _ = catalog.drop(dropped)
    begun = begun_anew(catalog.tables(), {first.group(1)})
    assert [*begun] == [first.group(1)]
    machine = TableMachine()
    proposals = begun[first.group(1)]
    while proposals:
        results = machine.apply(build_entries(first.group(1), machine.applied_index + 1, 1, proposals))
        assert [result.error_code for result in results] == [None]
        step = next_step(catalog.tables(), catalog.next_id, machine.catalog)
        proposals = [] if step is None else [step]
    assert [table.name for table in machine.tables()] == [table.name for table in catalog.tables()]

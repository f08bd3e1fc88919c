"""Which partition a row belongs to, and how rows of several come together again."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator
from itertools import pairwise

import pyarrow as pa
import pytest

from marble._core.rows import KeyCodec
from marble.errors import UsageError
from marble.router import merging
from marble.router.merging import merged

SCHEMA = pa.schema([("word", pa.string()), ("number", pa.int64())])


def divide(words: list[str], partitions: int) -> list[list[int]]:
    """The places of the words of each partition."""
    column = KeyCodec(pa.schema([SCHEMA.field("word")])).encode(pa.record_batch({"word": pa.array(words, pa.string())}))
    order, ends = column.divide(partitions)
    rows = order.to_pylist()
    return [rows[start:end] for start, end in pairwise([0, *ends])]


def test_a_row_stays_in_its_partition_for_ever() -> None:
    # Stored rows are looked for there: another answer would lose them.
    assert divide(["a", "b", "c", "d", "e", "f", "g", "h"], 4) == [[0], [3, 4, 6, 7], [], [1, 2, 5]]


def test_every_row_is_in_one_partition_and_keeps_its_order() -> None:
    random_ = random.Random(5)
    words = [random_.choice("abcdefghij") * random_.randrange(1, 4) for _ in range(2000)]
    parts = divide(words, 7)
    assert sorted(row for part in parts for row in part) == list(range(2000))
    assert all(part == sorted(part) for part in parts)
    assert len({word for part in parts for word in {words[row] for row in part}}) == sum(
        len({words[row] for row in part}) for part in parts
    )


def test_partitions_get_about_as_many_rows() -> None:
    sizes = [len(part) for part in divide([f"customer-{i}" for i in range(64_000)], 64)]
    assert 800 < min(sizes) <= max(sizes) < 1200


@pytest.mark.parametrize("by", [7, [b"", b"cc", b"f"]])
def test_batches_find_the_partition_that_their_rows_have_alone(by: int | list[bytes]) -> None:
    random_ = random.Random(6)
    codec = KeyCodec(pa.schema([SCHEMA.field("word")]))
    batches = [
        pa.record_batch({"number": [*range(count)], "word": [random_.choice("abcdefghij") for _ in range(count)]})
        for count in random_.choices([1, 1, 2, 3], k=300)
    ]
    wanted = []
    for batch in batches:
        keys = codec.encode(batch.select(["word"]))
        _, ends = keys.divide(by) if isinstance(by, int) else keys.divide_at(by)
        full = [number for number, (start, end) in enumerate(pairwise([0, *ends])) if end > start]
        wanted.append(full[0] if len(full) == 1 else -1)
    assert codec.partition_of_each(batches, by) == wanted
    assert -1 in wanted
    assert len({*wanted}) > 3
    with pytest.raises(UsageError, match="says of no partitions"):
        codec.partition_of_each(batches, [b"a"])
    with pytest.raises(UsageError, match="no column word"):
        codec.partition_of_each([pa.record_batch({"number": [1]})], 3)


def test_no_rows_are_in_no_partition() -> None:
    assert divide([], 3) == [[], [], []]
    with pytest.raises(ValueError, match="at least one partition"):
        divide(["a"], 0)


@pytest.mark.slow(sample=1)
@pytest.mark.parametrize("reverse", [False, True])
@pytest.mark.parametrize("piece_bytes", [1, 100, merging.PIECE_BYTES])
def test_streams_in_order_become_one(reverse: bool, piece_bytes: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(merging, "PIECE_BYTES", piece_bytes)
    for seed in range(30):
        random_ = random.Random(seed)
        rows = sorted(
            {
                (random_.choice(["", "a", "ä", "b\0", "z"]), random_.randrange(50))
                for _ in range(random_.randrange(200))
            },
            key=lambda row: (row[0].encode(), row[1]),
            reverse=reverse,
        )
        streams: list[list[tuple[str, int]]] = [[] for _ in range(random_.randrange(1, 6))]
        for row in rows:
            random_.choice(streams).append(row)

        def batches(part: list[tuple[str, int]], size: int) -> list[pa.RecordBatch]:
            pieces = [part[start : start + size] for start in range(0, len(part), size)]
            return [
                pa.record_batch({"word": [word for word, _ in piece], "number": [n for _, n in piece]}, schema=SCHEMA)
                for piece in pieces
            ]

        sources = [iter(batches(part, random_.randrange(1, 20))) for part in streams]
        found = [
            row
            for batch in merged(sources, SCHEMA, pa.schema(map(SCHEMA.field, ["word", "number"])), reverse=reverse)
            for row in batch.to_pylist()
        ]
        assert [(row["word"], row["number"]) for row in found] == rows


def test_keys_are_ordered_by_all_of_their_bytes() -> None:
    random_ = random.Random(1)
    words = [
        "".join(random_.choices("ab\0", k=random_.randrange(3))).join(["x" * 20, "y" * 70] * 2) for _ in range(500)
    ]
    rows = [(word, random_.randrange(-3, 3)) for word in words]
    batch = pa.record_batch([list(column) for column in zip(*rows, strict=True)], schema=SCHEMA)
    codec = KeyCodec(SCHEMA)
    assert codec.encode(batch).order().to_pylist() == sorted(range(len(rows)), key=rows.__getitem__)
    assert codec.encode(batch.slice(0, 0)).order().to_pylist() == []


STREAMS, ROWS, BATCH_ROWS = 64, 64_000, 50
NUMBERS = pa.schema([("number", pa.int64())])


@pytest.mark.parametrize(
    "stream_of",
    [
        pytest.param(lambda number: hash((number, 1)) % STREAMS, id="mixed"),
        pytest.param(lambda number: number * STREAMS // ROWS, id="one after the other"),
        pytest.param(lambda number: 0 if number < ROWS * 0.9 else number % STREAMS, id="one has most"),
    ],
)
def test_a_row_costs_the_same_however_many_streams_there_are(
    stream_of: Callable[[int], int], monkeypatch: pytest.MonkeyPatch
) -> None:
    parts: list[list[int]] = [[] for _ in range(STREAMS)]
    for number in range(ROWS):
        parts[stream_of(number)].append(number)
    fetched = given = sorted_rows = 0

    def stream(numbers: list[int]) -> Iterator[pa.RecordBatch]:
        nonlocal fetched
        for start in range(0, len(numbers), BATCH_ROWS):
            batch = pa.record_batch([numbers[start : start + BATCH_ROWS]], schema=NUMBERS)
            fetched += batch.num_rows
            yield batch

    def concat(
        batches: list[pa.RecordBatch], join: Callable[..., pa.RecordBatch] = pa.concat_batches
    ) -> pa.RecordBatch:
        nonlocal sorted_rows
        sorted_rows += sum(batch.num_rows for batch in batches)
        return join(batches)

    monkeypatch.setattr(pa, "concat_batches", concat)
    for batch in merged([stream(part) for part in parts], NUMBERS, pa.schema([NUMBERS.field("number")])):
        assert fetched - given <= (2 * STREAMS + 1) * BATCH_ROWS, "it holds too much"
        assert batch["number"].to_pylist() == list(range(given, given + batch.num_rows))
        given += batch.num_rows
    assert given == ROWS
    assert ROWS <= sorted_rows <= 2.2 * ROWS

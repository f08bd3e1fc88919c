"""Texts and their numbers say the same, whatever is in them."""

from __future__ import annotations

import random

import pyarrow as pa
import pytest

from marble._core.rows import encode_texts
from marble.errors import UsageError


def texts(chance: random.Random, rows: int, longest: int) -> list[str | None]:
    """Many that differ little: in length, in one byte, in bytes of zero."""
    known = ["".join(chance.choices("a\0é", k=chance.randrange(longest + 1))) for _ in range(rows // 4 + 1)]
    return [None if chance.random() < 0.1 else chance.choice(known) for _ in range(rows)]


@pytest.mark.parametrize("type_", [pa.string(), pa.large_string()])
@pytest.mark.parametrize("longest", [0, 3, 7, 8, 9, 16, 17, 40])
def test_numbers_stand_for_the_texts(type_: pa.DataType, longest: int) -> None:
    chance = random.Random(longest)
    for rows in (0, 1, 100, 5000):
        given = pa.record_batch({"n": range(rows), "t": pa.array(texts(chance, rows, longest), type_)}).slice(rows // 3)
        found = encode_texts(given, ["t"])
        found.validate(full=True)
        assert found.schema.field("t").type == pa.dictionary(pa.int32(), type_)
        assert found.column("n").equals(given.column("n"))
        assert found.column("t").cast(type_).equals(given.column("t"))
        entries = found.column("t").dictionary.to_pylist()
        assert entries == list(dict.fromkeys(text for text in given.column("t").to_pylist() if text is not None))


def test_only_texts_have_dictionaries() -> None:
    batch = pa.record_batch({"n": [1]})
    with pytest.raises(UsageError, match="column 'n' has no texts but int64"):
        encode_texts(batch, ["n"])
    with pytest.raises(UsageError, match="column 'x' is not in the table"):
        encode_texts(batch, ["x"])

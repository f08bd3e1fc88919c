"""A message gives the same row or error alone and among others."""

from __future__ import annotations

import json
import random

import pyarrow as pa
import pytest

import marble
from marble.kafka.decoding import JsonDecoder

SCHEMA = pa.schema([pa.field("id", pa.int64(), nullable=False), ("city", pa.string())])
INVALID = [
    *(
        b"",
        b" ",
        b"\xff\xfe",
        b"not json",
        b"[1]",
        b"7",
        b"null",
        b"{}",
        b'{"id": null}',
        b'{"id": "5"}',
        b'{"id": 1.5}',
    ),
    *(b'{"id": 9223372036854775808}', b'{"id": 1, "city": 7}', b'{"id": 1, "city": "\xff"}', b'{"id": 1}{"id": 2}'),
    *(b'{"id": 1, "x": {}', b', "y": {}}', b'{"id": 1, "x": ' + b"[" * 100_000 + b"}"),
]


@pytest.mark.parametrize("seed", range(20))
def test_invalid_messages_do_not_affect_their_neighbors(seed):
    chance = random.Random(seed)
    values, rows, invalid = [], [], []
    for at in range(40):
        if chance.random() < seed / 30:
            values.append(chance.choice(INVALID))
            invalid.append(at)
        else:
            rows.append({"id": at, "city": chance.choice(["Zürich", "}{\n", None])})
            values.append(json.dumps(rows[-1] | {"more": [{}]}, indent=chance.choice([None, 2])).encode())
    found, errors = JsonDecoder(SCHEMA).decode(values)
    assert found.schema == SCHEMA
    assert found.to_pylist() == rows
    assert [*errors] == invalid


def test_a_type_that_json_cannot_have_is_refused_at_once():
    with pytest.raises(marble.UsageError, match="cannot be read"):
        JsonDecoder(pa.schema({"gap": pa.month_day_nano_interval()}))

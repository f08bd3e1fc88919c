"""Callers go by the ranges that the catalog has, also when a restore has taken a split back."""

from __future__ import annotations

import threading

import pyarrow as pa
import pytest

from marble.model.key_ranges import KeyRanges
from marble.model.partitioning import Partitioning
from marble.model.schema import TableInfo
from marble.router.key_routing import KeyRouting


def split_at(*starts: bytes) -> TableInfo:
    ranges, nodes = KeyRanges((b"", *starts), tuple(range(len(starts) + 1)), len(starts)), ((1,),) * 4
    division = Partitioning(("k",), nodes, nodes, 1, ranges=ranges)
    return TableInfo(1, "t", pa.schema({"k": pa.string()}), ("k",), partitioning=division)


@pytest.mark.parametrize("looked_up", [(), (b"m",)])
@pytest.mark.parametrize("restored", [(), (b"x",)])
def test_a_split_that_was_taken_back_is_forgotten(looked_up: tuple[bytes, ...], restored: tuple[bytes, ...]) -> None:
    table, catalog = split_at(*looked_up), {"t": split_at(b"m")}
    routing = KeyRouting(lambda known: catalog[known.name], threading.Event(), 1)
    routing.look_again(table)
    assert routing.ranges(table).starts == (b"", b"m")
    catalog["t"] = split_at(*restored)
    routing.look_again(table)
    assert routing.ranges(table).starts == (b"", *restored)
    assert routing.ranges(split_at(b"a", b"x")).starts == (b"", b"a", b"x")  # A later look-up knows better.

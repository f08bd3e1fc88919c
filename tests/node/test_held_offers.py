"""Which offers the engine looks into for rows that are held."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest import mock

import pyarrow as pa

import marble
from marble.node import held_offers


def test_conditions_are_not_looked_into_while_nobody_holds_rows(tmp_path: Path) -> None:
    """That would cost as much as all the rest of such a transaction."""
    with marble.open(tmp_path / "db") as db:
        table = db.create_table("t", pa.schema([("id", pa.int64())]), ["id"])
        with mock.patch.object(held_offers, "wanted_by", wraps=held_offers.wanted_by) as looked:
            table.write({"id": 1}, if_absent=True)
        assert (table.get(1), looked.called) == ({"id": 1}, False)


def test_what_waits_for_a_row_is_looked_into_once(tmp_path: Path) -> None:
    def add(_: int) -> None:
        with db.transaction() as t:
            for key in keys:
                t.add(table, key, {"n": 1})

    with marble.open(tmp_path / "db") as db, ThreadPoolExecutor(30) as pool:
        table = db.create_table("t", pa.schema([("id", pa.int64()), ("n", pa.int64())]), ["id"], partitions=2)
        keys = [*{table.partition_of(key): key for key in range(20)}.values()]
        table.write([{"id": key, "n": 0} for key in keys])
        with mock.patch.object(held_offers, "wanted_by", wraps=held_offers.wanted_by) as looked:
            list(pool.map(add, range(60)))
        assert table.get_many(keys)["n"].to_pylist() == [60, 60]
        assert 60 <= looked.call_count <= 60 * 5  # A few steps each.

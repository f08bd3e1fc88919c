"""Which offers the engine looks into for rows that are held."""

from __future__ import annotations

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

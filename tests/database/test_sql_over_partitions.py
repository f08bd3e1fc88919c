"""A change by SQL does to partitions what it does to a plain table, by as many queries."""

from __future__ import annotations

from collections.abc import Mapping
from datetime import timedelta

import pyarrow as pa
import pytest

import marble
from marble.database import sql
from marble.sql.engine import Parameters, query
from marble.sql.statements import ROW

ROWS = pa.Table.from_pylist(
    [
        {"id": n, "n": n, "tags": [n] * (n % 3) or None, "who": {"name": str(n), "for": timedelta(seconds=n)}}
        for n in range(40)
    ]
)
UPSERT = "insert into t select id + 7, n, tags, who from t on conflict do"


@pytest.mark.parametrize(
    "text",
    [
        "update t set n = n * 10, tags = [id, n]::int[], who = who where id % 3 > 0",
        "update t set n = -id where id in (3, 4, 100, 101, 102, 103)",
        "update t set n = length(t::varchar) where id < 30",
        "delete from t where n % 13 = 0",
        f"{UPSERT} update set n = t.n * excluded.n, tags = excluded.tags, who = excluded.who where t.id % 9 = 0",
        f"{UPSERT} nothing",
    ],
)
def test_each_row_gets_its_own_values(text: str) -> None:
    def outcome(partitions: int | None) -> tuple[object, object, int]:
        asked = []

        def ask(text: str, parameters: Parameters, tables: Mapping[str, object]) -> pa.Table:
            asked.append(text)
            found = query(text, parameters, tables)
            return found[::-1] if partitions and ROW in text else found  # DuckDB promises no order.

        with marble.open(":memory:") as db:
            table = db.create_table("t", ROWS.schema, ["id"], partitions=partitions)
            table.write(ROWS)
            returned = sql.Statements(db._router, db._router.tables, ask).run(f"{text} returning *", None)
            assert returned.num_rows
            return table.scan().to_table().to_pylist(), returned.sort_by("id").to_pylist(), len(asked)

    assert outcome(8) == outcome(None)

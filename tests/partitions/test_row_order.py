"""Many rows of partitions are not put in order for a query to which that does not matter."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import numpy as np
import pyarrow as pa
import pytest

import marble
from marble.router import merging, partition_reads
from marble.sql.row_order import ignores_order

IGNORING = [
    "select count(*) from t",
    "select SUM(n), min(id) + 1, round(avg(n), 3), median(n) from t where id % 3 = 1",
    "select n, count(distinct id) filter (id > 5) from t group by all order by n",
    "select n from t group by n having max(id) > 5 order by n",
    "select count(*) from t join t as u using (id), t as v where v.id = 3",
    "select id, n from t order by n desc, id limit 7",
    "select distinct n > 9 from t",
    "with sums as (select n, sum(id) as total from t group by n) select max(total) from sums",
    "select sum(id) from (from t order by id limit 5) join (values (1), (2)) as v(n) using (n)",
    "select id from t where id > (select max(id) - 3 from t) union all select 1 order by id",
]
HEEDING = [
    "select id from t",
    "select id as count from t limit 5",
    "select first(n), count(*) from t",
    "select n, list(id) from t group by n order by n",
    "select string_agg(id::text), sum(n) from t",
    "select sum(n) over (rows 1 preceding) from t",
    "select row_number() over (), id from t order by id",
    "select distinct on (n) n, id from t order by n",
    "select sum(id) from (from t limit 5)",
    "select count(*) from t where id in (select id from t limit 5) and n = 1",
    "with few as (from t limit 5) select sum(id) from few",
    "select sum(t.id * u.n) from t positional join t as u",
    "select sum(id) from query('from t limit 5')",
    "select sum(id) from t using sample reservoir(5 rows) repeatable (1)",
    "select sum(id) from t tablesample reservoir(5 rows) repeatable (1)",
    "select json_group_array(id), count(*) from t",
    "select count(*) from t union all select id from t",
    "select id - (select min(id) from t) from t",
    "select id from (from t order by n, id)",
    "select array(select id from t), count(*) from t",
    "select distinct id from t limit 3",
    "select id from t group by id having id = (select id from t offset 2999)",
    "select sum(id) from (from t limit 1 percent)",
    "select sum(id) from ((from t limit 2) union all (from t))",
    "select count(*) from t asof join t as u on t.id >= u.id",
    "select count(*) from (pivot t on n in (1, 2) using first(id) group by x)",
    "with recursive r as (select min(id) as id from t union select id + 1 from r where id < 3) select sum(id) from r",
]


@pytest.fixture(scope="module")
def dbs() -> Iterator[list[marble.Database]]:
    """With the same rows, the first in partitions."""
    ids = np.arange(3000)
    rows = pa.table({"id": ids, "n": ids % 7, "x": np.random.default_rng(1).random(len(ids)) * 10.0 ** (ids % 9)})
    with marble.open(":memory:") as spread, marble.open(":memory:") as plain:
        spread.create_table("t", rows.schema, ["id"], partitions=3).write(rows)
        plain.create_table("t", rows.schema, ["id"]).write(rows)
        yield [spread, plain]


@pytest.mark.parametrize("query", [*IGNORING, *HEEDING])
def test_the_answer_is_that_of_a_table_without_partitions(
    dbs: list[marble.Database], monkeypatch: pytest.MonkeyPatch, query: str
) -> None:
    def merged(*given: Any, **options: Any) -> Iterator[pa.RecordBatch]:
        merges.append(given)
        return real(*given, **options)

    merges: list[object] = []
    real = merging.merged
    monkeypatch.setattr(partition_reads, "merged", merged)
    monkeypatch.setattr(merging, "merged", merged)
    monkeypatch.setattr(merging, "FEW_ROWS", 1500)
    assert ignores_order(query) == (query in IGNORING)
    assert dbs[0].sql(query).equals(dbs[1].sql(query))
    assert bool(merges) == (query in HEEDING)


@pytest.mark.parametrize("query", ["select sum(x), avg(x) from t", "select id from t order by n limit 9"])
def test_few_rows_give_the_same_floats_and_ties(dbs: list[marble.Database], query: str) -> None:
    assert ignores_order(query)
    assert dbs[0].sql(query).equals(dbs[1].sql(query))


@pytest.mark.parametrize("text", ["select sum(", "select count(*) from t; select 1", "explain select count(*) from t"])
def test_what_is_no_query_may_heed_the_order(text: str) -> None:
    assert not ignores_order(text)


def test_few_long_rows_are_not_held() -> None:
    def stream(first: int) -> Iterator[pa.RecordBatch]:
        for key in range(first, 40, 2):
            read.append(key)
            yield pa.record_batch({"id": [key], "value": [bytes(merging.PIECE_BYTES // 4)]}, schema)

    read: list[int] = []
    schema = pa.schema({"id": pa.int64(), "value": pa.binary()})
    rows = merging.merged_if_few([stream(0), stream(1)], schema, pa.schema([schema.field("id")]))
    first = next(rows)
    assert read == [0, 1, 2, 3]
    assert sorted(each["id"][0].as_py() for each in (first, *rows)) == [*range(40)]

"""A client that lives long keeps nothing for its writes into tables that others have dropped."""

from __future__ import annotations

import gc
import itertools
from collections.abc import Callable
from typing import Any

import pyarrow as pa
import pytest
from server.cluster import PATIENT, SCHEMA, WAIT_S, Cluster, eventually, rows
from server.test_sql import url_of

import marble
from marble.errors import UsageError

TABLES = 10


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["partitions", "together"])
def test_it_forgets_them_and_no_others(
    make_cluster: Callable[..., Cluster], monkeypatch: pytest.MonkeyPatch, kind: str
) -> None:
    monkeypatch.setattr("marble.router.router.TABLES_FEW", 0)
    monkeypatch.setattr("marble.database.database.TABLES_KEPT_MAX", 1)
    url, numbers = url_of(make_cluster(1, **PATIENT)), itertools.count()
    with marble.connect(url, timeout_s=WAIT_S) as db, marble.connect(url, timeout_s=WAIT_S) as other:
        router = db._router

        def write(name: str, **how: Any) -> marble.Table:
            other.create_table(name, SCHEMA, ["id"], **how).alter(add={"more": pa.int8()})
            (table := db.table(name)).write_async(rows(0, 1)).result(WAIT_S)
            return table

        how: dict[str, Any] = {"partitions": 1}
        lasting = write("lasting", **how).info
        part = router.partitions(lasting).part(0)
        how = {"together_with": "lasting"} if kind == "together" else how
        former = write("former", **how)
        other.drop_table("former")

        def keeps_few() -> bool:
            other.drop_table(write(f"t{(number := next(numbers))}", **how).name)
            gc.collect()
            kept = router._partitioned, router._groups, router._moving
            return number >= TABLES and max(map(len, kept)) < TABLES

        eventually(keeps_few, "the end of what is kept")
        assert router.partitions(lasting).part(0) is part
        with pytest.raises(UsageError):
            former.write(rows(0, 1))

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
@pytest.mark.parametrize("kind", ["whole", "partitions", "together"])
def test_it_forgets_them_and_no_others(
    make_cluster: Callable[..., Cluster], monkeypatch: pytest.MonkeyPatch, kind: str
) -> None:
    monkeypatch.setattr("marble.database.partitions.TABLES_FEW", 0)
    monkeypatch.setattr("marble.database.database.TABLES_KEPT_MAX", 1)
    url, numbers = url_of(make_cluster(1, **PATIENT)), itertools.count()
    with marble.connect(url, timeout_s=WAIT_S) as db, marble.connect(url, timeout_s=WAIT_S) as other:
        partitions = db._partitions
        written = (db._backend if kind == "whole" else partitions)._written

        def write(name: str, **how: Any) -> marble.Table:
            other.create_table(name, SCHEMA, ["id"], **how).alter(add={"more": pa.int8()})
            (table := db.table(name)).write_async(rows(0, 1)).result(WAIT_S)
            return table

        how: dict[str, Any] = {} if kind == "whole" else {"partitions": 1}
        lasting = write("lasting", **how).info
        part = None if kind == "whole" else partitions.part(lasting, 0)
        how = {"together_with": "lasting"} if kind == "together" else how
        former = write("former", **how)
        other.drop_table("former")

        def keeps_few() -> bool:
            other.drop_table(write(f"t{(number := next(numbers))}", **how).name)
            gc.collect()
            kept = written._later, partitions._gatherings, partitions._single_rows, partitions._opened
            return number >= TABLES and max(map(len, kept)) < TABLES

        eventually(keeps_few, "the end of what is kept")
        assert lasting.id in written.of(lasting)
        assert part is None or partitions.part(lasting, 0) is part
        with pytest.raises(UsageError):
            former.write(rows(0, 1))

"""Small writes of clients whose rows a kernel looks at: they keep their order with others, and what is wrong is told as ever."""

from __future__ import annotations

from collections.abc import Iterator

import pyarrow as pa
import pytest
from server.cluster import SCHEMA, Cluster, rows

import marble
from marble.errors import UsageError


@pytest.fixture
def far(shared: Cluster, table: str) -> Iterator[marble.Table]:
    with marble.connect("grpc://" + ",".join(shared.config.endpoints.values())) as db:
        yield db.table(table)


@pytest.mark.parametrize(
    ("wrong", "told"),
    [
        (pa.record_batch([pa.array([None], pa.int64()), pa.array(["x"])], schema=SCHEMA), "is in the key and is null"),
        (pa.record_batch({"id": [1]}), "column 'name' is missing"),
    ],
)
def test_wrong_rows_are_refused_at_once(far: marble.Table, wrong: pa.RecordBatch, told: str) -> None:
    with pytest.raises(UsageError, match=told):
        far.write_async(wrong)


def test_a_closed_connection_says_so(shared: Cluster, table: str) -> None:
    with marble.connect("grpc://" + ",".join(shared.config.endpoints.values())) as db:
        far = db.table(table)
        assert far.write(rows(0, 1)) > 0
    with pytest.raises(UsageError, match="closed"):
        far.write_async(rows(0, 1))

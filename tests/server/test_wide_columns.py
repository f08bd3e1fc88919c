"""A column that was added is filled in at each replica: a write that lacks it is not to take all their memory."""

from __future__ import annotations

from collections.abc import Callable

import numpy as np
import pyarrow as pa
import pytest
from server.cluster import Cluster

import marble
from marble.errors import UsageError
from marble.model import alteration


@pytest.mark.parametrize("partitions", [None, 1])
@pytest.mark.parametrize("remote", [False, True])
def test_it_is_refused_before_the_log_has_it(
    make_cluster: Callable[..., Cluster], monkeypatch: pytest.MonkeyPatch, remote: bool, partitions: int | None
) -> None:
    monkeypatch.setattr(alteration, "FILLED_BYTES_MAX", 1 << 24)
    with marble.connect(f"grpc://{make_cluster(1).config.endpoints[1]}") if remote else marble.open(":memory:") as db:
        former = db.create_table("t", pa.schema({"k": pa.int64()}), ["k"], partitions=partitions)
        former.write({"k": 0})
        db.table("t").alter(add={"image": pa.struct({"pixels": pa.list_(pa.float32(), 100)})})
        rows = pa.record_batch({"k": np.arange(100_000)})
        for data in (rows, pa.table(rows)):
            with pytest.raises(UsageError, match="in 100,000 rows that lack them: write fewer"):
                former.write(data)
        former.write({"k": 1})
        assert former.count_rows() == 2

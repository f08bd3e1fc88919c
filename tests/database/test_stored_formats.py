"""What released versions stored opens as it is. `stored/` has a data directory of each format, and tables as they were read there."""

from __future__ import annotations

import tarfile
from pathlib import Path

import pyarrow as pa
import pytest

import marble

STORED = sorted((Path(__file__).parent / "stored").glob("format-*.tar.xz"))
assert STORED, "no stored data is here"


@pytest.fixture(params=STORED, ids=lambda path: path.name.split(".")[0])
def stored(request: pytest.FixtureRequest, tmp_path: Path) -> Path:
    with tarfile.open(request.param) as archive:
        archive.extractall(tmp_path)
    return tmp_path / request.param.name.removesuffix(".tar.xz")


def check(db: marble.Database, stored: Path) -> None:
    expected = {path.stem: pa.ipc.open_file(path).read_all() for path in (stored / "expected").glob("*.arrow")}
    assert expected.keys() | {"big"} == {table.name for table in db.tables()}
    for name, rows in expected.items():
        found = db.table(name).scan().to_table()
        assert found.select(rows.column_names).combine_chunks().equals(rows.combine_chunks()), name
    assert db.table("big").count_rows() == 799


def test_it_opens_whole_and_takes_new_kinds_of_tables(stored: Path) -> None:
    schema = pa.schema([("id", pa.int64()), ("v", pa.string())])
    rows = pa.table({"id": range(100), "v": ["new"] * 100}, schema=schema)
    with marble.open(stored / "data") as db:
        check(db, stored)
        db.create_table("spread", schema, key=["id"], partitions=3).write(rows)
    with marble.open(stored / "data") as db:
        assert db.table("spread").scan().to_table().equals(rows)
        db.drop_table("spread")
        check(db, stored)

"""``marble load``: files into tables, again after it ended halfway, and what it refuses."""

from __future__ import annotations

import io
import sys
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet
import pytest

import marble
from marble.commands import load
from marble.commands.cli import main


def run(capfd: pytest.CaptureFixture[str], *arguments: object) -> tuple[int, str, str]:
    status = main([str(each) for each in arguments])
    return status, *capfd.readouterr()


def rows(path: Path, name: str = "t") -> list[dict[str, object]]:
    with marble.open(path) as db:
        found: list[dict[str, object]] = db.table(name).scan().to_table().to_pylist()
        return found


def test_files_of_all_kinds_make_one_table(capfd: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    (tmp_path / "a.csv").write_text("id;price\n1;1,5\n2;2,25\n")
    (tmp_path / "b.json").write_text('{"id": 3, "price": 4}\n')
    pyarrow.parquet.write_table(pa.table({"price": [5.5], "id": pa.array([4], pa.int8())}), tmp_path / "c.parquet")
    files = [tmp_path / name for name in ("a.csv", "b.json", "c.parquet")]
    status, out, err = run(capfd, "load", tmp_path / "db", "t", *files, "--key", "id")
    assert (status, err) == (0, "")
    assert out.startswith("t: 4 rows loaded, ")
    assert out.endswith("; the table has 4\n")
    assert rows(tmp_path / "db") == [{"id": n, "price": p} for n, p in ((1, 1.5), (2, 2.25), (3, 4.0), (4, 5.5))]


@pytest.mark.slow
def test_a_load_that_ended_halfway_is_run_again(capfd: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    lines = ["id,n", *(f"{number},{number}" for number in range(100_000))]
    path = tmp_path / "a.csv"
    path.write_text("\n".join(lines))
    assert run(capfd, "load", tmp_path / "db", "t", path, "--key", "id")[0] == 0
    with marble.open(tmp_path / "db") as db:
        db.table("t").delete_range(between=(40_000, None))
    status, out, _ = run(capfd, "load", tmp_path / "db", "t", path)
    assert (status, out.rpartition("; ")[2]) == (0, "the table has 100,000\n")


def test_standard_input(capfd: pytest.CaptureFixture[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(b"id,city\n1,NA\n2,\n")))
    assert run(capfd, "load", tmp_path / "db", "t", "-", "--key", "id")[0] == 0
    assert rows(tmp_path / "db") == [{"id": 1, "city": "NA"}, {"id": 2, "city": None}]


def test_an_error_has_a_line_of_its_own_on_a_terminal(
    capfd: pytest.CaptureFixture[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "a.csv").write_text("id,n\n1,1\n")
    (tmp_path / "b.csv").write_text("id,n\n,1\n")
    assert run(capfd, "load", tmp_path / "db", "t", tmp_path / "a.csv", "--key", "id")[0] == 0
    monkeypatch.setattr(sys.stderr, "isatty", lambda: True)
    monkeypatch.setattr(load, "TELL_S", 0.0)
    status, _, err = run(capfd, "load", tmp_path / "db", "t", tmp_path / "a.csv", tmp_path / "b.csv", "--key", "id")
    assert (status, "t: 1 rows" in err, "\r\x1b[Kmarble: " in err) == (2, True, True)


def test_values_that_the_first_file_did_not_show(capfd: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    for name, text in (("a", "id,price\n1,2\n"), ("b", "id,price\n2,2.5\n"), ("c", "id,price\n2,x\n")):
        (tmp_path / f"{name}.csv").write_text(text)
    assert run(capfd, "load", tmp_path / "db", "t", tmp_path / "a.csv", "--key", "id")[0] == 0
    status, _, err = run(capfd, "load", tmp_path / "db", "t", tmp_path / "b.csv")
    assert (status, "--null" in err) == (2, False)
    assert "'2.5' is no int64: a table has int64 in a column if the file that it is made from shows nothing else" in err
    assert "a new table with --type 'price=float64'" in err
    assert "say --null 'x' if" in run(capfd, "load", tmp_path / "db", "t", tmp_path / "c.csv")[2]
    # As the message says.
    assert run(capfd, "export", tmp_path / "db", "t", tmp_path / "t.parquet")[0] == 0
    files = [tmp_path / "t.parquet", tmp_path / "b.csv"]
    assert run(capfd, "load", tmp_path / "db", "new", *files, "--key", "id", "--type", "price=float64")[0] == 0
    assert rows(tmp_path / "db", "new") == [{"id": 1, "price": 2.0}, {"id": 2, "price": 2.5}]


def test_a_wider_type_is_a_matter_of_alter(capfd: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    schema = pa.schema([("id", pa.int64()), ("count", pa.int32()), ("price", pa.decimal128(10, 2))])
    with marble.open(tmp_path / "db") as db:
        db.create_table("t", schema, key=["id"])
    for row, says in (
        ("1,99999999999,1", 'alter(widen={"count": pyarrow.int64()})'),
        ("1,1,1.255", 'alter(widen={"price": pyarrow.decimal128(38, 3)})'),
    ):
        (tmp_path / "a.csv").write_text(f"id,count,price\n{row}\n")
        assert says in run(capfd, "load", tmp_path / "db", "t", tmp_path / "a.csv")[2]


def test_columns_without_a_value_do_not_become_text_in_silence(
    capfd: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    (tmp_path / "a.csv").write_text("id,price,note\n")
    arguments = "load", tmp_path / "db", "t", tmp_path / "a.csv", "--key", "id"
    status, _, err = run(capfd, *arguments)
    assert (status, "all would be text for good" in err) == (2, True)
    status, out, _ = run(capfd, *arguments, "--type", "id=int64", "--type", "price=decimal(10,2)")
    assert (status, "t: made with text in note, of which the first file has no value" in out) == (0, True)
    with marble.open(tmp_path / "db") as db:
        assert db.table("t").schema.types == [pa.int64(), pa.decimal128(10, 2), pa.string()]


def test_a_key_without_a_value_is_found(capfd: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    (tmp_path / "a.csv").write_text('id,n\n1,"two\nlines"\n\n,2\n')
    (tmp_path / "b.json").write_text('{"id": 1}\n{"n": "x"}\n')
    for name, says in (("a.csv", "a.csv, line 5, column 'id': "), ("b.json", "b.json, line 2, row 2, column 'id': ")):
        status, _, err = run(capfd, "load", tmp_path / "db", "t", tmp_path / name, "--key", "id")
        assert (status, f"{says}there is no value" in err) == (2, True)
    with marble.open(tmp_path / "db") as db:
        assert db.tables() == []  # Who mends the file may want other columns.


def test_text_is_text_in_json_too(capfd: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    path = tmp_path / "a.json"
    path.write_text('{"id": 1, "code": 7.50, "day": "2024-01-02"}\n{"id": 2, "code": "A7"}\n{"id": 3, "code": true}\n')
    arguments = "load", tmp_path / "db", "t", path, "--key", "id", "--text", "code"
    status, _, err = run(capfd, *arguments, "--text", "dya")
    assert (status, "--text 'dya': there is no such column; did you mean 'day'?" in err) == (2, True)
    assert run(capfd, *arguments, "--text", "day")[0] == 0
    assert [(row["code"], row["day"]) for row in rows(tmp_path / "db")] == [
        ("7.50", "2024-01-02"), ("A7", None), ("true", None),
    ]  # fmt: skip


def test_what_was_exported_is_loaded_again(capfd: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    with marble.open(tmp_path / "db") as db:
        db.create_table("t", pa.schema([("=id", pa.int64()), ("'+n", pa.string())]), key=["=id"]).write(
            pa.table({"=id": [1], "'+n": ["=1"]})
        )
    assert run(capfd, "export", tmp_path / "db", "t", tmp_path / "t.csv")[0] == 0
    assert run(capfd, "load", tmp_path / "db", "again", tmp_path / "t.csv", "--key", "=id")[0] == 0
    assert rows(tmp_path / "db", "again") == rows(tmp_path / "db") == [{"=id": 1, "'+n": "=1"}]


def test_rows_that_share_a_key_are_told(capfd: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    (tmp_path / "a.csv").write_text("id,n\n1,1\n1,2\n")
    _, out, _ = run(capfd, "load", tmp_path / "db", "t", tmp_path / "a.csv", "--key", "id")
    assert "the table has 1: 1 had the key of a later one (id) and were replaced" in out
    assert rows(tmp_path / "db") == [{"id": 1, "n": 2}]


def test_rows_merge_where_a_second_load_changes_nothing(capfd: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    (tmp_path / "a.csv").write_text("id,min,max,last,bit_or\n1,5,5,5,1\n1,2,9,7,4\n1,3,3,,1\n")
    merge = {name: name for name in ("min", "max", "last", "bit_or")}
    with marble.open(tmp_path / "db") as db:
        db.create_table("t", pa.schema([(name, pa.int64()) for name in ("id", *merge)]), key=["id"], merge=merge)
    for _ in range(2):
        assert run(capfd, "load", tmp_path / "db", "t", tmp_path / "a.csv")[0] == 0
        assert rows(tmp_path / "db") == [{"id": 1, "min": 2, "max": 9, "last": 7, "bit_or": 5}]


def test_what_is_refused(capfd: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    path = tmp_path / "a.csv"
    path.write_text("id,n\n1,1\n")
    schema = pa.schema([("id", pa.int64()), ("n", pa.int64())])
    with marble.open(tmp_path / "db") as db:
        db.create_table("sums", schema, key=["id"], merge={"n": "sum"})
        db.create_table("t", schema, key=["id"])
    for arguments, says in (
        (("new", path), "name the columns that tell its rows apart, with --key"),
        (("sums", path), "a load run again would count twice"),
        (("t", path, "--key", "n"), "has the key id, not n"),
        (("t", tmp_path / "b.csv"), "no such file"),
        (("t", path, "--delimiter", "ab"), "one character, or tab"),
        (("t", path, "--type", "n=float64"), "has int64 in column 'n', not double"),
        (("t", path, "--text", "m"), "--text 'm': there is no such column; there is 'id', 'n'"),
        (("t", path, "--type", "n"), "write COLUMN=TYPE"),
        (("t", path, "--type", "n=number"), "there is no type 'number'"),
        (("t", path, "--quote", ","), "one ASCII character that parts no cells"),
        (("t", path, "--encoding", "cp0"), "Python knows no such encoding"),
    ):
        status, out, err = run(capfd, "load", tmp_path / "db", *arguments)
        assert (status, out) == (2, "")
        assert says in err
    assert rows(tmp_path / "db") == []


def test_a_clients_key_in_the_environment_is_no_column(
    capfd: pytest.CaptureFixture[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("MARBLE_KEY", "/somewhere/key.pem")
    (tmp_path / "a.csv").write_text("id,n\n1,1\n")
    assert run(capfd, "load", tmp_path / "db", "t", tmp_path / "a.csv", "--key", "id")[0] == 0


def test_what_json_leaves_out_has_its_default(capfd: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    with marble.open(tmp_path / "db") as db:
        db.create_table("t", pa.schema([("id", pa.int64())]), ["id"]).alter(
            add={"state": pa.string()}, default={"state": "new"}
        )
    (tmp_path / "a.json").write_text('{"id": 1}\n{"id": 2, "state": null}\n{"id": 3, "state": "old"}\n')
    (tmp_path / "b.json").write_text('{"id": 4}\n')
    assert run(capfd, "load", tmp_path / "db", "t", tmp_path / "a.json", tmp_path / "b.json")[0] == 0
    assert [row["state"] for row in rows(tmp_path / "db")] == ["new", None, "old", "new"]

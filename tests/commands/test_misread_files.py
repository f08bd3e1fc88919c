"""Files that could be read as other values than they have: each gives its own, or a message, and nothing half done."""

from __future__ import annotations

import csv
import datetime
import gzip
import io
import json
import os
import random
import sys
import threading
from collections.abc import Iterator
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet
import pytest
from commands.test_load import rows, run
from commands.test_reading import read

import marble
from marble.commands.files import write_file
from marble.commands.reading.reader import Hints, read_file
from marble.errors import UsageError

FLOATS = pa.schema([("id", pa.int64()), ("v", pa.float64())])
COMMA, DAY_FIRST = Hints(decimal="comma"), Hints(dates="dmy")


def column(*values: object) -> str:
    return "id;v\n" + "".join(f"{number};{value}\n" for number, value in enumerate(values))


def of(type_: pa.DataType) -> pa.Schema:
    return FLOATS.set(1, pa.field("v", type_))


@pytest.mark.parametrize(
    ("data", "hints", "wanted", "says"),
    [
        (column("1,5", "2,5", "3,5", "4.25"), Hints(), FLOATS, "line 5.*'4.25' is not written with a decimal comma"),
        (column(*["1,5"] * 3000, "007", "4.25"), Hints(), FLOATS, "'4.25' is not written with a decimal comma"),
        (column("1.234", "2.500", "1.5"), COMMA, None, "line 4.*'1.5' is not written with a decimal comma"),
        (column("01/02/2024", "03/04/2024", "01/13/2024"), DAY_FIRST, None, "line 4.* with the day first"),
        ('id,tags,v\n1,"1,2",1.250\n2,"3,4",2.500\n', Hints(), None, "'1.250' can be read in two ways"),
        ("id,v\n1,10,5\n2,20,75\n", Hints(), None, "the header has 2 names, and the rows below have 3 cells"),
        ('id\tv\n1\t"a\nb"\n2\t"Big" Ben\n', Hints(), None, "line 4: a cell begins with a quote .* --quote ''"),
        (column(1704067200), Hints(), of(pa.timestamp("us")), "'1704067200' is no timestamp.*in any unit"),
        (column(1704067200000), Hints(), of(pa.timestamp("s")), "is no timestamp"),
        (column(45292), Hints(), of(pa.date32()), "'45292' is no date32"),
        (column("2024-02-30"), Hints(), None, "is no date32.* there is no value$"),
        ('[{"id": 1},\n{"id": 2},\n', Hints(), None, "the file is cut off"),
        ('{"id": 1, "v": "4.25"}', COMMA, FLOATS, "row 1.*'4.25' is not written with a decimal comma"),
    ],
    ids=lambda value: value[:30] if isinstance(value, str) else "",
)
def test_what_would_be_another_value_is_refused(
    tmp_path: Path, data: str, hints: Hints, wanted: pa.Schema | None, says: str
) -> None:
    with pytest.raises(UsageError, match=says):
        read(tmp_path, data, hints, wanted)


NEW_YEAR, EPOCH = datetime.datetime(2024, 1, 1), datetime.datetime(1970, 1, 1)


def after(seconds: int) -> datetime.datetime:
    return EPOCH + datetime.timedelta(seconds=seconds)


@pytest.mark.parametrize(
    ("data", "hints", "wanted", "values"),
    [
        (column("1.250", "2.500", "0123", "0124"), COMMA, FLOATS, [1250, 2500, 123, 124]),
        (column("52.5", "13.4", 7), COMMA, None, [52.5, 13.4, 7]),
        (column(20240101, 0, 0), Hints(), of(pa.timestamp("s")), [NEW_YEAR, EPOCH, EPOCH]),
        (
            column(20010100, 1704067200, 1704067200),
            Hints(),
            of(pa.timestamp("s")),
            [after(20010100), NEW_YEAR, NEW_YEAR],
        ),
        (column(44582400000, 1704067200000), Hints(), of(pa.timestamp("ms")), [after(44582400), NEW_YEAR]),
        (column(253402300799), Hints(), of(pa.timestamp("s")), [datetime.datetime(9999, 12, 31, 23, 59, 59)]),
        ('id, v, w\n1, a, 2\n2, ", 3\n3, ", 4\n4, b, 5\n', Hints(), None, ["a", '"', '"', "b"]),
        ('"Report" 2024\nid\tv\tw\n1\t"a" \t2\n2\tc\t3\n3\td\t4\n', Hints(), None, ["a ", "c", "d"]),
        ("id w v\n" + "1  2\n" * 50, Hints(delimiter=" "), None, [2] * 50),
        (column("3 Sept 2024", "3 Sep 2024"), Hints(), None, [datetime.date(2024, 9, 3)] * 2),
        (column(1704067200000), Hints(), of(pa.timestamp("ms")), [NEW_YEAR]),
        (column(20240101), Hints(), of(pa.date32()), [NEW_YEAR.date()]),
        ('id, v\n1, "a, b"\n2, "c, ""d""\ne"\n3, 5" pipe\n', Hints(), None, ["a, b", 'c, "d"\ne', '5" pipe']),
        ('id\tv\n1\t"a\n""b"" c"\n2\t5" pipe\n', Hints(), None, ['a\n"b" c', '5" pipe']),
        ('id\tv\n1\t"Big" Ben\n', Hints(quote=""), None, ['"Big" Ben']),
        ('{"v": -999}\n{"v": "none"}\n{"v": 3}', Hints(nulls=("-999", "none")), None, [None, None, 3]),
        ('{"v": "1.234"}\n{"v": 1.234}\n{"v": "N/A"}', COMMA, FLOATS, [1234, 1.234, None]),
        ('{"v": "01/02/2024"}\n{"v": "N/A"}', DAY_FIRST, of(pa.date32()), [datetime.date(2024, 2, 1), None]),
        (column("1 Jan 2024", "01-JAN-2024", "January 1, 2024"), Hints(), None, [NEW_YEAR.date()] * 3),
        (column("1 May 2024 0:00", "Dec 1 2024"), Hints(), None, [NEW_YEAR.replace(month=each) for each in (5, 12)]),
        (column("1 Janus 2024", "May"), Hints(), None, ["1 Janus 2024", "May"]),
        ('{"v": {}}', Hints(), None, ["{}"]),
    ],
    ids=lambda value: value[:30] if isinstance(value, str) else "",
)
def test_what_has_one_meaning_is_read_so(
    tmp_path: Path, data: str, hints: Hints, wanted: pa.Schema | None, values: list[object]
) -> None:
    assert read(tmp_path, data, hints, wanted)["v"].to_pylist() == values


@pytest.mark.parametrize(
    ("data", "values"),
    [
        # DuckDB splits at the decimal commas.
        ("w;v\n1,5;2,5\n3,5;4,5\n", [2.5, 4.5]),
        # DuckDB takes the title for the header.
        ("Umsatz 2024;;\nid;w;v\n7;a;1\n8;b;2\n", [1, 2]),
        # csv.Sniffer finds no delimiter.
        ("Sales of 2024\n\nid;v\n1;1,5\n2;2,5\n3;3,5\n", [1.5, 2.5, 3.5]),
        # CleverCSV splits at the bars.
        ("Sales, 2024\n\nv;a;b\na|b|c;Doe, John;Doe, John\na|b|c;Roe, Ann;Roe, Ann\n", ["a|b|c"] * 2),
        # The escape character of pyarrow and DuckDB drops the backslash of the path.
        ('id,v\n1,"5\\" pipe, C:\\new"\n', ['5" pipe, C:\\new']),
        # csv.reader(strict=True) accepts this without escapes, as one row.
        ('id,v,w\n1,"5\\"",x\n2,",a",y\n', ['5"', ",a"]),
        # CleverCSV takes the backslash for an escape.
        ('id,v\r\n0,"xa\\,x"\r\n1,"xaa\\ \n"",x"\r\n2,"x\nx"\r\n', ["xa\\,x", 'xaa\\ \n",x', "x\nx"]),
        # pyarrow.json and DuckDB round to floats.
        ('{"v": 9007199254740993}\n{"v": 0.5}', [2**53 + 1, 0.5]),
        # pyarrow.json and msgspec refuse what json.dumps writes for an infinite float.
        ('{"v": Infinity}', [float("inf")]),
    ],
    ids=lambda value: value[:30] if isinstance(value, str) else "",
)
def test_files_that_parsing_libraries_misread(tmp_path: Path, data: str, values: list[object]) -> None:
    assert read(tmp_path, data)["v"].to_pylist() == values


@pytest.mark.parametrize("block_chars", [3, 1 << 20])
def test_any_text_in_quotes_behind_a_space(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, block_chars: int) -> None:
    monkeypatch.setattr("marble.commands.reading.escapes.BLOCK_CHARS", block_chars)
    rng = random.Random(1)
    texts = ["x" + "".join(rng.choices('"",, a\n', k=rng.randrange(9))) for _ in range(500)]
    data = "id, v, w\n" + "".join(f'{at}, "{text.replace(chr(34), 2 * chr(34))}", y\n' for at, text in enumerate(texts))
    assert read(tmp_path, data)["v"].to_pylist() == texts


def test_long_texts_keep_their_spaces_where_the_sample_ends_in_one(tmp_path: Path) -> None:
    table = pa.table({"id": range(8), "v": ["  Dear Sir, hello, world, and, so, on.\n" * 1500] * 8})
    write_file(tmp_path / "a.csv", table.schema, iter(table.to_batches()))
    assert read_file(tmp_path / "a.csv").to_table() == table


@pytest.mark.parametrize("ending", ["parquet", "arrow"])
def test_compressed_files_with_types(tmp_path: Path, ending: str) -> None:
    table, path = pa.table({"id": [1, 2]}), tmp_path / f"a.{ending}"
    write_file(path, table.schema, iter(table.to_batches()))
    assert read(tmp_path, gzip.compress(path.read_bytes())) == table


def test_a_pipe_with_a_name(tmp_path: Path) -> None:
    os.mkfifo(pipe := tmp_path / "pipe")
    writer = threading.Thread(target=pipe.write_text, args=["id\n1\n"], daemon=True)
    writer.start()
    assert read_file(pipe).to_table().to_pylist() == [{"id": 1}]
    writer.join(30)


@pytest.mark.parametrize("last", ["9999,2024-02-30", ",2024-01-01"])
def test_a_wrong_value_at_the_end_leaves_nothing(
    capfd: pytest.CaptureFixture[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch, last: str
) -> None:
    monkeypatch.setattr("marble.commands.reading.delimited.BLOCK_BYTES", 1000)
    good, bad, db = tmp_path / "good.csv", tmp_path / "bad.csv", tmp_path / "db"
    good.write_text("id,v\n-1,2024-01-01\n")
    bad.write_text("id,v\n" + "".join(f"{number},2024-01-01\n" for number in range(1000)) + last)
    status, _, err = run(capfd, "load", db, "t", bad, "--key", "id")
    assert (status, err.count("\n"), db.exists()) == (2, 1, False)
    assert "line 1002" in err
    assert (run(capfd, "load", db, "t", good, bad, "--key", "id")[0], db.exists()) == (2, False)
    assert run(capfd, "load", db, "t", good, "--key", "id")[0] == 0
    good.write_text("id,v\n-2,2024-01-01\n")
    for steps in ([], ["--in-steps"]):
        assert (run(capfd, "load", db, "t", good, bad, *steps)[0], len(rows(db))) == (2, 1)
    assert (run(capfd, "load", db, "t", good, good, "--in-steps")[0], len(rows(db))) == (0, 2)


@pytest.mark.parametrize("kept", [0, 5000, 1 << 20])
def test_a_file_is_checked_and_loaded_whole_however_much_is_kept(
    capfd: pytest.CaptureFixture[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch, kept: int
) -> None:
    monkeypatch.setattr("marble.commands.reading.delimited.BLOCK_BYTES", 1000)
    monkeypatch.setattr("marble.commands.load.KEPT_BYTES_MAX", kept)
    file, db = tmp_path / "rows.csv", tmp_path / "db"
    file.write_text(column(*range(1000)) + ";1\n")
    assert (run(capfd, "load", db, "t", file, "--key", "id")[0], db.exists()) == (2, False)
    file.write_text(column(*range(1000)))
    assert run(capfd, "load", db, "t", file, "--key", "id")[0] == 0
    assert rows(db) == [{"id": number, "v": number} for number in range(1000)]


@pytest.mark.parametrize(("raised", "told"), [(KeyboardInterrupt, KeyboardInterrupt), (KeyError, UsageError)])
def test_what_the_source_of_a_write_raises(tmp_path: Path, raised: type[BaseException], told: type) -> None:
    def batches() -> Iterator[pa.RecordBatch]:
        yield pa.record_batch([[1], [1.5]], schema=FLOATS)
        raise raised("the cause")

    with marble.open(tmp_path) as db, pytest.raises(told, match="the cause") as caught:
        db.create_table("t", FLOATS, ["id"]).write(pa.RecordBatchReader.from_batches(FLOATS, batches()))
    assert "Traceback" not in str(caught.value)


def test_columns_of_one_name(tmp_path: Path) -> None:
    table = pa.table([[1], [2], [3]], names=["id", "id", "id_1"])
    for name in ("a.json", "a.parquet", "a.arrow"):
        write_file(tmp_path / name, table.schema, iter(table.to_batches()))
    assert json.loads((tmp_path / "a.json").read_text()) == {"id": 1, "id_2": 2, "id_1": 3}
    assert pyarrow.parquet.read_table(tmp_path / "a.parquet").to_pylist() == [{"id": 1, "id_2": 2, "id_1": 3}]
    with pytest.raises(UsageError, match="more than one column is called 'id'"):
        read_file(tmp_path / "a.arrow")


def test_a_formula_in_a_dictionary_is_marked(tmp_path: Path) -> None:
    table = pa.table({"v": pa.array(["=1+1"]).dictionary_encode()})
    write_file(tmp_path / "a.csv", table.schema, iter(table.to_batches()))
    assert [*csv.reader(io.StringIO((tmp_path / "a.csv").read_text()))] == [["v"], ["'=1+1"]]


@pytest.mark.parametrize("output", ["csv", "json"])
def test_no_stored_text_commands_a_terminal(
    capfd: pytest.CaptureFixture[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch, output: str
) -> None:
    with marble.open(tmp_path) as db:
        db.create_table("t", of(pa.string()), ["id"]).write({"id": 1, "v": "\x1b[31mrød\x9b"})
    assert "rød\x9b" in run(capfd, "changes", tmp_path, "t", "--output", output)[1]
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    assert r"\u001b[31mrød\u009b" in run(capfd, "changes", tmp_path, "t", "--output", output)[1]
    assert r"\u001b[31mrød\u009b" in run(capfd, "query", tmp_path, "select v::int from t")[2]


@pytest.mark.parametrize(
    "type_", [pa.string(), pa.large_string(), pa.string_view(), pa.dictionary(pa.int8(), pa.string())], ids=str
)
def test_text_means_no_value_in_files_with_types_too(tmp_path: Path, type_: pa.DataType) -> None:
    table, out = pa.table({"id": [1, 2], "v": pa.array(["NA", "7"]).cast(type_)}), io.BytesIO()
    with pa.ipc.new_stream(out, table.schema) as writer:
        writer.write(table)
    assert read(tmp_path, out.getvalue(), Hints(nulls=("NA",))).to_pydict() == {"id": [1, 2], "v": [None, "7"]}
    assert read(tmp_path, out.getvalue(), Hints(nulls=("NA",), types=(("v", pa.int8()),)))["v"].to_pylist() == [None, 7]

"""Tables on a terminal and in files: what the commands show, what they write, and that text stays text there."""

from __future__ import annotations

import datetime
import decimal
import json
import subprocess
import sys
from pathlib import Path

import pyarrow as pa
import pyarrow.csv
import pyarrow.parquet
import pytest

import marble
from marble.commands.cli import main
from marble.commands.columns import as_lines, in_columns
from marble.commands.files import write_file
from marble.errors import UsageError

SCHEMA = pa.schema(
    [
        ("id", pa.int64()),
        ("text", pa.string()),
        ("price", pa.decimal128(5, 2)),
        ("at", pa.timestamp("ns")),
        ("tags", pa.list_(pa.float64())),
        ("raw", pa.binary()),
    ]
)
ROWS = pa.table(
    [
        [1, 2, 3, 4],
        ["=1+1", 'Zoë, "x"\n', None, ""],
        [decimal.Decimal("-1.25"), None, decimal.Decimal(3), None],
        pa.array([1, None, 2, 3], pa.timestamp("ns")),
        [[1.5], None, [], [float("nan")]],
        [b"\1", None, b"", b"-"],
    ],
    schema=SCHEMA,
)


@pytest.fixture
def data(tmp_path: Path) -> str:
    path = tmp_path / "data"
    with marble.open(path) as db:
        db.create_table("orders", SCHEMA, key=["id"]).write(ROWS)
        db.create_table("own", pa.schema([("k", pa.string())]), key=["k"], replicated=False)
    return str(path)


def run(capfd: pytest.CaptureFixture[str], *arguments: str) -> tuple[int, str, str]:
    status = main(arguments)
    return status, *capfd.readouterr()


def test_tables_are_listed(capfd: pytest.CaptureFixture[str], data: str) -> None:
    status, out, err = run(capfd, "tables", data)
    assert (status, err) == (0, "")
    heads, _, orders, own = out.splitlines()
    assert heads.split() == ["table", "key", "columns", "rows", "bytes"]
    assert orders.startswith("orders  id   id int64, text string, price decimal")
    assert orders.split()[-2] == "4"
    assert int(orders.split()[-1]) > 100
    assert own.split() == ["own", "k", "k", "string", "0"]


def test_a_query_prints_csv_into_a_pipe(capfd: pytest.CaptureFixture[str], data: str) -> None:
    status, out, err = run(capfd, "query", data, "select id, text, price from orders where id < ? order by id", "3")
    assert (status, err) == (0, "")
    assert out == '"id","text","price"\n1,"\'=1+1",-1.25\n2,"Zoë, ""x""\n",\n'


@pytest.mark.long
def test_a_reader_may_have_seen_enough(data: str) -> None:
    with marble.open(data) as db:
        db.create_table("numbers", pa.schema([("n", pa.int64())]), key=["n"]).write(pa.table({"n": range(100_000)}))
    for arguments in (("query", data, "select n from numbers"), ("changes", data, "numbers"), ("tables", data)):
        command = [sys.executable, "-P", "-m", "marble.commands.cli", *arguments]
        with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as process:
            assert process.stdout is not None
            assert process.stderr is not None
            if arguments[0] != "tables":
                process.stdout.readline()
            process.stdout.close()
            assert (process.stderr.read(), process.wait(60)) == (b"", 0), arguments


def test_a_query_writes_a_file(capfd: pytest.CaptureFixture[str], data: str, tmp_path: Path) -> None:
    path = tmp_path / "found.parquet"
    status, out, _ = run(capfd, "query", data, "select id from orders", "--output", str(path))
    assert (status, out) == (0, f"{path}: 4 rows\n")
    assert sorted(pyarrow.parquet.read_table(path)["id"].to_pylist()) == [1, 2, 3, 4]


@pytest.mark.parametrize(
    ("arguments", "says"),
    [
        (("tables", "host:5001"), "neither the address of a cluster"),
        (("query", "DATA", "select * from order_"), "order_ does not exist"),
        (("export", "DATA", "orders", "x.xls"), "one of .parquet, .csv"),
        (("export", "DATA", "orders", "/nowhere/x.csv"), "no directory"),
        (("export", "DATA", "order", "x.csv"), "did you mean 'orders'"),
    ],
)
def test_mistakes_are_told(capfd: pytest.CaptureFixture[str], data: str, arguments: tuple[str, ...], says: str) -> None:
    status, out, err = run(capfd, *(data if each == "DATA" else each for each in arguments))
    assert (status, out) == (2, "")
    assert says in err


def test_exports_are_what_the_table_holds(capfd: pytest.CaptureFixture[str], data: str, tmp_path: Path) -> None:
    for ending in ("parquet", "arrow", "csv", "json"):
        assert run(capfd, "export", data, "orders", str(tmp_path / f"orders.{ending}"))[0] == 0
    # The one NaN is unequal to itself.
    numbers = ROWS.slice(0, 3)
    assert pyarrow.parquet.read_table(tmp_path / "orders.parquet").slice(0, 3).cast(SCHEMA).equals(numbers)
    with pa.ipc.open_file(tmp_path / "orders.arrow") as file:
        assert file.read_all().slice(0, 3).equals(numbers)
    first, *_, last = map(json.loads, (tmp_path / "orders.json").read_text().splitlines())
    assert first == {
        "id": 1, "text": "=1+1", "price": "-1.25", "at": "1970-01-01 00:00:00.000000001", "tags": [1.5], "raw": "01",
    }  # fmt: skip
    assert last["tags"] == ["nan"]
    assert len(list(tmp_path.iterdir())) == 5, "nothing else is left there"


def test_text_stays_text_in_a_spreadsheet(tmp_path: Path) -> None:
    texts = ["=1", "+1", "-1", "@a", "\t=1", "a=1", "", None, "＝1", "'=1"]
    table = pa.table({"=head": texts, "number": range(-5, 5)})
    write_file(tmp_path / "a.csv", table.schema, iter(table.to_batches()))
    written = (tmp_path / "a.csv").read_text().splitlines()
    assert written == [
        '"\'=head","number"', '"\'=1",-5', '"\'+1",-4', '"\'-1",-3', '"\'@a",-2', '"\'\t=1",-1', '"a=1",0', '"",1', ",2",
        '"\'＝1",3', '"\'\'=1",4',
    ]  # fmt: skip
    write_file(tmp_path / "b.csv", table.schema, iter(table.to_batches()), plain=True)
    assert (tmp_path / "b.csv").read_text().startswith('"=head","number"\n"=1",-5\n')


def test_a_file_is_there_whole_or_as_it_was(tmp_path: Path) -> None:
    path = tmp_path / "a.csv"
    path.write_text("before")

    def failing():  # type: ignore[no-untyped-def]
        yield pa.record_batch({"a": [1]})
        raise UsageError("the table was dropped")

    with pytest.raises(UsageError, match="dropped"):
        write_file(path, pa.schema([("a", pa.int64())]), failing())
    assert (path.read_text(), len(list(tmp_path.iterdir()))) == ("before", 1)


def test_intervals_are_written_or_refused_in_words(tmp_path: Path) -> None:
    rows = pa.record_batch({"id": [1], "span": pa.array([(1, 2, 3)], pa.month_day_nano_interval())})
    write_file(tmp_path / "a.csv", rows.schema, iter([rows]))
    assert pyarrow.csv.read_csv(tmp_path / "a.csv")["span"].to_pylist() == ["[1, 2, 3]"]
    with pytest.raises(UsageError, match=r"write an \.arrow file"):
        write_file(tmp_path / "a.parquet", rows.schema, iter([rows]))


def loaded(tmp_path: Path, file: Path, schema: pa.Schema) -> pa.Table:
    """What an empty table has after `file` was loaded into it, or has been refused."""
    with marble.open(tmp_path / "into") as db:
        db.create_table("t", schema, key=["id"])
    main(["load", str(tmp_path / "into"), "t", str(file)])
    with marble.open(tmp_path / "into") as db:
        return db.table("t").scan().to_table()


@pytest.mark.parametrize("ending", ["csv", "jsonl"])
def test_intervals_and_far_years_are_loaded_as_they_were_exported(tmp_path: Path, ending: str) -> None:
    days = [*range(-11_000_000, 11_000_000, 9_973), -719_529, -719_528, 2_932_896, 2_932_897, 2_932_956, None]
    seconds = [None if day is None else day * 86_400 + day % 86_400 for day in days]
    spans = [None if day is None else (day % 7 - 3, day, -day * 10**9) for day in days]
    rows = pa.record_batch(
        {
            "id": range(len(days)),
            "day": pa.array(days, pa.date32()),
            "at": pa.array(seconds, pa.timestamp("s")),
            "in_oslo": pa.array([each and each * 10**6 + 120 for each in seconds], pa.timestamp("us", "Europe/Oslo")),
            "ats": pa.array([[each] for each in seconds], pa.list_(pa.timestamp("s"))),
            "span": pa.array(spans, pa.month_day_nano_interval()),
            "spans": pa.array([[each] for each in spans], pa.list_(pa.month_day_nano_interval())),
        }
    )
    write_file(tmp_path / f"a.{ending}", rows.schema, iter([rows]))
    assert loaded(tmp_path, tmp_path / f"a.{ending}", rows.schema).equals(pa.table(rows))


@pytest.mark.parametrize(
    ("type_", "cell"),
    [
        (pa.date32(), "10100-02-29"),
        (pa.date32(), "02024-01-01"),
        (pa.timestamp("ns"), "12024-01-01"),
        *((pa.month_day_nano_interval(), cell) for cell in ("[1, 2]", "[1, 2.5, 3]", "[2147483648, 0, 0]", "7")),
    ],
    ids=str,
)
def test_a_far_day_or_an_interval_that_there_is_not_is_refused(
    capfd: pytest.CaptureFixture[str], tmp_path: Path, type_: pa.DataType, cell: str
) -> None:
    (tmp_path / "a.csv").write_text(f'id,v\n1,"{cell}"\n')
    assert loaded(tmp_path, tmp_path / "a.csv", pa.schema([("id", pa.int64()), ("v", type_)])).num_rows == 0
    assert f"line 2, column 'v': '{cell}' is no" in capfd.readouterr().err


def test_a_file_that_breaks_off_among_its_rows_is_named(
    capfd: pytest.CaptureFixture[str], data: str, tmp_path: Path
) -> None:
    path = tmp_path / "rows.arrows"
    with pa.ipc.new_stream(path, SCHEMA) as writer:
        writer.write_table(ROWS)
    path.write_bytes(path.read_bytes()[: len(SCHEMA.serialize()) + 20])
    status, _, said = run(capfd, "load", data, "orders", str(path))
    assert status == 2
    assert "rows.arrows: cannot be read as Arrow" in said


def test_text_cannot_move_the_cursor() -> None:
    day = str(datetime.date(2024, 1, 2))
    lines = list(as_lines(("a", "b"), [("x\x1b[31m\n", "1"), ("東京", day)], (False, True)))
    assert lines == [f"a{' ' * 21}b", f"{'─' * 11}  {'─' * 10}", f"x\\x1b[31m\\n{' ' * 11}1", f"東京{' ' * 9}{day}"]


def test_a_pipe_gets_one_plain_line_for_each_row(monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in {"COLUMNS": "20", "FORCE_COLOR": "1", "TERM": "dumb"}.items():
        monkeypatch.setenv(name, value)
    long = "word " * 100 + "end"
    rows = [("[red]a[/red] :smile:", "1", long), ("[/b]\u2028", "22", "")]
    assert list(in_columns(rows, (False, True, False))) == [
        f"[red]a[/red] :smile:   1  {long}",
        f"[/b]\\u2028{' ' * 12}22",
    ]


def test_long_values_and_lines_end_in_an_ellipsis(monkeypatch: pytest.MonkeyPatch) -> None:
    table = ("n", "text"), [("123456", "x" * 100)], (True, False)
    assert list(as_lines(*table))[2] == f"123456  {'x' * 59}…"
    monkeypatch.setenv("COLUMNS", "12")
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    assert list(as_lines(*table)) == ["     n  text", "──────  ───…", "123456  xxx…"]


def test_changes_of_a_directory_are_printed(capfd: pytest.CaptureFixture[str], data: str) -> None:
    status, out, err = run(capfd, "changes", data, "orders")
    assert (status, err) == (0, "")
    changes = [json.loads(line) for line in out.splitlines()]
    assert [change["_marble_operation"] for change in changes] == ["delete_range", *4 * ["write"]]
    with marble.open(data) as db:
        index = db.table("orders").delete(1)
    status, out, err = run(capfd, "changes", data, "orders", "--since", str(index - 1), "--output", "csv")
    assert (status, err) == (0, "")
    heads, row = out.splitlines()
    assert heads.startswith('"id","text"')
    assert row.startswith(f'1,,,,,,"delete",{index},')
    status, out, err = run(capfd, "changes", data, "orders", "--since", str(index + 99))
    assert (status, out) == (2, "")
    assert "no entry" in err

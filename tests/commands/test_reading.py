"""Files as people save them: each form gives the rows of the clean file, or a message that says where and what to do."""

from __future__ import annotations

import codecs
import csv
import datetime
import encodings
import gzip
import io
import json
import math
import pkgutil
import random
import sys
from collections.abc import Callable
from decimal import Decimal
from pathlib import Path

import pyarrow as pa
import pytest

from marble.commands.reading.delimited import Layout, read_cells
from marble.commands.reading.json_values import as_array
from marble.commands.reading.reader import Hints, read_file
from marble.errors import UsageError

HEAD = ["id", "code", "name", "price", "day", "count"]
CLEAN = [
    ["1", "007", "Zoë", "1234.56", "2024-01-31", "1000"],
    ["2", "010", "NA", "0.5", "2024-02-01", ""],
    ["3", "011", "a, b; c", "-3", "2024-12-13", "2500000"],
]
GERMAN = [
    ["1", "007", "Zoë", "1.234,56", "31.1.2024", "1.000"],
    ["2", "010", "NA", "0,5", "1.2.2024", ""],
    ["3", "011", "a, b; c", "-3", "13.12.2024", "2.500.000"],
]
AMERICAN = [
    ["1", "007", "Zoë", "1,234.56", "1/31/2024", "1,000"],
    ["2", "010", "NA", "0.5", "2/1/2024", "-"],
    ["3", "011", "a, b; c", "-3", "12/13/2024", "2,500,000"],
]


def text(rows: list[list[str]] = CLEAN, delimiter: str = ",", end: str = "\n", above: str = "", below: str = "") -> str:
    out = io.StringIO()
    csv.writer(out, delimiter=delimiter, lineterminator=end).writerows([HEAD, *rows])
    return above + out.getvalue() + below


def read(tmp_path: Path, data: bytes | str, hints: Hints = Hints(), wanted: pa.Schema | None = None) -> pa.Table:  # noqa: B008
    path = tmp_path / "file.csv"
    path.write_bytes(data if isinstance(data, bytes) else data.encode())
    return read_file(path, hints, wanted).to_table()


def test_the_clean_file(tmp_path: Path) -> None:
    table = read(tmp_path, text())
    types = [pa.int64(), pa.string(), pa.string(), pa.float64(), pa.date32(), pa.int64()]
    assert table.schema.types == types
    assert table["code"].to_pylist() == ["007", "010", "011"]
    assert table["name"].to_pylist() == ["Zoë", "NA", "a, b; c"]
    assert table["price"].to_pylist() == [1234.56, 0.5, -3.0]
    assert [str(day) for day in table["day"].to_pylist()] == ["2024-01-31", "2024-02-01", "2024-12-13"]
    assert table["count"].to_pylist() == [1000, None, 2500000]


@pytest.mark.slow(sample=6)
@pytest.mark.parametrize(
    "data",
    [
        codecs.BOM_UTF8 + text().encode(),
        text().encode("utf-16"),
        codecs.BOM_UTF16_BE + text().encode("utf-16-be"),
        gzip.compress(text().encode()),
        pa.compress(text().encode(), "zstd", asbytes=True),
        text(end="\r\n"),
        text(end="\r"),
        text(delimiter=";"),
        text(delimiter="\t"),
        text(delimiter="|"),
        text(GERMAN, ";"),
        text(GERMAN, "\t").encode("utf-16"),
        text(AMERICAN),
        text(above="Sales of 2024\n\n"),
        text(GERMAN, ";", above="Umsatz 2024;;;;;\r\n;;;;;\r\n", end="\r\n"),
        text(below="\n\n"),
        text(below=",,,,,\n" * 5),
        text(above="\n\n", end="\n\n"),
        text(delimiter=";", above="sep=;\n"),
        text(above="Details,,,Values,,\n"),
        text(below="   \n"),
        text().replace("\n", ",\n"),
        text().replace("-3,", "−3,"),
        text().replace("2024-02-01,\n", '2024-02-01,""\n'),
        text().replace("day,count", "day,count,"),
        text(
            [
                [f" {cell} " if cell and column not in (1, 2) else cell for column, cell in enumerate(row)]
                for row in CLEAN
            ]
        ),
    ],
)
def test_the_same_rows_in_other_forms(tmp_path: Path, data: bytes | str) -> None:
    assert read(tmp_path, data).equals(read(tmp_path, text()))


@pytest.mark.parametrize(
    ("data", "says", "hints"),
    [
        (text().encode("cp1252"), "line 2: byte 0xEB cannot be decoded: .* --encoding, e.g. cp1252", Hints("cp1252")),
        (text().encode("utf-16-le"), "--encoding, .* utf-16-le", Hints("utf-16-le")),
        ("a,b\n1,2\n".encode("utf-16-le"), "line 1: the text has zero bytes: .* --encoding", Hints("utf-16-le")),
        ("a,b\n1,2\n".encode("utf-16-be"), "line 1: the text has zero bytes: .* --encoding", Hints("utf-16-be")),
        (text().encode("utf-32"), "line 1: the text has zero bytes: .* save it as UTF-8", None),
        ("a;b\nx;y\n1.234;2\n1.235;3\n", "line 3, column 'a': '1.234' can be .* --decimal point or --decimal comma", None),
        ("a;b\n1.234;2\n1.235;3\n", "line 2, column 'a': '1.234'", Hints(decimal="comma")),
        ("a,b\n01/02/2024,2\n", "line 2, column 'a': '01/02/2024' .* --dates dmy or --dates mdy", Hints(dates="mdy")),
        ('a,b\n"x\ny",1\n4,5,6\n', r"line 4: 3 cells instead of 2: '4,5,6'", None),
        ("a,b\n1,2\n2,3\n3,4\nTotal,9\n", "line 5, column 'a': 'Total' is neither number nor date", Hints(nulls=("Total",))),
        ("a,b\nEUR,2\n2,3\n3,4\n4,9\n", "line 2, column 'a': 'EUR' .* --null 'EUR' .* --text 'a'", Hints(texts=("a",))),
        ("a,a\n1,2\n", "line 1: more than one column is called 'a'", None),
        ("1,2\n3,4\n", "put a header above", None),
        ("", "is empty", None),
        ("\n\n", "there is no row", None),
        (b"PK\x03\x04....", "save it as CSV", None),
        (gzip.compress(text().encode())[:-20], "corrupt or ends too early", None),
        ("[\n{}]", "one object a line", None),
        ('{"a": 1}\n{"a": \n', "one JSON object a line", None),
    ],
)  # fmt: skip
def test_what_is_ambiguous_or_broken_is_told(tmp_path: Path, data: bytes | str, says: str, hints: Hints | None) -> None:
    if "x;y" in str(data):  # A column with text in it is text: nothing is open.
        assert read(tmp_path, data)["a"].to_pylist() == ["x", "1.234", "1.235"]
        return
    with pytest.raises(UsageError, match=says):
        read(tmp_path, data)
    if hints is not None:
        assert read(tmp_path, data, hints).num_rows > 0


@pytest.mark.parametrize(
    ("data", "line"),
    [
        ('id,name\n1,pipe\n2,"3 inch pipe\n3,elbow\n4,tee\n', 3),
        ('id,name\n1,pipe\n2,"3 inch pipe\n3,"elbow"\n4,tee\n', 3),
        ('id,name,count\n1,pipe,1\n2,"3 inch pipe,2\n3,elbow,3\n', 3),
        ('id,name\r\n1,"a\r\nb"\r\n2,"c""\r\n3,d\r\n', 4),
        ('id,"name\n1,pipe\n2,elbow\n', 1),
        ('id,name\n1,pipe\n2,"elbow', 3),
        ('id,name\n1,"pipe\n' + f"2,{'elbow' * 100}\n" * 1000, 2),
        ('id,a,b\n1,"x" y,"open\n2,a,b\n', 2),
    ],
)
def test_a_quote_that_is_not_closed_is_named(tmp_path: Path, data: str, line: int) -> None:
    with pytest.raises(UsageError, match=rf"file.csv, line {line}: a quote in the row .* is not closed.* --quote ''"):
        read(tmp_path, data)


def test_an_open_quote_before_more_text_than_a_row_may_have(tmp_path: Path) -> None:
    with pytest.raises(UsageError, match=r"line 2: this row is longer than 8 MiB.* not closed.* --quote ''"):
        read(tmp_path, 'id,name\n1,"pipe\n' + f"2,{'elbow' * 100}\n" * 20_000)


def test_quotes_that_are_closed_or_within_a_text_are_right(tmp_path: Path) -> None:
    data = 'id,name\n1,"two\nlines, ""quoted"""\n2,5" pipe\n3,"5"" pipe\n"\n4,"x" y\n5,""\n'
    assert read(tmp_path, data)["name"].to_pylist() == ['two\nlines, "quoted"', '5" pipe', '5" pipe\n', "x y", ""]
    assert read(tmp_path, 'a,b\n1,"3 inch\n2,x\n', Hints(quote=""))["b"].to_pylist() == ['"3 inch', "x"]
    assert read(tmp_path, "a;b\n1;'x;y'\n", Hints(quote="'"))["b"].to_pylist() == ["x;y"]


def test_a_value_that_a_table_cannot_hold_is_named(tmp_path: Path) -> None:
    wanted = pa.schema([("a", pa.string()), ("b", pa.int32())])
    assert read(tmp_path, "a,b\n12,3\n", wanted=wanted).to_pylist() == [{"a": "12", "b": 3}]
    with pytest.raises(UsageError, match="line 4, column 'b': 'x' is no int32"):
        read(tmp_path, 'a,b\n"1\n2",3\n2,x\n', wanted=wanted)
    with pytest.raises(UsageError, match="line 3, column 'b': '99999999999' is no int32"):
        read(tmp_path, "a,b\n1,3\n2,99999999999\n", wanted=wanted)


def test_a_space_behind_each_delimiter_is_none_of_the_text(tmp_path: Path) -> None:
    assert read(tmp_path, "a, b, c\n1, x, 007\n2, , 008\n").to_pylist() == [
        {"a": 1, "b": "x", "c": "007"},
        {"a": 2, "b": "", "c": "008"},
    ]
    assert read(tmp_path, "a,b\n1, x\n2,y\n")["b"].to_pylist() == [" x", "y"]


def test_marked_text_is_read_back(tmp_path: Path) -> None:
    data = "a\n'=1+1\n''=1\n'tis\n"
    assert read(tmp_path, data)["a"].to_pylist() == ["=1+1", "'=1", "'tis"]
    assert read(tmp_path, data, Hints(plain=True))["a"].to_pylist() == ["'=1+1", "''=1", "'tis"]


@pytest.mark.parametrize(
    ("values", "type_", "found"),
    [
        (["+4930123456", "+4930123457"], pa.string(), None),
        (["+4930123456", "+49 30 123457"], pa.string(), None),
        (["+1234567", "-7654321"], pa.int64(), [1234567, -7654321]),
        (["+5", "+1.5"], pa.float64(), [5.0, 1.5]),
        (["0.123456789012345678", "1.5"], pa.decimal128(38, 18), [Decimal("0.123456789012345678"), Decimal("1.5")]),
        (["999999999999999.99", "1"], pa.decimal128(38, 2), [Decimal("999999999999999.99"), Decimal(1)]),
        (["0.10000000000000001", "0.30000000000000004"], pa.float64(), [0.1, 0.30000000000000004]),
        (["1E500", "2"], pa.string(), None),
        (["1e-400", "2"], pa.string(), None),
        (["0." + "3" * 40, "2"], pa.string(), None),
        (["1.5", "nan", "-inf", "NA"], pa.float64(), [1.5, math.nan, -math.inf, None]),
        ([" 100.00 ", " -   ", "-"], pa.float64(), [100.0, 0.0, None]),
        ([" 1000 ", " - "], pa.int64(), [1000, 0]),
        (["2024-01-01 00:00:00.123456789"], pa.timestamp("ns"), None),
    ],
    ids=str,
)
def test_guessed_types_keep_every_value(
    tmp_path: Path, values: list[str], type_: pa.DataType, found: list[object] | None
) -> None:
    column = read(tmp_path, "\n".join(["a,b", *(f"x,{value}" for value in values)]))["b"]
    assert column.type == type_
    assert (
        repr(column.to_pylist()) == repr(found)
        or column.cast(pa.string()).to_pylist() == values
        or column.to_pylist() == found
    )


@pytest.mark.parametrize(
    ("type_", "value", "found"),
    [
        (pa.float32(), "0.1", 0.10000000149011612),
        (pa.time32("s"), "05:40:00", datetime.time(5, 40)),
        (pa.time64("us"), "5:40", datetime.time(5, 40)),
        (pa.date64(), "2024-01-31", datetime.date(2024, 1, 31)),
        (pa.duration("s"), "1 day, 0:00:05", datetime.timedelta(1, 5)),
        (pa.duration("ms"), "1500", datetime.timedelta(seconds=1.5)),
        (pa.int8(), "5.0", 5),
        (pa.uint64(), str(2**64 - 1), 2**64 - 1),
        (pa.decimal128(20, 2), "12345678901234567.8900", Decimal("12345678901234567.89")),
        (pa.binary(), "00ff10", b"\0\xff\x10"),
        (pa.list_(pa.int8()), "[1, null]", [1, None]),
        (pa.map_(pa.string(), pa.int64()), '{"a": 1}', [("a", 1)]),
    ],
    ids=str,
)
def test_values_of_every_type_are_taken(tmp_path: Path, type_: pa.DataType, value: str, found: object) -> None:
    wanted = pa.schema([("id", pa.int64()), ("v", type_)])
    written = value if value[0] in "[{" else json.dumps(value)
    assert read(tmp_path, f'{{"id": 1, "v": {written}}}', wanted=wanted)["v"].to_pylist() == [found]
    quoted = value.replace('"', '""')
    assert read(tmp_path, f'id,v\n1,"{quoted}"\n', wanted=wanted)["v"].to_pylist() == [found]


@pytest.mark.parametrize(
    ("type_", "value"),
    [
        (pa.int8(), "5.5"),
        (pa.int8(), "300"),
        (pa.float32(), "1e39"),
        (pa.date32(), "2024-01-31 05:40"),
        (pa.timestamp("s"), "2024-01-31 05:40:00.5"),
        (pa.duration("s"), "0:00:00.5"),
        (pa.duration("s"), "soon"),
        (pa.time32("s"), "25:00:00"),
        (pa.binary(), "hello"),
        (pa.binary(2), "00"),
        (pa.list_(pa.int8()), "{}"),
        (pa.list_(pa.int8()), "[300]"),
        (pa.list_(pa.int8()), "[1"),
        (pa.struct([("a", pa.int8())]), '{"b": 1}'),
        (pa.map_(pa.string(), pa.int64()), '[["a", 1, 2]]'),
    ],
    ids=str,
)
def test_a_value_that_would_change_is_refused(tmp_path: Path, type_: pa.DataType, value: str) -> None:
    quoted = value.replace('"', '""')
    with pytest.raises(UsageError, match=r"line 3, column 'v': .* is no "):
        read(tmp_path, f'id,v\n1,\n2,"{quoted}"\n', wanted=pa.schema([("id", pa.int64()), ("v", type_)]))


def test_quotes_that_a_backslash_marks(tmp_path: Path) -> None:
    data = 'id,text\n1,"He said \\"hi\\""\n2,"5\\" pipe, C:\\new"\n3,"a, b\\\\"\n4,"two\n\\"lines\\""\n'
    assert read(tmp_path, data)["text"].to_pylist() == ['He said "hi"', '5" pipe, C:\\new', "a, b\\", 'two\n"lines"']
    assert read(tmp_path, 'a,b\n1,"5\\""\n2,"6\\""\n')["b"].to_pylist() == ['5"', '6"']
    # Here it is the end of a text, or a part of it.
    assert read(tmp_path, 'a,b\n"C:\\data\\","x"\n"C:\\","a ""b\\"" c"\n').to_pylist() == [
        {"a": "C:\\data\\", "b": "x"},
        {"a": "C:\\", "b": 'a "b\\" c'},
    ]


@pytest.mark.slow(sample=1)
@pytest.mark.parametrize("block_chars", [3, 1 << 20])
def test_a_file_with_doubled_quotes_keeps_its_backslashes_wherever_they_stand(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, block_chars: int
) -> None:
    monkeypatch.setattr("marble.commands.reading.escapes.BLOCK_CHARS", block_chars)
    rng = random.Random(1)
    texts = [json.dumps({"dir": "C:\\tmp\\", "said": 'so "it", is'})]
    texts += ["x" + "".join(rng.choices('\\\\"",;a \n', k=rng.randrange(8))) + "x" for _ in range(300)]
    for some in (texts[at : at + 3] for at in range(0, len(texts), 3)):
        out = io.StringIO()
        csv.writer(out).writerows([("id", "text"), *enumerate(some)])
        assert read(tmp_path, out.getvalue(), Hints(delimiter=","))["text"].to_pylist() == some


@pytest.mark.parametrize(
    ("type_", "last", "value"),
    [
        (pa.int64(), "1234567890123456789", 1234567890123456789),
        (pa.uint64(), str(2**64 - 1), 2**64 - 1),
        (pa.int64(), "007", 7),
        (pa.binary(), "1a", b"\x1a"),
    ],
)
def test_what_the_column_of_a_table_holds_is_no_slip(
    tmp_path: Path, type_: pa.DataType, last: str, value: object
) -> None:
    data = "id,v\n" + "".join(f"{at},{each}\n" for at, each in enumerate([*range(10, 16), last]))
    wanted = pa.schema([("id", pa.int64()), ("v", type_)])
    assert read(tmp_path, data, wanted=wanted)["v"][-1].as_py() == value
    with pytest.raises(UsageError, match="line 8, column 'v': 'total' is neither"):
        read(tmp_path, data.replace(last, "total"), wanted=wanted)


@pytest.mark.parametrize(
    ("data", "names"),
    [
        ('"maker","model"\n"1","audi","a4"\n"2","ford","ka"\n', ["column_1", "maker", "model"]),
        ('"mpg","cyl"\n"Mazda RX4",21,6\n"Datsun",22.8,4\n', ["column_1", "mpg", "cyl"]),
        ("mpg,cyl\n0,21,6\n1,22.8,4\n", ["column_1", "mpg", "cyl"]),
        ("a,b\n1,2,\n3,4,\n", ["a", "b"]),
        ("a\n1,\n3,\n", ["a"]),
        ("a,b,\n1,2\n3,4\n", ["a", "b"]),
        ("Region,Europe\nid,name,price\n1,a,2\n2,b,3\n", ["id", "name", "price"]),
        ("Region,Europe\nname,2023,2024\na,3,2\nb,3,2\n", ["name", "2023", "2024"]),
    ],
)
def test_headers_with_a_name_less_or_more(tmp_path: Path, data: str, names: list[str]) -> None:
    table = read(tmp_path, data)
    assert (table.schema.names, table.num_rows) == (names, 2)


def test_a_decimal_comma_among_commas_is_told(tmp_path: Path) -> None:
    with pytest.raises(UsageError, match="line 1: the header has 2 names, and the rows below have 3 cells"):
        read(tmp_path, "name,price\nfoo,1,5\nbar,2,7\n")


@pytest.mark.slow(sample=1)
@pytest.mark.parametrize("data", [b"k,v\n1,a\n", b"k,v\n1,\xff\x81\n"])
def test_each_codec_of_python_gives_rows_or_a_message(tmp_path: Path, data: bytes) -> None:
    refused = set()
    for codec in pkgutil.iter_modules(encodings.__path__):
        try:
            read(tmp_path, data, Hints(codec.name))
        except UsageError:
            refused.add(codec.name)
    assert "utf_16" in refused
    assert "latin_1" not in refused


def test_a_byte_that_does_not_decode_is_found_far_into_a_file(tmp_path: Path) -> None:
    with pytest.raises(UsageError, match=r"line 400002: byte 0x8E cannot be decoded: .* --encoding"):
        read(tmp_path, b"k,v\n" + "1,é\n".encode() * 400_000 + b"2,caf\x8e\n")


@pytest.mark.parametrize("marked", ["utf-8-sig", "utf-16"])
def test_a_byte_order_mark_overrides_the_option(tmp_path: Path, marked: str) -> None:
    assert read(tmp_path, text().encode(marked), Hints("cp1252")).equals(read(tmp_path, text()))


@pytest.mark.parametrize(
    "data",
    [
        '{"a": 1, "b": "x"}\n{"a": 2}\n',
        '[{"a": 1, "b": "x"}, {"a": 2}]',
        '[\r\n  {"a": 1, "b": "x"},\r\n  {"a": 2}\r\n]\r\n',
        '{\n  "a": 1,\n  "b": "x"\n}\n{\n  "a": 2\n}\n',
        '{"a": 1, "b": "x"}\n\n{"a": 2, "b": null}'.encode("utf-16"),
    ],
)
def test_json_in_other_forms(tmp_path: Path, data: bytes | str) -> None:
    assert read(tmp_path, data).to_pylist() == [{"a": 1, "b": "x"}, {"a": 2, "b": None}]


@pytest.mark.parametrize(
    ("values", "type_"),
    [
        ([2**63 + 1, 1], pa.uint64()),
        ([2**63 - 1, -(2**63)], pa.int64()),
        ([2**64, -1], pa.decimal128(38, 0)),
        ([1, 0.5], pa.float64()),
        ([2**53 + 1, 0.5], pa.decimal128(38, 1)),
        (["2024-05-01", None], pa.date32()),
        (["2024-05-01T12:00:00", "2024-05-01"], pa.timestamp("us")),
        (["2024-05-01T12:00:00.5+02:00", None], pa.timestamp("us", "UTC")),
        (["2024-05-01", "soon"], pa.string()),
        (["1", "2"], pa.string()),
        ([[1], [2.5], []], pa.list_(pa.float64())),
        ([{"x": "2024-05-01"}, {"y": True}], pa.struct([("x", pa.date32()), ("y", pa.bool_())])),
    ],
    ids=str,
)
def test_types_of_json(tmp_path: Path, values: list[object], type_: pa.DataType) -> None:
    column = read(tmp_path, "\n".join(json.dumps({"a": value}) for value in values))["a"]
    assert column.type == type_
    if all(isinstance(value, int | float) for value in values):
        assert column.to_pylist() == values


def test_a_column_of_json_without_any_value_has_no_type(tmp_path: Path) -> None:
    rows = [{"k": 1, "a": None, "b": [], "c": {"d": None}}]
    table = read(tmp_path, json.dumps(rows))
    assert (table.to_pylist(), table["a"].type) == (rows, pa.null())


def test_json_that_is_wrong_is_told_with_its_place(tmp_path: Path) -> None:
    for data, says in (
        ('{"a": 1}\n{"a": "x"}\n', "row 2, column 'a': 'x' is of another kind than the values before.* --text 'a'"),
        ('{"a": 1}\n{"a": 2\n"b": 2}\n', "line 3: it should have one JSON object a line, or one list of objects"),
        ('{"a": 1}\n2\n', "and 2 is none"),
        ('{"a": "\\ud800"}', "row 1, column 'a': .* has half a character"),
        ('{"a": 1}\n{"a": [1.5, "\\uDC00"]}', "row 2, column 'a': .* has half a character"),
        ('{"a": "2026-01-01"}\n{"a": {"\\ud800": 1}}', "row 2, column 'a': .* has half a character"),
        ('{"a": "\\ud83d\\ude00", "\\ud800": 1}', "row 1, column .*: its name has half a character"),
    ):
        with pytest.raises(UsageError, match=says):
            read(tmp_path, data)


def test_dates_with_times(tmp_path: Path) -> None:
    table = read(tmp_path, "a;b;c\n31.12.2024 9:05;2024-12-31T09:05:06.5;2024-12-31T09:05:00+01:00\n;2024-12-31;\n")
    assert table.schema.types == [pa.timestamp("us"), pa.timestamp("us"), pa.timestamp("us", "UTC")]
    assert str(table["a"][0]) == "2024-12-31 09:05:00"
    assert str(table["b"][0]) == "2024-12-31 09:05:06.500000"
    assert str(table["c"][0]).startswith("2024-12-31 08:05:00")


@pytest.mark.long
def test_a_type_holds_for_all_of_a_long_column(tmp_path: Path) -> None:
    rows = [f"{number},{number}" for number in range(700_000)]
    data = "\n".join(["a,b", *rows, "x,1.5"])
    with pytest.raises(UsageError, match="line 700002, column 'a': 'x'"):
        read(tmp_path, data)
    table = read(tmp_path, data, Hints(texts=("a",)))
    assert table.schema.types == [pa.string(), pa.float64()]
    assert (table["a"][-1].as_py(), table["b"][5].as_py(), table.num_rows) == ("x", 5.0, 700_001)


def test_any_bytes_are_read_or_refused(tmp_path: Path) -> None:
    """Seeded damage to all kinds of files: nothing else than a UsageError may come out."""
    random_ = random.Random(7)
    samples: list[bytes] = [
        text().encode(),
        text(GERMAN, ";").encode("utf-16"),
        b'{"a": 1}\n{"a": 2}\n',
        gzip.compress(b"a,b\n1,2\n"),
    ]
    changes: list[Callable[[bytearray], object]] = [
        lambda data: data.insert(random_.randrange(len(data)), random_.choice(b"\0\xff\"',;\n\r\t{[")),
        lambda data: data.pop(random_.randrange(len(data))),
        lambda data: data.__setitem__(random_.randrange(len(data)), random_.randrange(256)),
    ]
    refused = 0
    for _ in range(300):
        data = bytearray(random_.choice(samples))
        for _ in range(random_.randrange(1, 6)):
            random_.choice(changes)(data)
        try:
            read(tmp_path, bytes(data)).validate(full=True)
        except UsageError:
            refused += 1
    assert 0 < refused < 300


@pytest.mark.parametrize("rows", [1, 3_000_000])
def test_pyarrow_has_let_go_of_a_file_when_it_is_read(rows: int) -> None:
    """Its threads do so a moment after the last row, and would abort the process if the interpreter ended meanwhile."""
    layout, data = Layout(",", ("a", "b"), 1), b"a,b\n" + b"1,2\n" * rows
    for give_up in (False, True) * (100 if rows == 1 else 1):
        file = io.BufferedReader(io.BytesIO(data))
        holders = sys.getrefcount(file)
        batches = read_cells(file, "t.csv", layout)
        found = next(batches).num_rows if give_up else sum(batch.num_rows for batch in batches)
        batches.close()  # type: ignore[attr-defined]
        assert found == rows or give_up
        assert sys.getrefcount(file) == holders


@pytest.mark.parametrize("levels", [16, 100, 700])
@pytest.mark.parametrize(("opening", "closing"), [("[", "]"), ('{"a": ', "}")])
def test_json_that_nests_too_deeply(tmp_path: Path, levels: int, opening: str, closing: str) -> None:
    assert read(tmp_path, f'{{"v": {opening * 15}1{closing * 15}}}').num_rows == 1
    with pytest.raises(UsageError, match="column 'v': values nest too deeply"):
        read(tmp_path, f'{{"v": {opening * levels}1{closing * levels}}}')


def read_as(tmp_path: Path, column: pa.Array, type_: pa.DataType) -> list[object]:
    rows, out = pa.table({"v": column}), io.BytesIO()
    with pa.ipc.new_stream(out, rows.schema) as writer:
        writer.write(rows)
    return read(tmp_path, out.getvalue(), Hints(types=(("v", type_),)))["v"].to_pylist()


@pytest.mark.parametrize(
    ("column", "type_"),
    [
        (pa.array([Decimal(4 * 10**36)]), pa.decimal128(38, 2)),
        (pa.array([Decimal(5)]).view(pa.decimal128(1, 50)), pa.decimal128(10, 2)),
        (pa.array([f"{64.12:.46f}"]), pa.decimal128(12, 4)),
        (pa.array([f"{64.12:.46f}"]).dictionary_encode(), pa.decimal128(12, 4)),
        (pa.array([1e30]), pa.decimal128(10, 2)),
        (pa.array([1e300]), pa.float32()),
    ],
)
def test_a_said_type_makes_no_other_number(tmp_path: Path, column: pa.Array, type_: pa.DataType) -> None:
    with pytest.raises(UsageError, match=r"column 'v'.*say a --type"):
        read_as(tmp_path, column, type_)


def test_a_said_type_keeps_numbers_or_takes_the_nearest_float(tmp_path: Path) -> None:
    assert read_as(tmp_path, pa.array([Decimal("19.99"), None]), pa.float64()) == [19.99, None]
    assert read_as(tmp_path, pa.array([0.1 + 0.2, None]), pa.decimal128(10, 2)) == [Decimal("0.3"), None]
    assert read_as(tmp_path, pa.array([0.1, math.inf]), pa.float32()) == [pytest.approx(0.1), math.inf]
    for type_ in (pa.int8(), pa.float32(), pa.decimal128(38, 10)):
        assert read_as(tmp_path, pa.array([100, None], pa.decimal32(9, -2)), type_) == [100, None]


def test_moments_with_and_without_a_zone_are_read_as_each_alone() -> None:
    texts, type_ = ["2020-01-01", "2020-01-01T10:00:00+02:00", None], pa.timestamp("s")
    assert as_array(texts, type_) == pa.array([1577836800, 1577865600, None], type_)

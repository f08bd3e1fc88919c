"""Files with a row that is too long, or with lines that are no JSON: the error names the line, and the rest is not read."""

from __future__ import annotations

import gzip
import io
import json
from collections.abc import Iterator
from itertools import chain, repeat
from typing import IO

import pytest

from marble.commands.reading.encoding import Blocks
from marble.commands.reading.reader import Hints, read_rows
from marble.errors import UsageError

MIB = 1 << 20
NO_HINTS = Hints()
OBJECTS = b'{"id": 1, "n": 1}\n{"id": 2, "n": 2}\n'


def error_of(start: bytes, filler: bytes, hints: Hints = NO_HINTS, *, compressed: bool = False) -> str:
    """The error for a file that begins with `start`, and goes on with more `filler` than may be read."""
    pack = gzip.compress if compressed else bytes

    def too_far() -> Iterator[bytes]:
        pytest.fail("the file was read far beyond its error")
        yield b""

    def open_() -> IO[bytes]:
        rest = repeat(pack(filler * (MIB // len(filler))), 10_000 if compressed else 40)
        return io.BufferedReader(Blocks(chain([pack(start)], rest, too_far())))

    with pytest.raises(UsageError) as raised:
        read_rows("f", open_, hints).to_table()
    return str(raised.value)


def table_of(data: bytes, hints: Hints = NO_HINTS) -> list[dict[str, object]]:
    return read_rows("f", lambda: io.BytesIO(data), hints).to_table().to_pylist()


@pytest.mark.slow(sample=1)
@pytest.mark.parametrize("compressed", [False, True])
@pytest.mark.parametrize(
    ("start", "filler", "line"),
    [
        (b"id,v\n1,a\n2,", b"x", 3),
        (b"id,v\r\n1,a\r\n\r\n2,", b",", 4),
        (b"id\tv\r1\ta\r2\t", "ü".encode(), 3),
        (b"x", b"x", 1),
        (b'id,v\n1,"a\\"b"\n2,', b"\\", 3),
    ],
)
def test_a_line_without_an_end(start: bytes, filler: bytes, line: int, compressed: bool) -> None:
    for hints in (Hints(), Hints(quote="")):
        assert error_of(start, filler, hints, compressed=compressed).startswith(
            f"f, line {line}: this row is longer than 8 MiB"
        )


@pytest.mark.parametrize("cell", ["x" * 2500, '"' + "x\n" * 1500 + '"', '"' + "€\n" * 900 + '"'])
def test_a_row_that_does_not_fit_a_block(monkeypatch: pytest.MonkeyPatch, cell: str) -> None:
    monkeypatch.setattr("marble.commands.reading.delimited.BLOCK_BYTES", 1000)
    with pytest.raises(UsageError, match="f, line 4: this row is longer than"):
        table_of(f'id,v\n1,"a\nb"\n2,{cell}\n3,c\n'.encode())


def test_a_quote_that_stays_open_is_followed_only_as_far_as_a_row_may_go(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("marble.commands.reading.delimited.BLOCK_BYTES", 1000)
    with pytest.raises(UsageError, match=r"f, line 3: this row is longer than.*close it"):
        table_of(b'id,v\n1,a\n2,"b\n' + b"3,c\n" * 5000)


def test_the_longest_row_is_read() -> None:
    text = "x" * (8 * MIB - 3)
    assert table_of(f"id,v\n1,a\n2,{text}\n3,c\n".encode())[1] == {"id": 2, "v": text}


@pytest.mark.parametrize("compressed", [False, True])
@pytest.mark.parametrize(
    ("start", "filler", "says"),
    [
        (b'{"id": 3, "n": "', b"x", "f, line 3: this object is longer than 32 MiB"),
        (b'{"id": 3,, "n": 1}\n', OBJECTS, "f, line 3: it should have one JSON object a line"),
        (b"# a comment\n", OBJECTS, "f, line 3: it should have one JSON object a line"),
        (b"\n5\n", OBJECTS, "f, line 4: it should have one JSON object a line"),
    ],
)
def test_json_is_read_only_up_to_its_error(start: bytes, filler: bytes, says: str, compressed: bool) -> None:
    assert error_of(OBJECTS + start, filler, compressed=compressed).startswith(says)


@pytest.mark.parametrize("block_chars", [1, 7, 64])
def test_json_may_be_cut_anywhere_by_a_block(monkeypatch: pytest.MonkeyPatch, block_chars: int) -> None:
    monkeypatch.setattr("marble.commands.reading.json_lines.BLOCK_CHARS", block_chars)
    rows = [{"id": n, "t": "😀" * n + "y" * 50, "b": False, "f": -float("inf"), "g": 1.5e-9} for n in range(40)]
    for data in ("\n".join(map(json.dumps, rows)), json.dumps(rows), json.dumps(rows, indent=1)):
        assert table_of(data.encode()) == rows


@pytest.mark.parametrize("above", [b"# exported today\n", b"// a, b\n\n", b"Orders\r\n", b"-- x\n" * 50])
@pytest.mark.parametrize(
    "data", [OBJECTS, b'{"id":1}\n', b'[\n{"id": 1},\n{"id": 2}\n]', b'{\n "id": 1\n}', b'[{"id": 1}]']
)
def test_json_below_other_lines(above: bytes, data: bytes) -> None:
    first = above.count(b"\n") + 1
    with pytest.raises(UsageError, match=rf"f, line 1: .* is no JSON, but line {first} is: remove"):
        table_of(above + data)


def test_json_in_cells_is_text() -> None:
    assert table_of(b'v\tid\n{"a": 1}\t1\n') == [{"v": '{"a": 1}', "id": 1}]
    assert table_of(b'id,v\n1,"a\n{}\n"\n') == [{"id": 1, "v": "a\n{}\n"}]
    assert table_of(b'v\n{"a": 1}\n', Hints(delimiter="\t")) == [{"v": '{"a": 1}'}]


def test_a_wrong_value_of_json_is_named_by_its_line() -> None:
    with pytest.raises(UsageError, match="f, line 6, row 2, column 'n'"):
        table_of(json.dumps([{"id": 1, "n": 1}, {"id": 2, "n": "a"}], indent=1).encode())

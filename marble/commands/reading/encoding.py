"""Bytes of a file, compressed or not, as UTF-8 without a byte-order mark."""

from __future__ import annotations

import codecs
import io
from collections.abc import Iterator
from typing import IO, Final

import pyarrow as pa

from marble.errors import UsageError

CHUNK_BYTES: Final = 1 << 20

SAMPLE_BYTES: Final = 4096
"""In which UTF-16 without a mark shows by its zeros."""

_MARKS: Final = (
    (codecs.BOM_UTF8, "utf-8"),
    (codecs.BOM_UTF32_LE, "utf-32-le"),
    (codecs.BOM_UTF32_BE, "utf-32-be"),
    (codecs.BOM_UTF16_LE, "utf-16-le"),
    (codecs.BOM_UTF16_BE, "utf-16-be"),
)
"""The longer of two that begin alike comes first."""

_COMPRESSIONS: Final = ((b"\x1f\x8b", "gzip"), (b"\x28\xb5\x2f\xfd", "zstd"))


def check_utf8(what: str, text: str) -> str:
    """`text` of the command line, if it is text; else UsageError."""
    try:
        text.encode()
    except UnicodeEncodeError as error:
        raise UsageError(f"{what} has a byte that is not UTF-8, at {error.start + 1}: write it in UTF-8") from None
    return text


def decompressed(file: IO[bytes], name: str) -> io.BufferedReader:
    """What `file` holds, uncompressed if it was gzip or zstd."""
    buffered: io.BufferedReader = io.BufferedReader(Blocks(_blocks(file)), CHUNK_BYTES)
    start = buffered.peek(4)[:4]
    for mark, compression in _COMPRESSIONS:
        if start.startswith(mark):
            stream = pa.CompressedInputStream(pa.PythonFile(buffered, "r"), compression)
            return io.BufferedReader(Blocks(_unpacked(stream, name)), CHUNK_BYTES)
    return buffered


def _blocks(file: IO[bytes]) -> Iterator[bytes]:
    while block := file.read(CHUNK_BYTES):
        yield block


def _unpacked(stream: pa.CompressedInputStream, name: str) -> Iterator[bytes]:
    try:
        while block := stream.read(CHUNK_BYTES):
            yield block
    except (OSError, pa.ArrowException) as error:
        raise UsageError(f"{name}: the compressed data is damaged or ends too early: {error}") from None


def utf8(file: io.BufferedReader, name: str, encoding: str | None) -> io.BufferedReader:
    """The text of `file` in UTF-8, with an end to its last line. `encoding`: what the user says that it is; else what the file shows.

    Reading it raises UsageError with line and column where the text is not in that encoding.
    """
    start = file.peek(SAMPLE_BYTES)[:SAMPLE_BYTES]
    marked = next(((mark, found) for mark, found in _MARKS if start.startswith(mark)), None)
    if marked is not None:
        file.read(len(marked[0]))
    found = encoding or (marked[1] if marked else _by_zeros(start))
    try:
        "".encode(found)  # Refuses codecs that are not of text, such as hex.
        decoder = codecs.getincrementaldecoder(found)()
    except LookupError, UnicodeError:
        raise UsageError(f"--encoding {found}: Python knows no such encoding of text; a common one is cp1252") from None
    return io.BufferedReader(Blocks(_decoded(file, name, decoder, found)), CHUNK_BYTES)


def _by_zeros(start: bytes) -> str:
    """UTF-16 has a zero in every other byte of most text; text in other encodings has none."""
    even, odd = start[::2].count(0), start[1::2].count(0)
    if max(even, odd) * 4 > len(start) / 2:
        return "utf-16-le" if odd > even else "utf-16-be"
    return "utf-8"


def _decoded(file: io.BufferedReader, name: str, decoder: codecs.IncrementalDecoder, encoding: str) -> Iterator[bytes]:
    before = ""
    lines = 0
    while True:
        block = file.read(CHUNK_BYTES)
        pending = decoder.getstate()[0] if isinstance(decoder.getstate(), tuple) else b""
        try:
            text = decoder.decode(block, final=not block)
        except UnicodeError as error:
            # No byte is to blame for a missing mark, and idna is for names of hosts.
            if (
                not isinstance(error, UnicodeDecodeError)
                or "BOM" in error.reason
                or codecs.lookup(encoding).name == "idna"
            ):
                raise UsageError(
                    f"{name}: cannot be read as {encoding}: leave --encoding out, or name another, e.g. utf-16-le"
                ) from None
            good = before + (pending + block)[: error.start].decode(encoding, "ignore")
            line, column = lines + good.count("\n") + 1, len(good) - (good.rfind("\n") + 1) + 1
            byte = error.object[error.start]
            raise UsageError(
                f"{name}, line {line}, column {column}: byte 0x{byte:02X} is not {encoding}: {_advice(file, pending + block)}"
            ) from None
        if not block:
            yield f"{text}\n".encode()
            return
        if text:
            whole = before + text
            lines += whole.count("\n")
            before = whole[whole.rfind("\n") + 1 :][-1_000_000:]
            yield text.encode()


def _advice(file: io.BufferedReader, block: bytes) -> str:
    """Which encoding to try for a file that goes on with `block` and what is left in it."""
    try:
        while block:
            block.decode("cp1252")
            block = file.read(CHUNK_BYTES)
    except UnicodeDecodeError:
        return "say which it is with --encoding, e.g. mac_roman (old Macs), cp850 (DOS) or shift_jis, and look at the letters"
    return "--encoding cp1252 is what Windows in Western Europe and America writes"


class Blocks(io.RawIOBase):
    """Blocks as a file."""

    def __init__(self, blocks: Iterator[bytes]) -> None:
        self._blocks = blocks
        self._left = memoryview(b"")

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: object) -> int:
        target = memoryview(buffer)  # type: ignore[arg-type]
        while not self._left:
            block = next(self._blocks, None)
            if block is None:
                return 0
            self._left = memoryview(block)
        size = min(len(target), len(self._left))
        target[:size] = self._left[:size]
        self._left = self._left[size:]
        return size

"""Bytes of a file, compressed or not, as UTF-8 without a byte-order mark."""

from __future__ import annotations

import codecs
import io
from collections.abc import Iterator
from typing import IO, Final

import pyarrow as pa
lazy from webencodings import Encoding, iter_decode

from marble.errors import UsageError

CHUNK_BYTES: Final = 1 << 20

ENCODING_ADVICE: Final = (
    "name its encoding with --encoding, e.g. cp1252 (Windows), mac_roman or utf-16-le, or save it as UTF-8"
)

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
        raise UsageError(f"{name}: the compressed data is corrupt or ends too early: {error}") from None


def utf8(file: io.BufferedReader, name: str, encoding: str | None) -> io.BufferedReader:
    """The text of `file` in UTF-8, with an end to its last line. A byte-order mark decides; without one, `encoding` or UTF-8.

    Reading raises UsageError with the line where the bytes do not decode.
    """
    encoding = encoding or "utf-8"
    try:
        "".encode(encoding)  # Refuses codecs that are not of text, such as hex.
    except LookupError, UnicodeError:
        raise UsageError(
            f"--encoding {encoding}: Python knows no such encoding of text; a common one is cp1252"
        ) from None
    return io.BufferedReader(Blocks(_decoded(file, name, encoding)), CHUNK_BYTES)


def _decoded(file: io.BufferedReader, name: str, encoding: str) -> Iterator[bytes]:
    line = 1
    try:
        texts, _ = iter_decode(_blocks(file), Encoding(encoding, codecs.lookup(encoding)), errors="strict")
        for text in texts:
            line += text.count("\n")
            yield text.encode()
    except UnicodeDecodeError as error:
        line += error.object.count(b"\n", 0, error.start)
        byte = error.object[error.start]
        raise UsageError(f"{name}, line {line}: byte 0x{byte:02X} cannot be decoded: {ENCODING_ADVICE}") from None
    except UnicodeError:
        raise UsageError(f"{name}: cannot be read as {encoding}: {ENCODING_ADVICE}") from None
    yield b"\n"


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

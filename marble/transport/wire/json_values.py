"""JSON on the wire. Untrusted input is limited in size, then parsed into a `Message`, whose annotations are its schema."""

from __future__ import annotations

import json
from typing import Annotated, Final

import msgspec
import pyarrow as pa
from msgspec import Meta

from marble.errors import MarbleError, UsageError
from marble.types import INDEX_MAX, NODE_ID_MAX

CONSISTENCIES: Final = ("linearizable", "local")

QUOTE_CHARACTERS_MAX: Final = 200
"""Of msgspec's error text, which may quote the input."""

type Unsigned = Annotated[int, Meta(ge=0, le=INDEX_MAX)]
type Positive = Annotated[int, Meta(ge=1, le=INDEX_MAX)]
type NodeId = Annotated[int, Meta(ge=1, le=NODE_ID_MAX)]

# Not msgspec's encoder, which raises for the lone surrogates that a file name or a caller's text can have.
_ENCODER: Final = json.JSONEncoder(separators=(",", ":"), ensure_ascii=False, default=msgspec.to_builtins)


class Message(msgspec.Struct, forbid_unknown_fields=True, omit_defaults=True):
    """A JSON object. Fields with a default are optional, and ``bytes`` are base64."""


def encode_json(value: object) -> bytes:
    """`value`, which may contain messages, as compact JSON in valid UTF-8."""
    return _ENCODER.encode(value).encode("utf-8", "xmlcharrefreplace")


def decode_json[T](
    data: bytes | pa.Buffer, type_: type[T], what: str, bytes_max: int, error: type[MarbleError] = UsageError
) -> T:
    """Parse `data` as a `type_`. Raises `error`, naming `what`, the field and the cause."""
    if len(data) > bytes_max:
        raise error(f"{what} has {len(data)} bytes, more than {bytes_max}")
    try:
        return msgspec.json.decode(data, type=type_)
    except msgspec.ValidationError as cause:
        problem, _, path = str(cause).partition(" - at ")
        fields = ", ".join(getattr(type_, "__struct_fields__", ()))
        hint = f" at {_quoted(path)}" if path else fields and f"; its fields are {fields}"
        raise error(f"{what} is invalid: {_quoted(problem)}{hint}") from None
    except (ValueError, RecursionError) as cause:
        raise error(f"{what} is not JSON in UTF-8: {_quoted(str(cause))}") from None


def _quoted(text: str) -> str:
    return "".join(each if each.isprintable() else "?" for each in text[:QUOTE_CHARACTERS_MAX])


def check_consistency(value: str) -> str:
    """Return `value` if it names a consistency, else raise UsageError."""
    if value not in CONSISTENCIES:
        raise UsageError(f"consistency must be one of {', '.join(map(repr, CONSISTENCIES))}, not {value[:80]!r}")
    return value

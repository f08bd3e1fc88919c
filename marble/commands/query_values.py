"""The values of ``marble query``. A terminal has nothing but text, and beside an integer DuckDB would round ``'2.4'``."""

from __future__ import annotations

import contextlib
import re
import uuid
from collections.abc import Callable, Sequence
from decimal import Decimal
from typing import Final

import pyarrow as pa

from marble.database.values import is_number, is_text
from marble.errors import UsageError
from marble.model.schema import TableInfo
from marble.sql.parameters import parameter_schema

_WHOLE: Final = re.compile(r"0|-?[1-9][0-9]{0,37}")
_FRACTION: Final = re.compile(
    r"[+-]?([0-9]{1,19}\.[0-9]{0,19}|\.[0-9]{1,19}|[0-9]{1,19}(?=[eE]-))([eE][+-]?[0-9]{1,2})?"
)


def typed(statement: str, texts: Sequence[str], tables: Callable[[], Sequence[TableInfo]]) -> list[object] | None:
    """`texts` as parameters of `statement`: numbers beside a column of numbers, bytes of a UUID beside one of 16 bytes, else text."""
    if not texts:
        return None
    schemas = {info.name: info.schema for info in tables() if info.name.lower() in statement.lower()}
    # Columns are told by their names alone. Beside one of text, a number would make numbers of all its values.
    doubtful = {field.name.lower() for schema in schemas.values() for field in schema if is_text(field.type)}
    sure = {
        name: pa.schema(field.with_type(pa.string()) if field.name.lower() in doubtful else field for field in schema)
        for name, schema in schemas.items()
    }
    try:
        types = {field.name: field.type for field in parameter_schema(statement, sure)}
    except UsageError:  # Such as `explain`. If anything is wrong with it, running it says so.
        return [*texts]
    return [_value(text, types.get(str(number), pa.string())) for number, text in enumerate(texts, start=1)]


def _value(text: str, type_: pa.DataType) -> object:
    if type_ == pa.binary(16):
        with contextlib.suppress(ValueError):
            return uuid.UUID(text).bytes
    if is_number(type_) and _WHOLE.fullmatch(text):
        return int(text)
    return Decimal(text) if is_number(type_) and _FRACTION.fullmatch(text) else text

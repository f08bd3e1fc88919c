"""Types of columns as users write them, and which one a value asks for that does not fit the column's."""

from __future__ import annotations

import re

import pyarrow as pa
import pyarrow.types as pt

from marble.commands.reading.converting import WrongValue, converted, values_of
from marble.commands.reading.inference import Column, Spelling, Undecided, decide
from marble.database.values import is_number
from marble.errors import UsageError
from marble.model.alteration import is_wider


def parse_type(text: str) -> pa.DataType:
    """The type called so: as pyarrow does, ``decimal(10,2)`` or ``text``. Raises UsageError."""
    text = text.strip()
    if digits := re.fullmatch(r"decimal(?:128)?\((\d+), *(\d+)\)", text):
        precision, scale = map(int, digits.groups())
        if scale <= precision and 0 < precision <= 38:
            return pa.decimal128(precision, scale)
    if zoned := re.fullmatch(r"timestamp\[(s|ms|us|ns), *tz=([\w/+:-]+)\]", text):
        return pa.timestamp(*zoned.groups())
    if size := re.fullmatch(r"fixed_size_binary\[(\d{1,9})\]", text):
        return pa.binary(int(size[1]))
    try:
        return pa.string() if text == "text" else pa.type_for_alias(text)
    except ValueError:
        raise UsageError(
            f"there is no type {text!r}: some are text, int64, float64, decimal(10,2), bool, date32 and timestamp[us]"
        ) from None


def is_one_of(type_: pa.DataType, text: str) -> bool:
    """Whether `text` is a value of `type_`, as programs write it."""
    try:
        converted(pa.array([text]), lambda texts: values_of(texts, Spelling("text", type_)))
    except WrongValue:
        return False
    return True


def what_to_do(value: str, field: pa.Field, *, of_table: bool) -> str:
    """What helps if `value` does not fit `field`. `of_table`: a table has the column so already, else the user says so."""
    type_ = _type_of(value, field.type)
    called = "float64" if type_ == pa.float64() else "text" if type_ == pa.string() else str(type_)
    option = f"--type '{field.name}={called}'"
    correct = f"correct it, or say --null {value!r} if it means that there is no value"
    if type_ == field.type:
        return correct
    if pt.is_integer(type_) and (pt.is_date(field.type) or pt.is_timestamp(field.type)):
        return "write it as 2024-01-31 or 2024-01-31T12:00:00, since a number can count from any day, in any unit"
    if not of_table:
        return f"{correct}, or {option}"
    if is_wider(field.type, type_):
        wider = f"pyarrow.{called}" if pt.is_decimal(type_) else f"pyarrow.{called}()"
        return f'correct it, or let the table take such values with Table.alter(widen={{"{field.name}": {wider}}})'
    anew = (
        f"a table has {field.type} in a column if the file that it is made from shows nothing else: to keep other values, `marble export` "
        f"it to a .parquet file, and load that into a new table with {option}"
    )
    return f"{correct}; {anew}" if type_ == pa.string() else f"{anew}; or correct it"


def _type_of(value: str, there: pa.DataType) -> pa.DataType:
    """The type that `value` shows; of a number for a decimal column a decimal with its digits."""
    column = Column()
    column.look(pa.array([value], pa.string()), 0)
    try:
        type_ = decide([column], None, None, "point")[0].type
    except Undecided:
        return pa.date32()
    if pt.is_decimal(there) and is_number(type_):
        fraction = re.search(r"[.,](\d+)$", value.strip())
        return pa.decimal128(38, min(38, max(there.scale, len(fraction[1]) if fraction else 0)))
    return type_

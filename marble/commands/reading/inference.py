"""How columns of text write numbers, dates and truth, told from all their values.

Rule 1: a column has a type only if each of its values is one of that type, in one spelling, and stays what it is. Rule 2: codes stay text:
what begins with a zero, is dialled, or has more digits than a number holds. Rule 3: `NA` in a column of text is text; among numbers it can
only mean that there is none.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import Final

import pyarrow as pa
import pyarrow.compute as pc

from marble.commands.reading.digits import Digits
from marble.commands.reading.letters import may_have

NO_VALUE: Final = ("", "NA", "N/A", "n/a", "#N/A", "NULL", "null", "None", "NaN", "nan", "-", "?")
"""What programs and people write where a number or a date is missing."""

FITS_MIN: Final = 3
"""Of fewer values nobody could say that one is a slip."""

_GROUP: Final = " '’\u00a0\u202f"
"""What separates thousands besides point and comma."""

_DIALLED: Final = r"^\+[1-9](?: ?\d){6,14}$"
"""A telephone number: of an amount nobody writes the plus, if there is no minus either."""

_SIGN: Final = "[+−-]?"
"""The second is the typographic minus."""

DATE: Final = r"(\d{1,2})[/.-](\d{1,2})[/.-](\d{4})"
MONTHS: Final = [
    "jan(?:uary)?",
    "feb(?:ruary)?",
    "mar(?:ch)?",
    "apr(?:il)?",
    "may",
    "june?",
    "july?",
    "aug(?:ust)?",
    "sep(?:t|tember)?",
    "oct(?:ober)?",
    "nov(?:ember)?",
    "dec(?:ember)?",
]
MONTH: Final = "(?i:" + "|".join(MONTHS) + ")"
_TIME: Final = r"(?:[T ]\d{1,2}:\d{2}(?::\d{2}(?:\.\d{1,9})?)?)"


def _number(sign: str, group: str) -> str:
    """Numbers with this decimal sign, and thousands apart by `group` or a space; of which both spellings have some, as 12."""
    apart = rf"[1-9]\d{{0,2}}(?:(?:{group}\d{{3}})+|(?:[{_GROUP}]\d{{3}})+)(?:{sign}\d+)?"
    return rf"^{_SIGN}(?:(?:0|[1-9]\d*)?{sign}\d+|(?:0|[1-9]\d{{0,17}}){sign}?|{apart})(?:[eE][+-]?\d+)?$|^-?inf$"


PATTERNS: Final = {
    "bool": r"^(?:true|false|TRUE|FALSE|True|False)$",
    "int": rf"^{_SIGN}(?:0|[1-9]\d{{0,17}})$",
    "point": _number(r"\.", ","),
    "comma": _number(",", r"\."),
    "ymd": rf"^\d{{4}}[/-]\d{{1,2}}[/-]\d{{1,2}}{_TIME}?$",
    "zoned": rf"^\d{{4}}-\d{{2}}-\d{{2}}{_TIME}(?:Z|[+-]\d{{2}}:?\d{{2}})$",
    "dmy": rf"^(?:0?[1-9]|[12]\d|3[01])[/.-](?:0?[1-9]|1[0-2])[/.-]\d{{4}}{_TIME}?$",
    "mdy": rf"^(?:0?[1-9]|1[0-2])[/-](?:0?[1-9]|[12]\d|3[01])[/-]\d{{4}}{_TIME}?$",
    "named": rf"^(?:\d{{1,2}}[ -]{MONTH}[ -]|{MONTH} \d{{1,2}},? )\d{{4}}{_TIME}?$",
}
"""By spelling, in the order in which they are preferred."""

_HAS_TIME: Final = r"\d:\d"

_IS_FINE: Final = r":\d{2}\.\d{6}\d*[1-9]"


def _allowed(seen: int) -> int:
    """How many values may be slips among so many."""
    return 1 + seen // 1000


@dataclass(slots=True)
class Misfits:
    """Values that are not written in one way: how many, and the first with its row."""

    count: int = 0
    first: tuple[int, str] | None = None


@dataclass(slots=True)
class Column:
    """What is known of one column after some of its values.

    Attributes
    ----------
    seen
        How many values there were.
    timed, fine
        Whether some date has a time of day, and whether that is finer than microseconds.
    signs
        Which of point, comma, exponent and infinity its numbers have, by their letters.
    dialled, negative
        Whether some look like telephone numbers, and whether some begin with a minus.
    digits
        What its numbers need, by spelling.
    first
        The first row, from 0, whose value could leave a question open between two spellings, and that value.
    marked
        How many such values there are; no more are counted than could be slips.
    """

    seen: int = 0
    timed: bool = False
    fine: bool = False
    signs: str = ""
    dialled: bool = False
    negative: bool = False
    digits: dict[str, Digits] = field(default_factory=lambda: {"point": Digits(), "comma": Digits()})
    first: tuple[int, str] | None = None
    marked: int = 0
    misfits: dict[str, Misfits] = field(default_factory=lambda: {name: Misfits() for name in PATTERNS})

    @property
    def may_be(self) -> list[str]:
        """Spellings that all values so far have, the preferred first."""
        fitting = [name for name, misfits in self.misfits.items() if misfits.count == 0]
        return [] if self.is_dialled else fitting

    @property
    def is_dialled(self) -> bool:
        """Whether its values are telephone numbers, which have no other type than text."""
        return self.dialled and not self.negative

    @property
    def outlier(self) -> tuple[int, str] | None:
        """The row and value that alone keep the column from being numbers or dates: a total, a unit, a slip."""
        if self.may_be or not self.misfits or self.is_dialled:
            return None
        fewest = min(self.misfits.values(), key=lambda misfits: misfits.count)
        return fewest.first if fewest.count <= _allowed(self.seen) and self.seen - fewest.count >= FITS_MIN else None

    def forgive(self) -> None:
        """The `outlier` is a value like the others."""
        fewest = min(misfits.count for misfits in self.misfits.values())
        self.misfits = {name: Misfits() for name, misfits in self.misfits.items() if misfits.count == fewest}

    def look(self, values: pa.Array, row: int) -> None:
        """Take in more of its values, of which the first is in `row`."""
        if not self.misfits:
            return
        values = trimmed(values)
        none = is_no_value(values)
        present = values.filter(pc.invert(none))
        if len(present) == 0:
            return
        self.seen += len(present)
        self.dialled = self.dialled or (
            _any(pc.starts_with(present, "+")) and _any(pc.match_substring_regex(present, _DIALLED))
        )
        self.negative = self.negative or _any(pc.starts_with(present, "-")) or _any(pc.starts_with(present, "−"))
        for name, misfits in list(self.misfits.items()):
            fits = pc.match_substring_regex(present, PATTERNS[name])
            if count := len(fits) - fits.true_count:
                if misfits.first is None:
                    place = pc.index(
                        pc.or_(none, pc.match_substring_regex(values, PATTERNS[name]).fill_null(True)), False
                    ).as_py()
                    misfits.first = row + place, values[place].as_py()
                misfits.count += count
                if misfits.count > 2 * _allowed(self.seen):
                    # It is text, and need not be asked any more.
                    del self.misfits[name]
        if {"ymd", "dmy", "mdy", "zoned", "named"} & set(self.may_be):
            self.timed = self.timed or _any(pc.match_substring_regex(present, _HAS_TIME))
            self.fine = self.fine or _any(pc.match_substring_regex(present, _IS_FINE))
        for how in ("point", "comma"):
            if how in self.may_be:
                self._look_at_numbers(present, how)
        if self.marked <= 2 * _allowed(self.seen):
            marked = pc.match_substring_regex(values, r"\d[.,/-]\d").fill_null(False)
            self.marked += marked.true_count
            place = pc.index(marked, True).as_py()
            if place >= 0 and self.first is None:
                self.first = row + place, values[place].as_py()

    def _look_at_numbers(self, present: pa.Array, how: str) -> None:
        for sign in ".,ei":
            if sign not in self.signs and may_have(present, (sign, sign.upper())):
                self.signs += sign
        self.digits[how].look(plain_numbers(present, how))


def _any(found: pa.Array) -> bool:
    return bool(pc.any(found).as_py())


def trimmed(texts: pa.Array) -> pa.Array:
    """`texts` without space around them. What accounting formats of spreadsheets write for zero, a dash with space behind it, is zero."""
    if may_have(texts, ["- "]):
        texts = pc.replace_substring_regex(texts, r"^\s*-\s+$", "0")
    return pc.utf8_trim_whitespace(texts)


def is_no_value(values: pa.Array) -> pa.Array:
    """Which of `values` say that there is none."""
    return pc.or_(values.is_null(), pc.is_in(values, pa.array(NO_VALUE, values.type))).fill_null(True)


@dataclass(frozen=True, slots=True)
class Spelling:
    """How one column writes its values: a key of `PATTERNS`, or "text", and the type that they have."""

    how: str
    type: pa.DataType


TEXT: Final = Spelling("text", pa.string())


class Outlier(Exception):
    """One value keeps a column from being numbers or dates."""

    def __init__(self, column: int, first: tuple[int, str]) -> None:
        super().__init__(column, first)
        self.column = column
        self.row, self.value = first


class Contrary(Outlier):
    """One value alone would have a column read in another way than the user says, which is `how`."""

    def __init__(self, column: int, first: tuple[int, str], how: str) -> None:
        super().__init__(column, first)
        self.how = how


class Undecided(Exception):
    """A column can be read in two ways, and nothing in the file says which."""

    def __init__(self, column: int, first: tuple[int, str], option: str, ways: Sequence[str]) -> None:
        super().__init__(column, first, option, ways)
        self.column = column
        self.row, self.value = first
        self.option = option
        self.ways = ways


def decide(columns: Sequence[Column], decimal: str | None, dates: str | None, likely: str | None) -> list[Spelling]:
    """A spelling for each column.

    One column that can only be read in one way tells for all of the file.

    Parameters
    ----------
    decimal
        "point" or "comma", if it is known.
    dates
        "dmy" or "mdy", if it is known.
    likely
        "point" or "comma", where nothing tells.

    Raises
    ------
    Outlier, Contrary
        Naming the value.
    Undecided
        Naming the option that decides.
    """
    for said, (number, column) in itertools.product(filter(None, (decimal, dates)), enumerate(columns)):
        misfits = column.misfits.get(said)
        if misfits and misfits.first and column.may_be and misfits.count < column.marked:
            raise Contrary(number, misfits.first, said)
    told = _told(columns, ("point", "comma"))
    dates = dates or _told(columns, ("dmy", "mdy"))

    def sign_of(column: Column) -> str | None:
        # Where commas part the cells, "1,2" in another column may be a list, and 1.250 is not to become a thousand by that.
        is_open = told == "comma" and likely == "point" and "." in column.signs
        return decimal or (None if is_open else told or likely)

    return [_spelling(number, column, sign_of(column), dates) for number, column in enumerate(columns)]


def _told(columns: Iterable[Column], ways: tuple[str, str]) -> str | None:
    found = {way for column in columns if column.seen for way in ways if set(column.may_be) & set(ways) == {way}}
    return found.pop() if len(found) == 1 else None


def _spelling(number: int, column: Column, decimal: str | None, dates: str | None) -> Spelling:
    may_be = column.may_be
    unit = "ns" if column.fine else "us"
    if column.outlier is not None:
        raise Outlier(number, column.outlier)
    if not column.seen or not may_be:
        return TEXT
    if may_be[0] in ("bool", "int"):
        return Spelling(may_be[0], pa.bool_() if may_be[0] == "bool" else pa.int64())
    if may_be[0] == "zoned":
        return Spelling("zoned", pa.timestamp(unit, "UTC"))
    if may_be[0] in ("ymd", "named"):
        return Spelling(may_be[0], pa.timestamp(unit) if column.timed else pa.date32())
    numbers = may_be[0] in ("point", "comma")
    known, option = (decimal, "--decimal") if numbers else (dates, "--dates")
    ways = [way for way in may_be if way in (("point", "comma") if numbers else ("dmy", "mdy"))]
    if len(ways) > 1 and known is None and column.first is not None:
        raise Undecided(number, column.first, option, ways)
    how = known if known in ways else ways[0]
    if numbers:
        whole = ("." if how == "point" else ",") not in column.signs and not {"e", "i"} & set(column.signs)
        type_ = pa.int64() if whole else column.digits[how].type
        return TEXT if type_ == TEXT.type else Spelling(how, type_)
    return Spelling(how, pa.timestamp(unit) if column.timed else pa.date32())


def plain_numbers(texts: pa.Array, how: str) -> pa.Array:
    """Numbers as programs write them."""
    thousands = {"point": ",", "comma": "."}.get(how, "")
    if may_have(texts, f"−+{_GROUP}{thousands}"):
        texts = pc.replace_substring(texts, "−", "-")
        texts = pc.replace_substring_regex(texts, rf"^\+|[{_GROUP}{thousands}]", "")
    return pc.replace_substring(texts, ",", ".") if how == "comma" else texts

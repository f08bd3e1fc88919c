"""Makes a dynamic ``pivot`` readable for marble's checks.

DuckDB expands a ``pivot`` that takes its columns from the data into several statements, and gives no syntax tree for them. With a list of
values for each pivot column it is one ordinary statement that names the same tables and functions.
"""

from __future__ import annotations

import itertools
import re
from collections.abc import Iterator
from typing import Final, NamedTuple

from marble.sql.engine import load_duckdb

PIVOT: Final = re.compile("pivot", re.IGNORECASE)

_QUERY_STARTS: Final = ("select", "from", "with", "values", "(")
_CLAUSES: Final = ("group", "order", "limit", "offset", "union", "except", "intersect", "returning", ";")
"""Words that end the source, the columns and the aggregates of a ``pivot``."""


class _Token(NamedTuple):
    start: int  # In bytes.
    word: str
    depth: int  # A bracket has the depth of what surrounds it.


def with_static_pivots(text: str) -> str:
    """Return `text` with placeholder values for each dynamic pivot column. It is for parsing only; nothing of `text` is removed."""
    if PIVOT.search(text) is None:
        return text
    data = text.encode() + b"\n"
    tokens = _tokens(data)
    insertions = [
        insertion
        for at, token in enumerate(tokens)
        if token.word in ("pivot", "pivot_wider") and not _is_standard(tokens, at)
        for column in _columns(tokens, at)
        for insertion in _static(tokens, column)
    ]
    for start, added in sorted(insertions, key=lambda each: each[0], reverse=True):
        data = data[:start] + added + data[start:]
    return data.decode()


def _tokens(data: bytes) -> list[_Token]:
    """The tokens without comments, and a last one that ends every bracket."""
    duckdb = load_duckdb()
    tokens, depth = [], 0
    for (start, kind), (end, _) in itertools.pairwise([*duckdb.tokenize(data.decode()), (len(data), None)]):
        if kind != duckdb.token_type.comment:
            word = data[start:end].decode().strip().lower()
            depth -= word in (")", "]", "}")
            tokens.append(_Token(start, word, depth))
            depth += word in ("(", "[", "{")
    return [*tokens, _Token(len(data), "", -1)]


def _level(tokens: list[_Token], first: int, depth: int) -> Iterator[int]:
    """The positions from `first` on that have this depth, and the position of the token that ends the level."""
    for at in range(first, len(tokens)):
        if tokens[at].depth <= depth:
            yield at
        if tokens[at].depth < depth:
            return


def _is_standard(tokens: list[_Token], pivot: int) -> bool:
    """Whether this is ``TABLE pivot (AGGREGATE for COLUMN in (...))``, which always lists its values."""
    inside = _level(tokens, pivot + 2, tokens[pivot].depth + 1)
    return tokens[pivot + 1].word == "(" and any(tokens[at].word == "for" for at in inside)


def _columns(tokens: list[_Token], pivot: int) -> list[list[int]]:
    """The positions of each expression after the pivot's ``on``, with that of the token that ends it."""
    clause = []
    for at in _level(tokens, pivot + 1, tokens[pivot].depth):
        clause.append(at)
        if tokens[at].word in _CLAUSES or [each.word for each in tokens[at : at + 2]] == ["on", "conflict"]:
            break
    # Earlier ones belong to joins.
    on = max((at for at in clause[:-1] if tokens[at].word == "on"), default=len(tokens))
    columns: list[list[int]] = [[]]
    for at in (each for each in clause if each > on):
        columns[-1].append(at)
        if tokens[at].word == "using":
            break
        if tokens[at].word == ",":
            columns.append([])
    return [column for column in columns if len(column) > 1]


def _static(tokens: list[_Token], column: list[int]) -> list[tuple[int, bytes]]:
    """What to insert, and where, so that a pivot column has a list of values."""
    end = tokens[column[-1]].start
    listed = next((at for at in column[:-1] if tokens[at].word == "in"), None)
    if listed is None:
        return [(tokens[column[0]].start, b" coalesce("), (end, b") in (null) ")]
    if tokens[listed + 1].word == "(" and tokens[listed + 2].word in _QUERY_STARTS:
        return [(tokens[listed + 1].start, b"(coalesce("), (end, b")) ")]
    return []

"""What a statement asks for, read by DuckDB's own parser.

Rule 1: what a change does to a row depends on nothing but the row itself. So it can be done again by itself if the row has changed.
"""

from __future__ import annotations

import dataclasses
import functools
import itertools
import json
import re
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any, Final

import pyarrow as pa

from marble.errors import UsageError
from marble.sql.delegation import delegated
from marble.sql.engine import Parameters, connection, load_duckdb, value_of
from marble.sql.pivots import PIVOT, with_static_pivots
from marble.sql.syntax_nodes import check_known, impure_table_functions, walk

ANALYZED_CHARS_MAX: Final = 2048
"""Of a change whose analysis is cached."""

QUERY_CHARS_MAX: Final = 1 << 20
"""A longer one has values in it that should be parameters, or rows of a table."""


ROW: Final = "_marble_row"
"""A column with the number of each row, when values are computed from some. No table has one of this name."""

KNOWN_CHARS_MAX: Final = 4096
"""Of queries that are remembered, since parsing a small one anew takes a part of the time of a look-up."""

TREE_CHARS_MAX: Final = 512
"""The same of changes, whose trees are remembered: these take hundreds of bytes for a character."""


_CHANCE: Final = frozenset(
    {"random", "uuid", "uuidv4", "uuidv7", "gen_random_uuid"}
    | {"current_connection_id", "current_query_id", "current_transaction_id", "txid_current"}
)
"""Functions that give another value each time."""

_QUERY_FIRST: Final = "run that query first and pass its result as a parameter, as in `where id = any(?)`"

_AT: Final = re.compile(r"\bat\b", re.IGNORECASE)
_NO_COLUMN: Final = re.compile(rb"\s*(time\s+zone\b|\()", re.IGNORECASE)
"""What follows an ``at`` that is no column."""

_BEHIND_LISTS: Final = ")", "where", "returning", ";"

_OTHER_SPACE: Final = re.compile("[\xa0\u2000-\u200b\u202f\u205f\u2060\u3000\ufeff]")
"""As they come with text from pages and files. DuckDB's parser takes them for spaces, and its tokenizer for letters."""

_NUMBERED: Final = re.compile(r"_\d+$")
"""DuckDB numbers the columns of a subquery that share a name, `k` and `k_1`, and not those of an answer."""


COMPARISONS: Final = {
    "COMPARE_EQUAL": "=",
    "COMPARE_GREATERTHAN": ">",
    "COMPARE_GREATERTHANOREQUALTO": ">=",
    "COMPARE_LESSTHAN": "<",
    "COMPARE_LESSTHANOREQUALTO": "<=",
}
_TURNED: Final = {"=": "=", ">": "<", ">=": "<=", "<": ">", "<=": ">="}


@dataclass(frozen=True, slots=True)
class Select:
    """A query."""

    text: str


@dataclass(frozen=True, slots=True)
class Rows:
    """Rows of a table that a change is for.

    - ``values``: expressions that are computed from each.
    - ``condition``: with its ``where``; empty for all rows.
    - ``equal``: columns and the values that they may have, if the condition says nothing else.
    - ``named``: columns that any of these use.
    - ``compared``: columns, one of `COMPARISONS`, and with what they compare so, if the condition says nothing else.
    - ``sums``: for each of ``values`` the column and the integer whose sum it is; None if it is anything else.
    - ``is_whole_named``: whether the table's name stands alone in the values or the condition, where it may mean the whole row.
    - ``defaults``: the positions in ``values`` at which the statement says ``default``. The value there is a null.
    """

    table: str
    values: tuple[str, ...]
    condition: str
    equal: tuple[tuple[str, tuple[object, ...]], ...] | None
    named: tuple[str, ...]
    compared: tuple[tuple[str, str, object], ...] | None = None
    sums: tuple[tuple[str, int] | None, ...] = ()
    is_whole_named: bool = False
    defaults: tuple[int, ...] = ()

    def query(self, *columns: str) -> str:
        """The rows' `columns`, as SQL writes them, and the values behind these."""
        return f"select {', '.join((*columns, *self.values))} from {quoted(self.table)} {self.condition}"


@dataclass(frozen=True, slots=True)
class Conflict:
    """What becomes of rows that have the keys of new ones: they stay, or ``columns`` get the values of ``rows``.

    ``target`` are the columns that are said to conflict, if any are. With ``replaces``, as in ``insert or replace``, an existing row
    takes the values of the columns that the statement names.
    """

    target: tuple[str, ...]
    columns: tuple[str, ...] = ()
    rows: Rows | None = None
    replaces: bool = False


@dataclass(frozen=True, slots=True)
class Insert:
    """Rows for a table: those of ``query``, whose columns are called ``columns``, or as the query calls them if ``by_name``."""

    table: str
    columns: tuple[str, ...] | None
    by_name: bool
    query: str
    conflict: Conflict | None = None
    returning: str | None = None


@dataclass(frozen=True, slots=True)
class Delete:
    """Rows that are to go. ``returning``: what is asked of each row that changes, here and in the others."""

    table: str
    rows: Rows
    returning: str | None = None


@dataclass(frozen=True, slots=True)
class Update:
    """New values for ``columns``: those of the rows."""

    table: str
    columns: tuple[str, ...]
    rows: Rows
    returning: str | None = None


def remembered[T](read: Callable[[str], T], chars_max: int = KNOWN_CHARS_MAX) -> Callable[[str], T]:
    """`read`, which is asked once of the last short texts. Nobody is to change what it returns."""
    known = functools.lru_cache(maxsize=256)(read)
    return lambda text: known(text) if len(text) <= chars_max else read(text)


@delegated
def read_statement(text: str, parameters: Parameters) -> Select | Insert | Delete | Update:
    """The one statement of `text`. Raises UsageError for what marble does not do, with what to do instead."""
    duckdb = load_duckdb()
    kind = _kind_of(text)
    text = readable(text)
    if kind == "SELECT":
        return Select(text)
    if kind == "INSERT":
        return _insert(_Words(duckdb, text), parameters)
    if kind == "DELETE":
        return _delete(_Words(duckdb, text), parameters)
    if kind == "UPDATE":
        return _update(_Words(duckdb, text), parameters)
    raise UsageError(
        f"{kind.lower().replace('_', ' ')} is not a statement for marble: there are select, insert into, update and delete from; "
        "tables are made by create_table and dropped by drop_table, and indexes by create_index and drop_index"
    )


def readable(text: str) -> str:
    """`text` so that all parts of DuckDB read it as it is meant."""
    return _with_at_quoted(_with_plain_spaces(text))


def _with_plain_spaces(text: str) -> str:
    """`text` with no other spaces between its words. Those in quotes stay."""
    if text.isascii() or _OTHER_SPACE.search(text) is None:
        return text
    # Places are counted in bytes.
    data, plain = text.encode(), _OTHER_SPACE.sub(lambda found: " " * len(found[0].encode()), text)
    spaced, starts = bytearray(plain.encode()), [start for start, _ in load_duckdb().tokenize(plain)]
    for start, following in itertools.pairwise([*starts, len(data)]):
        end = start + len(spaced[start:following].rstrip())
        spaced[start:end] = data[start:end]
    return spaced.decode()


def _with_at_quoted(text: str) -> str:
    """`text` with quotes around columns called ``at``: DuckDB knows the word only from ``at time zone`` and ``at (version => ...)``."""
    if _AT.search(text) is None:
        return text
    data = text.encode()
    starts = [start for start, _ in load_duckdb().tokenize(text)]
    # From the end, so that the places before stay.
    for start, end in reversed(list(itertools.pairwise([*starts, len(data)]))):
        is_parameter = data[start - 1 : start] == b"$"
        if data[start:end].strip().lower() == b"at" and not is_parameter and _NO_COLUMN.match(data, end) is None:
            data = data[:start] + b'"' + data[start : start + 2] + b'"' + data[start + 2 :]
    return data.decode()


def is_query(text: str) -> bool:
    """Whether `text`, which must be one statement, changes nothing."""
    return _kind_of(text) == "SELECT"


def has_rows(text: str) -> bool:
    """Whether `text`, which must be one statement, is answered with rows: those of a query, or what a change returns."""
    return is_query(text) or _has_returning(text)


@remembered
@delegated
def _has_returning(text: str) -> bool:
    return _Words(load_duckdb(), text).has("returning")


def columns_of(query: str, ask: Callable[[str], pa.Table]) -> pa.Schema:
    """Those of the answer to `query`. `ask` runs queries, and reads no rows for this if it can be helped."""
    body, is_subquery = _body_of(query)
    if not is_subquery:
        return ask(body).schema
    schema = ask(f"from (\n{body}\n) limit 0").schema
    if not any(map(_NUMBERED.search, schema.names)):
        return schema
    names = ask(f"describe {body}")["column_name"].to_pylist()
    return pa.schema([field.with_name(name) for field, name in zip(schema, names, strict=True)])


@remembered
@delegated
def _body_of(query: str) -> tuple[str, bool]:
    """`query` without its semicolon, and whether it can be used as a subquery."""
    words = _Words(load_duckdb(), readable(query))
    is_subquery = any(map(words.comes, ("select", "with", "values", "from", "pivot", "unpivot", "(")))
    return words.until((";",)), is_subquery


def _kind_of(text: str) -> str:
    """What DuckDB calls the one statement of `text`, or that which it explains: `explain analyze` runs it."""
    if not isinstance(text, str) or len(text) > QUERY_CHARS_MAX:
        raise UsageError(f"a query is text of at most {QUERY_CHARS_MAX:,} characters: pass values as parameters")
    return _parsed_kind(text)


@remembered
@delegated
def _parsed_kind(text: str) -> str:
    text = readable(text)
    with connection() as own:
        statements = own.extract_statements(text)
        if [each.type.name for each in statements] == ["MULTI"] and PIVOT.search(text):
            statements = own.extract_statements(with_static_pivots(text))
            if statements[0].type.name == "MULTI":
                raise UsageError(
                    "this form of pivot is not supported: list the values, as in `on city in ('Oslo', 'Rome')`"
                )
    if len(statements) != 1:
        raise UsageError(f"give one statement at a time, not {len(statements)}")
    kind = str(statements[0].type.name)
    inner = explained(text) if kind == "EXPLAIN" else text
    # What is left must be shorter: whatever is not understood is no query.
    return _kind_of(inner) if 0 < len(inner) < len(text) else kind


def syntax_tree(query: str) -> dict[str, Any]:
    """What DuckDB's parser makes of a query. Raises UsageError for anything else, and for syntax that marble does not know."""
    with connection() as own:
        (row,) = own.execute("select json_serialize_sql(?)", [with_static_pivots(query)]).fetchall()
    try:
        tree: dict[str, Any] = json.loads(row[0])
    except RecursionError:
        raise UsageError(
            "the query nests too deeply: use brackets, or lists of values, in place of long chains"
        ) from None
    if tree["error"]:
        raise UsageError(tree["error_message"])
    check_known(tree)
    return tree


_known_tree = remembered(syntax_tree, TREE_CHARS_MAX)


def explained(text: str) -> str:
    """The statement that `text` explains, or `text` itself."""
    words = _Words(load_duckdb(), text)
    if not words.take("explain"):
        return text
    words.take("analyze")
    if words.take("("):
        while not words.take(")"):
            words.name()
    return words.rest()


class _Words:
    """The words of a statement, one after the other, without comments."""

    def __init__(self, duckdb: Any, text: str) -> None:
        found = duckdb.tokenize(text)
        ends = [start for start, _ in found[1:]] + [len(text.encode())]
        # Places are counted in bytes.
        data = text.encode()
        self._words: list[tuple[int, str]] = []
        for (start, kind), end in zip(found, ends, strict=True):
            if kind != duckdb.token_type.comment:
                self._words.append((start, data[start:end].decode()))
            elif self._words:
                # It parts the words around it, as a space does.
                self._words[-1] = self._words[-1][0], self._words[-1][1].rstrip() + " "
        self._data = data
        self._next = 0

    def take(self, *wanted: str) -> bool:
        """Go past these words, if they come next."""
        if not self.comes(*wanted):
            return False
        self._next += len(wanted)
        return True

    def comes(self, *wanted: str) -> bool:
        """Whether these words come next."""
        coming = self._words[self._next : self._next + len(wanted)]
        return [word.strip().lower() for _, word in coming] == list(wanted)

    def name(self) -> str:
        """The name that comes next."""
        if self._next == len(self._words):
            raise UsageError("the statement ends where a name should stand")
        word = self._words[self._next][1].strip()
        self._next += 1
        return word[1:-1].replace('""', '"') if word.startswith('"') else word

    def until(self, *stops: tuple[str, ...]) -> str:
        """What stands before the next of `stops` that is in no brackets."""
        first, depth, firsts = self._next, 0, {stop[0] for stop in stops}
        while self._next < len(self._words):
            word = self._words[self._next][1].strip().lower()
            if depth == 0 and word in firsts and any(self.comes(*stop) for stop in stops):
                break
            depth += (word in ("(", "[", "{")) - (word in (")", "]", "}"))
            self._next += 1
        return "".join(word for _, word in self._words[first : self._next]).strip()

    def listed[T](self, read: Callable[[], T]) -> list[T]:
        """What `read` gives for each item of a list. A comma may follow the last, too."""
        items = [read()]
        while self.take(",") and self._next < len(self._words) and not any(map(self.comes, _BEHIND_LISTS)):
            items.append(read())
        return items

    def has(self, *wanted: str) -> bool:
        """Whether these words come somewhere, in no brackets."""
        here = self._next
        self.until(wanted)
        found = self.comes(*wanted)
        self._next = here
        return found

    def has_from_clause(self) -> bool:
        """Whether ``from`` comes somewhere, in no brackets and not as part of ``is distinct from``."""
        here = self._next
        while self.until(("distinct", "from"), ("from",)) is not None and self.take("distinct", "from"):
            pass
        found = self.comes("from")
        self._next = here
        return found

    def number_parameters(self) -> int:
        """Write ``$1`` for ``?1``, and the next number for ``?``, so that parts can be asked by themselves. Returns the highest."""
        highest = 0
        for place, ((start, word), (_, behind)) in enumerate(itertools.pairwise([*self._words, (0, "")])):
            if word in ("?", "$") and behind.strip().isdecimal():
                highest = max(highest, int(behind))
                self._words[place] = start, "$"
            elif word.strip() == "?":
                highest += 1
                self._words[place] = start, word.replace("?", f"${highest}")
        return highest

    def rest(self) -> str:
        """All that is left."""
        return self._data[self._words[self._next][0] :].decode() if self._next < len(self._words) else ""


def _insert(words: _Words, parameters: Parameters) -> Insert:
    ignores, replaces = words.take("insert", "or", "ignore", "into"), words.take("insert", "or", "replace", "into")
    if not (ignores or replaces or words.take("insert", "into")):
        raise UsageError("write `insert into TABLE select ...`: `with` belongs behind the table, before `select`")
    table = _table(words)
    what = f"insert into {table}"
    bracketed = any(words.comes("(", first) for first in ("(", "select", "from", "with"))
    bracketed = bracketed or words.comes("(", "values", "(")
    columns = _names(words, what) if not bracketed and words.take("(") else None
    by_name = words.take("by", "name")
    if not by_name:
        words.take("by", "position")
    if not words.has("on", "conflict"):
        query = words.until(("returning",), (";",))
        implied = Conflict((), replaces=replaces) if ignores or replaces else None
        return Insert(table, columns, by_name, query, implied, _returning(words, table))
    count = words.number_parameters()
    if isinstance(parameters, Sequence):
        check_all_used(parameters, count, what)
    query = words.until(("on", "conflict"))
    conflict = _conflict(words, table, parameters, f"{what}, on conflict")
    return Insert(table, columns, by_name, query, conflict, _returning(words, table))


def check_all_used(parameters: Parameters, count: int, what: str) -> None:
    """Raise UsageError if there are more `parameters` than the `count` of a statement. DuckDB would, if it were asked for all of it."""
    if parameters is not None and len(parameters) > count:
        raise UsageError(f"{what}: the statement has {count} parameters, and {len(parameters)} values are given")


@remembered
@delegated
def listed_values(query: str) -> Sequence[Sequence[str]]:
    """The cells of each row, with numbers for their parameters, if `query` is a list of ``values`` and no more; else none."""
    words, rows, brackets = _Words(load_duckdb(), query), list[list[str]](), 0
    words.number_parameters()
    while words.take("("):
        brackets += 1
    while words.take("," if rows else "values", "("):
        rows.append(words.listed(lambda: words.until((",",), (")",))))
        words.take(")")
    words.take(",")
    return rows if words.take(*")" * brackets) and not words.rest() else ()


def _names(words: _Words, what: str) -> tuple[str, ...]:
    """Columns in brackets, of which the first has been taken."""
    names = words.listed(words.name)
    if not words.take(")"):
        raise UsageError(f"{what}: the list of columns has no end")
    return tuple(names)


def _conflict(words: _Words, table: str, parameters: Parameters, what: str) -> Conflict:
    words.take("on", "conflict")
    target = _names(words, what) if words.take("(") else ()
    if words.take("do", "nothing"):
        return Conflict(target)
    if not words.take("do", "update", "set"):
        raise UsageError(f"{what}: write `do nothing` or `do update set COLUMN = ...`")
    columns, values = _assignments(words, what)
    return Conflict(target, columns, _rows(table, values, words.until(("returning",), (";",)), parameters, what))


def _table(words: _Words) -> str:
    name = words.name()
    if words.take("."):
        raise UsageError(
            f"{name}.{words.name()}: tables have no schema before their name; a name with dots stands in quotes"
        )
    if words.take("as"):
        raise UsageError(f"{name} as {words.name()}: a table that is changed goes by its own name: leave out `as`")
    return name


def _delete(words: _Words, parameters: Parameters) -> Delete:
    if not words.take("delete", "from"):
        raise UsageError("write `delete from TABLE where ...`")
    table = _table(words)
    what = f"delete from {table}"
    if words.comes("using"):
        raise UsageError(f"{what}: `delete ... using` is not supported: {_QUERY_FIRST}")
    condition = words.until(("returning",), (";",))
    if condition and not condition.lower().startswith("where"):
        raise UsageError(f"{what}: only `where` may follow")
    return Delete(table, _rows(table, (), condition, parameters, what), _returning(words, table))


def _update(words: _Words, parameters: Parameters) -> Update:
    if not words.take("update"):
        raise UsageError("write `update TABLE set COLUMN = ... where ...`")
    table = _table(words)
    what = f"update {table}"
    if not words.take("set"):
        raise UsageError(f"{what}: `set` must follow")
    if words.has_from_clause():
        raise UsageError(
            f"{what}: `update ... from` is not supported: write `insert into {table} select ... on conflict do update set ...`"
        )
    columns, values = _assignments(words, what)
    condition = words.until(("returning",), (";",))
    return Update(table, columns, _rows(table, values, condition, parameters, what), _returning(words, table))


def _returning(words: _Words, table: str) -> str | None:
    if not words.take("returning"):
        return None
    expressions = words.until((";",))
    _check_per_row(_parsed(f"select {expressions} from {quoted(table)}", "returning"), "returning")
    return expressions


def _check_per_row(query: dict[str, Any], what: str) -> None:
    """Raise UsageError unless `query` computes one result from each row of its table, and from nothing else."""
    expressions = [query["select_list"], query["where_clause"]]
    # DuckDB also makes a subquery of `id = any(?)`. One that reads no table is a constant, or depends only on the row.
    inner = [node for each in _of_class(expressions, "SUBQUERY") for node in walk(each["subquery"])]
    if any(node.get("type") in ("BASE_TABLE", "SHOW_REF") or node.get("sample") for node in inner) or (
        impure_table_functions(expressions)
    ):
        raise UsageError(
            f"{what}: a subquery over a table is not supported, since a change is computed from each row alone: {_QUERY_FIRST}"
        )
    nested = {*map(id, inner)}
    for node in _of_class(expressions, "WINDOW", "FUNCTION"):
        if id(node) not in nested and (
            node["class"] == "WINDOW" or node["function_name"].lower() in ("unnest", "unlist")
        ):
            name = "a window function" if node["class"] == "WINDOW" else "unnest"
            raise UsageError(f"{what}: {name} is not supported, since a change is computed from each row alone")


def _assignments(words: _Words, what: str) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """Columns and their new values."""

    def assignment() -> tuple[str, str]:
        column = words.name()
        if not words.take("="):
            raise UsageError(f"{what}: write `set COLUMN = ...`, one column after the other")
        return column, f"({words.until((',',), ('where',), ('returning',), (';',))})"

    columns, values = zip(*words.listed(assignment), strict=True)
    return columns, values


def _rows(table: str, values: tuple[str, ...], condition: str, parameters: Parameters, what: str) -> Rows:
    """What the change `what` is for. Raises UsageError if it depends on more than each row by itself."""
    is_short = len(condition) + sum(map(len, values)) < ANALYZED_CHARS_MAX
    rows, node, used = (_analyzed if is_short else _analyzed.__wrapped__)(table, values, condition, what)
    if isinstance(parameters, Sequence) and used < len(parameters):
        return rows  # More rows may be meant. No shorter way, then: DuckDB refuses values without a use.
    where = node["where_clause"]
    return dataclasses.replace(
        rows,
        equal=where and _equal(where, table, parameters),
        compared=where and _compared(where, table, parameters),
        sums=tuple(_sum(each, table, parameters) for each in node["select_list"][1:]),
    )


@functools.lru_cache(maxsize=256)
def _analyzed(table: str, values: tuple[str, ...], condition: str, what: str) -> tuple[Rows, dict[str, Any], int]:
    """What does not depend on parameters of `_rows`; its syntax tree; and how many parameters it has."""
    node = _parsed(Rows(table, values, condition, None, ()).query("1"), what)
    where = node["where_clause"]
    _check_per_row(node, what)
    if any(each["function_name"].lower() in _CHANCE for each in _of_class(where, "FUNCTION")):
        raise UsageError(
            f"{what}: the condition is tried again where a row has changed, and chance would decide otherwise: ask for the rows first"
        )
    defaults = tuple(place for place, each in enumerate(node["select_list"][1:]) if each["class"] == "DEFAULT")
    values = tuple("null" if place in defaults else value for place, value in enumerate(values))
    stars = [*_of_class(node, "STAR")]
    if any(map(_may_mean_row_number, stars)):
        raise UsageError(
            f"{what}: `columns` would take in `{ROW}`, a column of marble's own: name the columns, or the table, "
            f"as in `columns({quoted(table)}.*)`"
        )
    paths = [each["column_names"] for each in _of_class(node, "COLUMN_REF")]
    named = tuple(name for path in paths for name in path)
    is_whole_named = bool(stars) or any(len(path) == 1 and path[0].lower() == table.lower() for path in paths)
    used = {each["identifier"] for each in _of_class(node, "PARAMETER")}
    return (
        Rows(table, values, condition, None, named, is_whole_named=is_whole_named, defaults=defaults),
        node,
        len(used),
    )


def _may_mean_row_number(star: dict[str, Any]) -> bool:
    """Whether `ROW`, which stands beside the table's columns, may be among those that ``columns(...)`` chooses."""
    chosen = star["expr"] or {}
    if chosen.get("class") != "CONSTANT":
        return bool(star["columns"]) and not (star["relation_name"] or chosen)
    try:
        return re.search(chosen["literal"]["text"], ROW) is not None
    except re.error, KeyError:
        return True


def _parsed(query: str, what: str) -> dict[str, Any]:
    """The parts of a query that has nothing behind its condition."""
    try:
        node: dict[str, Any] = _known_tree(query)["statements"][0]["node"]
    except UsageError as error:
        raise UsageError(f"{what}: {error}") from None
    if node.get("modifiers") or node.get("group_expressions") or node.get("having") or node.get("qualify"):
        raise UsageError(f"{what}: only `where` may follow")
    return node


def _of_class(tree: Any, *classes: str) -> Iterator[dict[str, Any]]:
    """The expressions of these classes that stand somewhere in `tree`."""
    return (node for node in walk(tree) if node.get("class") in classes)


def _equal(
    node: dict[str, Any], table: str, parameters: Parameters
) -> tuple[tuple[str, tuple[object, ...]], ...] | None:
    """Columns and the values that they may have; None if a condition says anything else."""
    if node["type"] == "CONJUNCTION_AND":
        parts = [_equal(child, table, parameters) for child in node["children"]]
        return None if None in parts else tuple(each for part in parts for each in part or ())
    if (listed := _in_list(node, table, parameters)) is not None:
        return (listed,)
    sides: Sequence[dict[str, Any]] = ()
    if node["type"] == "COMPARE_EQUAL":
        sides = (node["left"], node["right"])
        if sides[1]["class"] == "COLUMN_REF":
            sides = sides[::-1]
    elif node["type"] == "COMPARE_IN":
        sides = node["children"]
    if len(sides) < 2 or (column := _column(sides[0], table)) is None:
        return None
    values = [_value(each, parameters) for each in sides[1:]]
    return None if None in values else ((column, tuple(values)),)


def _in_list(node: dict[str, Any], table: str, parameters: Parameters) -> tuple[str, tuple[object, ...]] | None:
    """The column and values of ``COLUMN = any(?)`` or ``COLUMN in ?``, if the parameter is a list without nulls."""
    match node:
        case {"function_name": "contains", "arguments": [{"expression": items}, {"expression": operand}]}:
            pass
        case {
            "subquery_type": "ANY",
            "comparison_type": "COMPARE_EQUAL",
            "child": operand,
            "subquery": {
                "node": {
                    "select_list": [{"function_name": "unnest", "arguments": [{"expression": items}]}],
                    "from_table": {"type": "EMPTY"},
                } as query
            },
        } if not any(map(query.get, ("where_clause", "modifiers", "group_expressions", "having", "qualify"))):
            pass
        case _:
            return None
    column, values = _column(operand, table), _value(items, parameters)
    if column is None or not isinstance(values, list | tuple) or not values or any(each is None for each in values):
        return None
    return column, tuple(values)


def _compared(node: dict[str, Any], table: str, parameters: Parameters) -> tuple[tuple[str, str, object], ...] | None:
    """See `Rows.compared`."""
    if node["type"] == "CONJUNCTION_AND":
        parts = [_compared(child, table, parameters) for child in node["children"]]
        return None if None in parts else tuple(each for part in parts for each in part or ())
    how = COMPARISONS.get(node["type"])
    if how is None:
        return None
    column, other = node["left"], node["right"]
    if other["class"] == "COLUMN_REF":
        column, other, how = other, column, _TURNED[how]
    name, value = _column(column, table), _value(other, parameters)
    return None if name is None or value is None else ((name, how, value),)


def _sum(node: dict[str, Any], table: str, parameters: Parameters) -> tuple[str, int] | None:
    """See `Rows.sums`."""
    sign = {"+": 1, "-": -1}.get(node.get("function_name", ""))
    sides = [each["expression"] for each in node.get("arguments", ())]
    if sign is None or len(sides) != 2:
        return None
    if sign == 1 and sides[1]["class"] == "COLUMN_REF":
        sides.reverse()
    name, value = _column(sides[0], table), _value(sides[1], parameters)
    if name is None or not isinstance(value, int) or isinstance(value, bool):
        return None
    return name, sign * value


def _column(node: dict[str, Any], table: str) -> str | None:
    """The column of `table` that an expression is. What stands behind any other name and a dot may be a field of a struct."""
    if node["class"] != "COLUMN_REF":
        return None
    *before, name = node["column_names"]
    return str(name) if [each.lower() for each in before] in ([], [table.lower()]) else None


def _value(node: dict[str, Any], parameters: Parameters) -> object:
    """What an expression says; None if that takes computing it."""
    if node["class"] == "PARAMETER":
        return value_of(parameters, node["identifier"])
    literal = node.get("literal", {})
    kind, text = literal.get("kind"), literal.get("text")
    if kind == "INTEGER":
        return int(text)
    if kind == "BOOLEAN":
        return bool(text == "true")
    return text if kind == "STRING" else None


def quoted(name: str) -> str:
    """`name` as SQL takes any name."""
    return '"' + name.replace('"', '""') + '"'

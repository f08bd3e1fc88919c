"""The values of ``marble query``. A terminal has nothing but text, which DuckDB casts to what stands beside it: ``'2.4'`` to 2.

Rule 1: a value stays text wherever that keeps it as it is. The type beside it is asked of DuckDB, since a name may mean anything.
"""

from __future__ import annotations

import contextlib
import json
import re
import uuid
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from decimal import Decimal
from typing import Any, Final

import pyarrow as pa

from marble.database.database import Database
from marble.database.sql_columns import in_sql
from marble.errors import UsageError
from marble.sql.engine import query
from marble.sql.naming import named_tables
from marble.sql.parameters import DIGITS_MAX, nodes_of, queries_of, values_for
from marble.sql.statements import Insert, explained, read_statement, syntax_tree

_NUMBER: Final = re.compile(r"[+-]?([0-9]+\.?[0-9]*|\.[0-9]+)([eE][+-]?[0-9]{1,3})?")
_EXACT: Final = re.compile(r"[A-Z]*INT|U?INTEGER|DECIMAL\(\d+, ?\d+\)")
_ARITHMETIC: Final = ("+", "-", "*", "/", "//", "%")
_OF_ONE_TYPE: Final = re.compile("COMPARE_.*|OPERATOR_COALESCE|greatest|least|nullif")
"""What casts all of its operands to one type."""

_PROBE: Final = "select struct_extract({'a': 0}, '<type ' || typeof(coalesce(0, 0)) || '>')"
"""Fails before any row is read, with the name of a type in its error."""


def run_with_texts(db: Database, statement: str, texts: Sequence[str]) -> pa.Table:
    """What `Database.sql` returns, with numbers for those of `texts` that are reckoned or compared with numbers."""
    if not texts:
        return db.sql(statement)
    given = {str(number): text for number, text in enumerate(texts, start=1)}
    uses: dict[str, set[str]] = defaultdict(set)
    asked = []
    for text, tables in _queries(db, statement, len(texts)):
        for node, operands in nodes_of(tree := syntax_tree(explained(text))):
            names = {each["identifier"] for each in operands if each["class"] == "PARAMETER" and "class" in node}
            if names and _OF_ONE_TYPE.fullmatch(node.get("function_name", node["type"])):
                asked.append((names, tree, node, operands, tables))
            else:
                for name in names:
                    uses[name].add("reckoned" if node.get("function_name") in _ARITHMETIC else "other")
    so_far = [_value(text, uses[name]) for name, text in given.items()]
    doubtful = {
        name for name, text in given.items() for use in ("exact", "uuid") if _value(text, uses[name] | {use}) != text
    }
    for names, tree, node, operands, tables in asked:
        type_ = _type_of(tree, node, operands, so_far, tables) if names & doubtful else ""
        is_uuid = type_ == "BLOB" and _names_uuids(operands, tables)
        for name in names if type_ else ():
            uses[name].add("uuid" if is_uuid else "exact" if _EXACT.fullmatch(type_) else "other")
    return db.sql(statement, [_value(text, uses[name]) for name, text in given.items()])


def _queries(db: Database, statement: str, values: int) -> Iterator[tuple[str, dict[str, pa.Table]]]:
    """Those of a `statement` with so many `values`, each with the tables that it names, without their rows."""
    read = read_statement(statement, [None] * values)
    infos = {info.name.lower(): info for info in db.tables()}
    for place, (text, _) in enumerate(queries_of(read, ())):
        named = named_tables(text, infos).tables
        schemas = {name: in_sql(info).schema for name, info in infos.items() if named is None or name in named}
        if place and isinstance(read, Insert) and (info := infos.get(read.table.lower())) is not None:
            own = in_sql(info).schema
            schemas[read.table.lower()] = own.append(pa.field("excluded", pa.struct(own)))
        yield text, {name: schema.empty_table() for name, schema in schemas.items()}


def _names_uuids(operands: Sequence[object], tables: Mapping[str, pa.Table]) -> bool:
    """Whether all columns of bytes that they may mean have 16: to DuckDB those are any bytes."""
    named = {
        node["column_names"][-1].lower() for each in operands for node, _ in nodes_of(each) if "column_names" in node
    }
    types = {field.type for table in tables.values() for field in table.schema if field.name.lower() in named}
    return pa.binary(16) in types and not types & {pa.binary(), pa.large_binary(), pa.binary_view()}


def _type_of(
    tree: object, node: dict[str, Any], operands: object, values: Sequence[object], tables: Mapping[str, pa.Table]
) -> str:
    """That which the `operands` of `node` are cast to. Empty if DuckDB does not come to it, or repeats it from ``group by``."""
    (probe,) = syntax_tree(_PROBE)["statements"][0]["node"]["select_list"]
    next(each for each, _ in nodes_of(probe) if each.get("type") == "OPERATOR_COALESCE")["children"] = operands
    changed = json.dumps(tree).replace(json.dumps(node), json.dumps(probe | {"alias": node["alias"]}))
    try:
        text = query("select json_deserialize_sql(?)", [changed], {})[0][0].as_py()
        query(f"describe {text}", values_for(text, values), tables)
    except UsageError as error:
        if found := re.search('key "<type (.*)>"', str(error)):
            return found[1]
    return ""


def _value(text: str, uses: set[str]) -> object:
    if uses == {"uuid"}:
        with contextlib.suppress(ValueError):
            return uuid.UUID(text)
    if not uses or not _NUMBER.fullmatch(text) or not uses <= {"reckoned", "exact"}:
        return text
    number = Decimal(text)
    if "reckoned" not in uses and number == number.to_integral_value():
        return text
    if "e" in text.lower() or len(text) > DIGITS_MAX:  # As in a statement.
        return float(text)
    return number if "." in text else int(text)

"""What a caller of `Table.alter` wants, brought into the form in which it is sent."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

import pyarrow as pa

from marble.database.python_values import array_of, without_uuid
from marble.errors import UsageError
from marble.model.alteration import Alteration, altered, column_numbers, is_wider
from marble.model.metadata import metadata_of
from marble.model.schema import TableInfo, check_columns, nearest, shown
from marble.model.whole_numbers import is_float_of


@dataclass(frozen=True, slots=True)
class Wanted:
    """What `marble.database.Table.alter` is asked for, not checked yet."""

    add: Mapping[str, pa.DataType | pa.Field] | pa.Schema | None = None
    drop: Sequence[str] = ()
    rename: Mapping[str, str] | None = None
    widen: Mapping[str, pa.DataType | pa.Field] | None = None
    default: Mapping[str, object] | None = None


def alteration_of(table: TableInfo, wanted: Wanted) -> Alteration | None:
    """What is to become of the columns of `table`; None if they are so already.

    Raises
    ------
    UsageError
        That cannot be, and what to do instead.
    """
    where = f"table {table.name!r}"
    drop, names = _dropped(wanted, where), _renamed(wanted, where)
    there = set(table.schema.names) - {*drop, *names}
    if again := [name for name in _fields(wanted.add, where) if name in there]:
        raise UsageError(f"{where} has a column {again[0]!r} already: pass exist_ok=True if that is the one you mean")
    change = Alteration(
        _new_columns(table, wanted.add, _mapping("default", wanted.default, where), where),
        tuple(drop),
        tuple(names.items()),
        pa.schema(
            [_wider(table, name, type_, where) for name, type_ in _mapping("widen", wanted.widen, where).items()]
        ),
        metadata_of(pa.schema([_field(*each, where) for each in _fields(wanted.add, where).items()])),
    )
    after = altered(table, change, table.id + 1, 0, floats=True, agreed=True)
    return None if (after.schema, column_numbers(after)) == (table.schema, column_numbers(table)) else change


def not_added(table: TableInfo, wanted: Wanted) -> Wanted | None:
    """`wanted` without the new columns that somebody has added just so, as another worker that starts with this one; None if that is all.

    One that the table was made with, or of another type or default, may mean something else: that stays a mistake.
    """
    if table.lineage is None:
        return wanted
    where, defaults = f"table {table.name!r}", table.lineage.defaults
    add, given = _fields(wanted.add, where), _mapping("default", wanted.default, where)
    gone = {*_dropped(wanted, where), *_renamed(wanted, where)}
    there = set()
    for name in {*add} & {*defaults.schema.names} - gone:
        asked = _new_columns(table, {name: add[name]}, {name: given[name]} if name in given else {}, where)
        if asked.schema.field(0) == table.schema.field(name) and asked.column(0).equals(defaults.column(name)):
            there.add(name)
    if not there:
        return wanted
    left = replace(
        wanted,
        add={name: type_ for name, type_ in add.items() if name not in there},
        default={name: value for name, value in given.items() if name not in there},
    )
    return left if left.add or left.drop or left.rename or left.widen or left.default else None


def left_to_do(table: TableInfo, wanted: Wanted) -> Wanted | None:
    """Those parts of `wanted` that `table` has not; None if it has all.

    Raises UsageError if that cannot be told, or if a column is there that is another one.
    """
    where, schema = f"table {table.name!r}", table.schema
    added, names, drop = _fields(wanted.add, where), _renamed(wanted, where), _dropped(wanted, where)
    again = sorted({*added, *names.values()} & {*drop, *names})
    if again:
        raise UsageError(f"{where}: with exist_ok, the names {again} cannot go and come at once: alter it in two calls")
    for name in added:
        if name in schema.names and not _holds(schema.field(name), _field(name, added[name], where)):
            raise UsageError(
                f"{where}: column {name!r} is {_described(schema.field(name))} already, not {_described(_field(name, added[name], where))}"
            )
    widen = {}
    for name, type_ in _mapping("widen", wanted.widen, where).items():
        now = names.get(name, name) if name not in schema.names else name
        if now not in schema.names or not _holds(schema.field(now), _wider(table, now, type_, where)):
            widen[now] = type_
    left = Wanted(
        {name: type_ for name, type_ in added.items() if name not in schema.names},
        [name for name in drop if name in schema.names],
        {old: new for old, new in names.items() if old in schema.names or new not in schema.names},
        widen,
        {
            name: value
            for name, value in (wanted.default or {}).items()
            if name not in added or name not in schema.names
        },
    )
    asked = added or drop or names or wanted.widen
    return None if asked and not (left.add or left.drop or left.rename or left.widen or left.default) else left


def difference(table: TableInfo, schema: pa.Schema, key: Sequence[str]) -> str:
    """How `table`, which is there, differs from one that was to be made, and what to do."""
    there = table.schema
    missing = [name for name in schema.names if name not in there.names]
    others = [field for field in schema if field.name not in missing and there.field(field.name) != field]
    said = []
    if missing:
        said.append(f"it has no column {', '.join(map(repr, missing))}, which Table.alter(add=..., exist_ok=True) adds")
    if others:
        said.append(
            f"its column {others[0].name!r} is {_described(there.field(others[0].name))}, not {_described(others[0])}"
        )
    if more := [name for name in there.names if name not in schema.names]:
        said.append(f"it has a column {', '.join(map(repr, more))}")
    if table.key != tuple(key):
        said.append(f"its key is {list(table.key)}, not {list(key)}")
    how = "; ".join(said) or "its options or partitions are others"
    return f"table {table.name!r} exists already: it differs in schema, key or options: {how}"


def _described(field: pa.Field) -> str:
    return f"{field.type}{'' if field.nullable else ' not null'}"


def _holds(field: pa.Field, wanted: pa.Field) -> bool:
    """Whether a column takes all that one does that is `wanted`."""
    holds = field.type == wanted.type or is_wider(wanted.type, field.type) or is_float_of(wanted, field)
    return bool(holds and field.nullable >= wanted.nullable)


def _dropped(wanted: Wanted, where: str) -> Sequence[str]:
    drop = wanted.drop
    if isinstance(drop, str) or not isinstance(drop, Sequence) or not all(isinstance(name, str) for name in drop):
        raise UsageError(f"{where}: drop is a list of names of columns, not {shown(drop)}")
    return drop


def _renamed(wanted: Wanted, where: str) -> dict[str, str]:
    names = _mapping("rename", wanted.rename, where)
    if not all(isinstance(old, str) and isinstance(new, str) for old, new in names.items()):
        raise UsageError(f"{where}: rename has the new name of each column by its old one, not {shown(wanted.rename)}")
    return {str(old): str(new) for old, new in names.items()}


def _fields(add: Mapping[str, pa.DataType | pa.Field] | pa.Schema | None, where: str) -> Mapping[str, object]:
    return {field.name: field for field in add} if isinstance(add, pa.Schema) else _mapping("add", add, where)


def _mapping(what: str, value: object, where: str) -> Mapping[str, object]:
    if value is None:
        return {}
    if not isinstance(value, Mapping):
        raise UsageError(f"{where}: {what} is a dict by name of column, not {shown(value)}")
    return value


def _field(name: object, type_: object, where: str) -> pa.Field:
    """The column `name` as it is to be: `type_` is its type, or a field, which says too whether there may be nulls."""
    if isinstance(name, str) and isinstance(type_, pa.Field):
        return type_.with_name(name)
    if isinstance(name, str) and isinstance(type_, pa.DataType):
        return pa.field(name, type_)
    raise UsageError(f"{where}: column {shown(name)} needs a type such as pyarrow.string(), not {shown(type_)}")


def _wider(table: TableInfo, name: str, type_: object, where: str) -> pa.Field:
    """As `_field`; a type alone leaves it as it was whether there may be nulls."""
    field = _field(name, type_, where)
    if name not in table.schema.names:
        return field
    former = table.schema.field(name)
    if field.type == former.type:
        field = field.with_type(former.type)  # What a list calls its items is no change that partitions would follow.
    return field if isinstance(type_, pa.Field) else field.with_nullable(former.nullable)


def _new_columns(
    table: TableInfo,
    add: Mapping[str, pa.DataType | pa.Field] | pa.Schema | None,
    default: Mapping[str, object],
    where: str,
) -> pa.RecordBatch:
    """One row of them, with what rows have that are there."""
    wanted = _fields(add, where)
    schema = pa.schema([_field(name, type_, where) for name, type_ in wanted.items()])
    schema = check_columns(schema, where) if wanted else schema
    for name in default:
        if name not in schema.names:
            raise UsageError(
                f"{where}: the default of {shown(name)} is for no new column{nearest(str(name), schema.names)}"
            )
    columns = []
    for field in schema:
        value = default.get(field.name)
        try:
            columns.append(_default(value, field.type))
        except (pa.ArrowException, TypeError, ValueError, ArithmeticError) as error:
            raise UsageError(f"{where}: the default of column {field.name!r} must be {field.type}: {error}") from None
    return pa.RecordBatch.from_arrays(columns, schema=schema)


def _default(value: object, type_: pa.DataType) -> pa.Array:
    if isinstance(value, pa.Scalar):
        # Python has no values for nanoseconds.
        value = value if value.type == type_ else value.as_py()
    return array_of([without_uuid(value, type_)], type_)

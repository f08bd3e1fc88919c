"""Nested columns that are valid, and lie in memory in any way that Arrow allows."""

from __future__ import annotations

from random import Random

import pyarrow as pa
import pyarrow.types as pt


def some_field(rng: Random, name: str, depth: int) -> pa.Field:
    def item(name: str = "item") -> pa.Field:
        return some_field(rng, name, depth - 1)

    nested = [
        lambda: pa.list_(item()),
        lambda: pa.large_list(item()),
        lambda: pa.list_(item(), 2),
        lambda: pa.map_(pa.int32(), item("value")),
        lambda: pa.struct([item("a"), item("b")]),
    ]
    type_ = rng.choice(nested)() if depth else rng.choice([pa.int8(), pa.bool_(), pa.binary()])
    return pa.field(name, type_, nullable=rng.random() < 0.6)


def some_column(rng: Random, type_: pa.DataType, rows: int, nulls: float) -> pa.Array:
    """With nulls whatever its fields say, values below nulls, and values that belong to no row."""
    spare = rng.choice([0, 0, 1, 9])
    count = rows + spare
    buffers = [pa.array([rng.random() >= nulls for _ in range(count)], pa.bool_()).buffers()[1]]
    children = None
    if pt.is_struct(type_):
        children = [some_column(rng, field.type, count, nulls) for field in type_]
    elif pt.is_fixed_size_list(type_):
        children = [some_column(rng, type_.value_type, 2 * count, nulls)]
    elif pt.is_primitive(type_):
        buffers.append(pa.py_buffer(rng.randbytes(count)))
    else:
        items = rng.choice([0, 2 * count, 2 * count])
        # Nothing is demanded of the one offset of a column without rows, not even that it is there.
        ends = sorted(rng.choices(range(items + 1), k=count + 1)) if count else rng.choice([[], [0], [2], [2**30]])
        buffers.append(pa.array(ends, pa.int64() if pt.is_large_list(type_) else pa.int32()).buffers()[1])
        if pt.is_binary(type_):
            buffers.append(pa.py_buffer(rng.randbytes(items)))
        elif pt.is_map(type_):
            pairs = [pa.array(range(items + 1), pa.int32()), some_column(rng, type_.item_type, items + 1, nulls)]
            children = [pa.StructArray.from_arrays(pairs, fields=list(type_.field(0).type)).slice(1)]
        else:
            children = [some_column(rng, type_.value_type, items, nulls)]
    return pa.Array.from_buffers(type_, count, buffers, children=children).slice(spare)


def values_of(column: pa.Array) -> list[object]:
    """`to_pylist` overlooks where the entries of a map begin."""
    rows = pa.record_batch({"value": column})
    return pa.ipc.read_record_batch(rows.serialize(), rows.schema).column(0).to_pylist()

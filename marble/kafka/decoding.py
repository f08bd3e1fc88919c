"""Parses the JSON of many messages in one call, and finds those that do not fit the schema."""

from __future__ import annotations

from collections.abc import Sequence

import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.json as pj

from marble.errors import UsageError


class JsonDecoder:
    """Each message is one object. Missing fields are null, and fields that `schema` lacks are ignored."""

    def __init__(self, schema: pa.Schema) -> None:
        self._schema = schema
        self._options = pj.ParseOptions(schema, newlines_in_values=True, unexpected_field_behavior="ignore")
        try:
            self.decode([b"{}"])
        except pa.ArrowNotImplementedError as error:
            raise UsageError(
                f"the schema has a type that JSON cannot be read as ({error}): read a string, and cast it"
            ) from None

    def decode(self, values: Sequence[bytes]) -> tuple[pa.Table, dict[int, str]]:
        """The rows of the valid `values` in order, and the error of each other one by its position."""
        parts, errors, pending = [self._schema.empty_table()], {}, [range(len(values))] if values else []
        while pending:
            span = pending.pop()
            try:
                parts.append(self._parse(values[span.start : span.stop]))
            except ValueError as error:
                if len(span) == 1:
                    errors[span.start] = str(error)
                else:
                    pending += span[len(span) // 2 :], span[: len(span) // 2]
        return pa.concat_tables(parts).combine_chunks(), errors

    def _parse(self, values: Sequence[bytes]) -> pa.Table:
        # JSON never has "}" right before "{", so no object continues in the next message, and the count of rows shows any second one.
        if not pc.all(pc.match_substring_regex(pa.array(values, pa.large_binary()), r"(?s)^\s*\{.*\}\s*$")).as_py():
            raise ValueError("the message is not a JSON object")
        text = b"\n".join(values)
        rows = pj.read_json(pa.BufferReader(text), pj.ReadOptions(False, len(text) + 1), self._options)
        if len(rows) != len(values):
            raise ValueError("the message has several JSON objects")
        rows.validate(full=True)  # The parser does not check UTF-8.
        return rows.cast(self._schema)

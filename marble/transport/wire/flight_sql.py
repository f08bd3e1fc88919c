"""The messages of Flight SQL: its own protobuf definitions, as far as marble answers them.

They are described to the library `protobuf` here, field by field, so that nothing is generated. It is imported when the first
of them comes.
"""

from __future__ import annotations

import functools
from typing import Any, Final

from marble.errors import ProtocolError
from marble.transport.wire.errors import Unsupported

PACKAGE: Final = "arrow.flight.protocol.sql"

_PREFIX: Final = f"type.googleapis.com/{PACKAGE}."

_TABLE: Final = "catalog:string=1 db_schema:string=2 table:string=3"

MESSAGES: Final = {
    "CommandGetSqlInfo": "info:uint32*=1",
    "CommandGetCatalogs": "",
    "CommandGetDbSchemas": "catalog:string=1 db_schema_filter_pattern:string=2",
    "CommandGetTables": "catalog:string=1 db_schema_filter_pattern:string=2 table_name_filter_pattern:string=3 table_types:string*=4 "
    "include_schema:bool=5",
    "CommandGetTableTypes": "",
    "CommandGetPrimaryKeys": _TABLE,
    "CommandGetExportedKeys": _TABLE,
    "CommandGetImportedKeys": _TABLE,
    "CommandGetCrossReference": "pk_catalog:string=1 pk_db_schema:string=2 pk_table:string=3 fk_catalog:string=4 fk_db_schema:string=5 "
    "fk_table:string=6",
    "CommandStatementQuery": "query:string=1 transaction_id:bytes=2",
    "CommandStatementUpdate": "query:string=1 transaction_id:bytes=2",
    "CommandPreparedStatementQuery": "prepared_statement_handle:bytes=1",
    "CommandPreparedStatementUpdate": "prepared_statement_handle:bytes=1",
    "TableDefinitionOptions": "if_not_exist:int32=1 if_exists:int32=2",
    "CommandStatementIngest": "table_definition_options:TableDefinitionOptions=1 table:string=2 schema:string=3 catalog:string=4 "
    "temporary:bool=5 transaction_id:bytes=6 options:Option*=1000",
    "Option": "key:string=1 value:string=2",
    "TicketStatementQuery": "statement_handle:bytes=1",
    "ActionCreatePreparedStatementRequest": "query:string=1 transaction_id:bytes=2",
    "ActionCreatePreparedStatementResult": "prepared_statement_handle:bytes=1 dataset_schema:bytes=2 parameter_schema:bytes=3 "
    "is_update:bool=4",
    "ActionClosePreparedStatementRequest": "prepared_statement_handle:bytes=1",
    "ActionBeginTransactionResult": "transaction_id:bytes=1",
    "ActionEndTransactionRequest": "transaction_id:bytes=1 action:int32=2",
    "DoPutPreparedStatementResult": "prepared_statement_handle:bytes=1",
    "DoPutUpdateResult": "record_count:int64=1",
    # Of Flight itself, and never packed:
    "SetSessionOptionsRequest": "session_options:SessionOption*=1",
    "SessionOption": "key:string=1 value:SessionOptionValue=2",
    "SessionOptionValue": "string_value:string=1",
    "SetSessionOptionsResult": "errors:SessionOptionError*=1",
    "SessionOptionError": "key:string=1 value:SessionError=2",
    "SessionError": "value:int32=1",
    "CloseSessionResult": "status:int32=1",
}
"""Name, type and number of each field; ``*`` is repeated. A map is a repeated message of key and value on the wire."""


def is_sql(data: bytes) -> bool:
    """Whether a command or ticket is one of Flight SQL."""
    return _PREFIX.encode() in data[:80]


@functools.cache
def _classes() -> dict[str, Any]:
    from google.protobuf import descriptor_pb2, descriptor_pool, message_factory

    # The syntax of version 2 tells an absent field from an empty one, and is the same on the wire.
    file = descriptor_pb2.FileDescriptorProto(name="marble/flight_sql.proto", package=PACKAGE, syntax="proto2")
    kinds = dict(descriptor_pb2.FieldDescriptorProto.Type.items())
    for message, fields in MESSAGES.items():
        described = file.message_type.add(name=message)
        for field in fields.split():
            name, _, rest = field.partition(":")
            kind, _, number = rest.partition("=")
            made = described.field.add(name=name, number=int(number), label=3 if kind.endswith("*") else 1)
            kind = kind.removesuffix("*")
            if kind in MESSAGES:
                made.type, made.type_name = kinds["TYPE_MESSAGE"], f".{PACKAGE}.{kind}"
            else:
                made.type = kinds[f"TYPE_{kind.upper()}"]
    pool = descriptor_pool.DescriptorPool()
    pool.Add(file)
    return {name: message_factory.GetMessageClass(pool.FindMessageTypeByName(f"{PACKAGE}.{name}")) for name in MESSAGES}


def make(name: str, **fields: object) -> Any:
    """A message."""
    return _classes()[name](**fields)


def parse(name: str, data: bytes) -> Any:
    """A message `name` that is not packed. Raises ProtocolError if `data` is none."""
    message_class = _classes()[name]
    from google.protobuf import message

    try:
        return message_class.FromString(data)
    except message.DecodeError:
        raise ProtocolError(f"this is no {name} of Flight") from None


def pack(message: Any) -> bytes:
    """A message with its type's name before it, as commands, tickets and results of actions travel."""
    from google.protobuf import any_pb2

    packed = any_pb2.Any(type_url=_PREFIX + message.DESCRIPTOR.name, value=message.SerializeToString())
    return bytes(packed.SerializeToString())


def unpack(data: bytes) -> tuple[str, Any]:
    """Name and content of a packed message.

    Raises
    ------
    ProtocolError
        It is none.
    Unsupported
        It is one that marble does not answer.
    """
    classes = _classes()
    from google.protobuf import any_pb2, message

    try:
        packed = any_pb2.Any.FromString(data)
        name = packed.type_url.removeprefix(_PREFIX)
        if name not in classes:
            raise Unsupported(f"marble has no {name[:80]} of Flight SQL")
        return name, classes[name].FromString(packed.value)
    except message.DecodeError:
        raise ProtocolError("this is no message of Flight SQL") from None

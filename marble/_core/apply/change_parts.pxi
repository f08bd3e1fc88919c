"""Bindings of ``change_parts.hpp`` and ``joint_steps.hpp``: the payloads of transactions."""


# Larger payloads are checked without the GIL.
cdef int64_t LOCKED_BYTES_MAX = 256 * 1024


cdef extern from "apply/change_parts.hpp" namespace "marble" nogil:
    cdef cppclass CChangePart "marble::ChangePart":
        uint8_t kind
        uint32_t table
        shared_ptr[CBuffer] payload
        vector[string] columns
        uint64_t since

    CResult[vector[CChangePart]] PartsOf(uint8_t kind, uint32_t table, shared_ptr[CBuffer] payload) except +
    CResult[shared_ptr[CBuffer]] EncodePayload(const CRecordBatch& batch)
    CResult[shared_ptr[CBuffer]] EncodeParts(const vector[CChangePart]& parts, cbool conditional)


cdef extern from "apply/joint_steps.hpp" namespace "marble" nogil:
    cdef cppclass CJointStep "marble::JointStep":
        uint8_t kind
        uint64_t transaction
        uint32_t group, sender
        vector[uint64_t] times, numbers

    CResult[shared_ptr[CBuffer]] EncodeStepRow(const CJointStep& step) except +
    CStatus ReadStep(const shared_ptr[CBuffer]& payload, CJointStep* step) noexcept
    cbool CheckPart(const CChangePart& part, const CPlainTable& table) except +


cdef shared_ptr[CBuffer] encoded_rows(const shared_ptr[CRecordBatch]& batch) except *:
    cdef CResult[shared_ptr[CBuffer]] encoded
    cdef PyThreadState* released = release_gil(TotalBufferSize(batch.get()[0]))
    encoded = EncodePayload(batch.get()[0])
    take_gil(released)
    raise_status(encoded.status())
    return encoded.ValueOrDie()


def encode_parts(parts, cbool conditional):
    cdef vector[CChangePart] values
    values.resize(len(parts))
    cdef size_t i = 0
    cdef int column
    cdef int64_t nbytes = 0
    cdef shared_ptr[CRecordBatch] batch
    for kind, table, payload, columns, since in parts:
        values[i].kind, values[i].table, values[i].since = kind, table, since
        if is_batch(payload):
            batch_of(payload, &batch)
            values[i].payload = encoded_rows(batch)
        else:
            values[i].payload = unwrap_buffer(payload).ValueOrDie()
        if type(columns) is int:
            for column in range(columns, batch.get().num_columns()):
                values[i].columns.push_back(batch.get().schema().get().field(column).get().name())
        else:
            for name in columns:
                values[i].columns.push_back(name.encode())
        nbytes += values[i].payload.get().size()
        i += 1
    if nbytes > INT32_MAX:
        raise UsageError(f"a transaction of {nbytes:,} bytes cannot be one entry: split it")
    cdef CResult[shared_ptr[CBuffer]] encoded
    cdef PyThreadState* released = release_gil(nbytes)
    encoded = EncodeParts(values, conditional)
    take_gil(released)
    raise_status(encoded.status())
    return wrap_buffer(encoded.ValueOrDie())


def encode_step_row(uint8_t kind, uint64_t transaction, uint32_t group, times, numbers, uint32_t sender):
    cdef CJointStep step
    step.kind, step.transaction, step.group, step.times, step.numbers, step.sender = kind, transaction, group, times, numbers, sender
    cdef CResult[shared_ptr[CBuffer]] encoded = EncodeStepRow(step)
    raise_status(encoded.status())
    return wrap_buffer(encoded.ValueOrDie())


def read_step(payload):
    cdef CJointStep step
    cdef CStatus status = ReadStep(unwrap_buffer(payload).ValueOrDie(), &step)
    if status.IsOutOfMemory():
        raise_status(status)
    if not status.ok():
        return None
    return step.kind, step.transaction, step.group, step.times, step.numbers, step.sender


def tables_of_parts(uint8_t kind, payload, find):
    cdef shared_ptr[CBuffer] data = unwrap_buffer(payload).ValueOrDie()
    cdef CResult[vector[CChangePart]] decoded = PartsOf(kind, 0, data)
    cdef PlainTable plain
    cdef cbool valid
    if not decoded.ok():
        return None
    cdef vector[CChangePart] parts = decoded.ValueOrDie()
    tables = set()
    for part in parts:
        plain = find(part.table)
        if plain is None:
            return None
        if data.get().size() > LOCKED_BYTES_MAX:
            with nogil:
                valid = CheckPart(part, plain.core)
        else:
            valid = CheckPart(part, plain.core)
        if not valid:
            return None
        tables.add(part.table)
    return tables

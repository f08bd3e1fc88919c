"""Texts as numbers into a dictionary: the face of ``text_dictionary.hpp``, where layout, ownership and invariants stand.

Thread safety: a pure function, which gives the GIL back.
"""


cdef extern from "rows/text_dictionary.hpp" namespace "marble" nogil:
    CStatus c_encode_texts "marble::EncodeTexts"(
        const CRecordBatch& batch, const vector[int]& columns, shared_ptr[CRecordBatch]* out) noexcept


def encode_texts(batch, columns):
    cdef shared_ptr[CRecordBatch] texts, numbers
    cdef vector[int] positions
    cdef CStatus status
    batch_of(batch, &texts)
    column_numbers(batch.schema, columns, &positions)
    with nogil:
        status = c_encode_texts(texts.get()[0], positions, &numbers)
    raise_status(status)
    return wrap_batch(numbers)

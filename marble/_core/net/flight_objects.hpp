// How pyarrow 27 lays out the ends of a Flight stream, so that C++ can use them without Python's lock.
#pragma once

#include <Python.h>

#include <memory>

#include "arrow/flight/client.h"
#include "arrow/ipc/writer.h"

// `cdef class _MetadataRecordBatchReader` of pyarrow/_flight.pyx and `_CRecordBatchWriter` of lib.pxd: sizes are compared at import.
struct MarbleStreamReaderObject {
  PyObject_HEAD
  PyObject* weakrefs;
  PyObject* dict;
  std::shared_ptr<arrow::flight::MetadataRecordBatchReader> reader;
};
struct MarbleStreamWriterObject {
  PyObject_HEAD
  PyObject* weakrefs;
  std::shared_ptr<arrow::ipc::RecordBatchWriter> writer;
};

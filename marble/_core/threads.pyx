"""Locks that Ctrl-C cannot break, and a queue that native threads can wake."""

cimport cython
from cpython.pythread cimport (
    NOWAIT_LOCK, WAIT_LOCK, PyThread_acquire_lock, PyThread_allocate_lock, PyThread_free_lock,
    PyThread_get_thread_ident, PyThread_release_lock, PyThread_type_lock,
)

import _thread
import functools
import os
import sys
import threading
from collections import deque
from functools import partial
from queue import Empty
from time import monotonic
from types import BuiltinFunctionType

include "threads/uninterrupted.pxi"
include "threads/actions.pxi"

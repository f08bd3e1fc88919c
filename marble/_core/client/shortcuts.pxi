"""Look-ups and small writes that take the way which Python chose a moment ago.

Where threads take turns on several processors, each object that a call touches has to be fetched from the other one: the dozen functions
that choose a way cost more than all the rest.

Ownership: a shortcut keeps the stream that was chosen last, but not its socket. Thread safety: all of it, by Python's lock.
Invariants:
 1. A choice is made of hints. The node judges with each call whether it leads, has the table and lets the caller in.
 2. What depends on the calling thread is looked at with each call.
 3. No choice outlasts `KEPT_S`, a fork, or `forget_choices`.
"""


cdef double KEPT_S = 0.02
cdef double _forgotten_at = 0
cdef object _thread = THIS_THREAD


def forget_choices():
    global _forgotten_at
    _forgotten_at = monotonic()


os.register_at_fork(after_in_child=forget_choices)


cdef bint is_recent(double chosen_at) noexcept:
    return chosen_at > _forgotten_at and monotonic() < chosen_at + KEPT_S


@cython.final
cdef class _Choice:
    """How `table` is read with `consistency`. Immutable: other threads may be reading by it."""

    cdef object table, consistency, place, known, stream
    cdef double at


@cython.final
cdef class ReadShortcut:
    cdef object _choose, _refused, _patience_s
    cdef _Choice _choice

    def __cinit__(self, choose, refused, patience_s):
        self._choose, self._refused, self._patience_s = choose, refused, patience_s

    def get_row(self, table, names, key, consistency):
        cdef _Choice choice = self._choice
        if (choice is None or choice.table is not table or choice.consistency is not consistency
                or not is_recent(choice.at) or choice.stream.ended or _thread.tells):
            choice = _Choice()
            choice.at, choice.table, choice.consistency = monotonic(), table, consistency
            choice.place, choice.stream = self._choose(table, consistency, self._patience_s)
            if choice.stream is None:
                return False
            choice.known = choice.place.table
            self._choice = choice
        row = choice.stream.get_row(choice.known, key, self._patience_s)
        if row is False:
            self._choice = None
            self._refused(choice.place)
        return False if row is NotImplemented else row


@cython.final
cdef class WriteShortcut:
    cdef object _choose, _table, _database, _patience_s, _write
    cdef double _chosen_at

    def __cinit__(self, choose, table, database, patience_s):
        self._choose, self._table, self._database, self._patience_s = choose, table, id(database), patience_s

    def write(self, data):
        cdef double now
        if _thread.tells or _thread.abandoned or any_pending():
            return 0
        rows = self._table.rows_of(data) if type(data) is dict else mended(data) if type(data) is RecordBatch else None
        if rows is None:
            return 0
        if not is_recent(self._chosen_at):
            now = monotonic()
            self._write = self._choose()
            self._chosen_at = now
        _thread.database = self._database
        write = self._write
        return 0 if write is None else write(self._table, rows, self._patience_s)

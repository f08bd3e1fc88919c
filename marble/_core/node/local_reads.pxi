"""Reads of threads in the node's own process. The calling thread asks for a read index and waits, without the GIL.

While readers of the last round are still waking, the next round waits for them: most will read again at once.
"""


cdef Groups take_unasked(Replicators host, const Groups& added) noexcept nogil:
    """The groups whose ReadIndex round is to be sent now."""
    cdef Groups due
    cdef size_t k
    with host.lock:
        for k in range(added.size()):
            add_group(&host.unasked, <PyObject*>added[k])
        if host.waking_readers.get().load() == 0:
            due.swap(host.unasked)
    return due


cdef vector[Reply] await_replies(Replicators host, Mailbox* mailbox, bint arrived) except *:
    """The replies that have arrived by the mailbox's timeout. Signal handlers run meanwhile."""
    cdef Groups due
    try:
        while not arrived and not mailbox.late():
            PyErr_CheckSignals()
            with nogil:
                arrived = mailbox.Wait()
    finally:
        mailbox.Leave()
        due = take_unasked(host, due)
        if not due.empty():
            with nogil:
                flush(due, ANY_THREAD)
    return mailbox.Take()


def confirm(replicators, double timeout_s):
    cdef Groups groups = groups_of(replicators)
    cdef Request read
    cdef bint arrived
    cdef size_t k
    if groups.empty():
        return []
    cdef Replicators host = (<Replicator>groups[0]).host
    read.mailbox = make_shared[Mailbox]()
    read.mailbox.get().Expect(groups.size(), timeout_s, host.waking_readers)
    with nogil:
        for k in range(groups.size()):
            read.tag = k
            submit_read(<Replicator>groups[k], &read, False)
        flush(take_unasked(host, groups), ANY_THREAD)
        arrived = read.mailbox.get().Wait()
    indexes = [0] * <Py_ssize_t>groups.size()
    for reply in await_replies(host, read.mailbox.get(), arrived):
        if reply.status == ReplyStatus.kApplied:
            indexes[reply.tag] = reply.index
    return indexes

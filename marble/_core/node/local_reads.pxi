"""Reads of threads in the node's own process. The calling thread asks for a read index and waits, without the GIL."""


cdef vector[Reply] await_replies(Mailbox* mailbox, bint arrived) except *:
    """The replies that have arrived by the mailbox's timeout. Signal handlers run meanwhile."""
    try:
        while not arrived and not mailbox.late():
            PyErr_CheckSignals()
            with nogil:
                arrived = mailbox.Wait()
    finally:
        mailbox.Leave()
    return mailbox.Take()


def confirm(replicators, double timeout_s):
    cdef Groups groups = groups_of(replicators)
    cdef Request read
    cdef bint arrived
    cdef size_t k
    read.mailbox = make_shared[Mailbox]()
    read.mailbox.get().Expect(groups.size(), timeout_s)
    with nogil:
        for k in range(groups.size()):
            read.tag = k
            submit_read(<Replicator>groups[k], &read, False)
        flush(groups, ANY_THREAD)
        arrived = groups.empty() or read.mailbox.get().Wait()
    indexes = [0] * <Py_ssize_t>groups.size()
    for reply in await_replies(read.mailbox.get(), arrived):
        if reply.status == ReplyStatus.kApplied:
            indexes[reply.tag] = reply.index
    return indexes

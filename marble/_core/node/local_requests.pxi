"""Requests of threads in the node's own process. The calling thread submits them and waits, without the GIL."""


cdef bint is_sole_member(Replicator group) noexcept nogil:
    with group.log.lock:
        return group.members.size() == 1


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


cdef void commit_local(Replicators host, const Groups& groups) noexcept nogil:
    cdef size_t k
    for k in range(groups.size()):
        if not is_sole_member(<Replicator>groups[k]):
            # The caller's timeout must hold on a hung disk. The sync thread also writes while this one sends.
            for k in range(groups.size()):
                host.sync_soon(<Replicator>groups[k])
            flush(groups, ANY_THREAD)
            return
    write_logs(host, groups, False)  # A small sync takes less time than two context switches.


def write_local(entries, int64_t entry_bytes_max, double timeout_s):
    cdef vector[vector[RowChange]] changes
    cdef Groups groups, submitted
    cdef vector[Request] requests
    cdef Request request
    cdef RowChange change
    cdef Replicators host = None
    cdef bint arrived = True
    cdef size_t k
    for replicator, parts in entries:
        host = (<Replicator?>replicator).host
        groups.push_back(<PyObject*>replicator)
        changes.resize(groups.size())
        for table, batch in parts:
            change.table, change.rows = &(<PlainTable?>table).core, unwrap_batch(batch).ValueOrDie()
            changes.back().push_back(change)
    request.mailbox = make_shared[Mailbox]()
    with nogil:
        for k in range(groups.size()):
            if EncodeRowChanges(changes[k], entry_bytes_max, &request.entry):
                request.tag = k
                requests.push_back(request)
                submitted.push_back(groups[k])
        request.mailbox.get().Expect(requests.size(), timeout_s)
        for k in range(requests.size()):
            submit(<Replicator>submitted[k], &requests[k])
        if not requests.empty():
            commit_local(host, submitted)
            arrived = request.mailbox.get().Wait()
    outcomes = [None] * <Py_ssize_t>groups.size()
    for reply in await_replies(request.mailbox.get(), arrived):
        outcomes[reply.tag] = reply.index if reply.status == ReplyStatus.kApplied else error_of(reply)
    for k in range(requests.size()):
        if outcomes[requests[k].tag] is None:
            outcomes[requests[k].tag] = OutcomeUnknownError(
                f"no answer within {timeout_s:.3g} s: the write may still take effect"
            )
    return outcomes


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

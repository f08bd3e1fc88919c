"""Limits on what comes in at a Flight server that Arrow has no setting for, or applies too late.

- One gRPC message has at most so many bytes: Arrow sets no limit, and gRPC gathers a whole message before anybody sees it.
- gRPC's own compression is refused: its limit looks at a message before it is unpacked, not at what comes out.
- A record batch unpacks to at most so many bytes: the lengths that stand before each compressed buffer are added up before
  Arrow allocates and unpacks them.
- A schema has at most so many bytes as a message, since Arrow makes objects of each field that take many times what it takes there.
  One that comes in a call's first message has been decoded by then: that call ends at once, before its handler begins.
- A client that does not read what it asked for is seen: `slow_peers` names those who have kept a write waiting.
- An error from `get_schema` reaches the client without the traceback that pyarrow makes of it.
- Clients without TLS get plain sockets for their streams (`marble/_core/net/sockets`), which the server takes for calls of gRPC.
- Two servers of one process may listen on one port (SO_REUSEPORT), so that one can take over from the other.

How: Arrow's registry of transports (`arrow/flight/transport.h`) is given two schemes of ours, ``marble`` and ``marble+tls``. Behind
them is Arrow's own gRPC transport, with a server in between that hands every call on. That server has two places to act at:

1. Arrow's ``builder_hook`` gives it gRPC's builder. gRPC's headers are not in the wheel, so `BuilderMirror` repeats the layout.
2. A call's reader holds a pointer to the stream it reads from; a `Filter` takes its place.

Layout: both rest on the layout of private classes, tried with pyarrow 27.0.0. Nothing is believed of it: memory is read through the
kernel (which answers where a wild pointer would crash), and compared with all that Arrow must have put there (limits, names of
options, types, the library that vtables lie in), before one value is written. If anything is not as it must be, nothing is
touched, and `ask_gate` says so: the server then works as Arrow's own, with Arrow's limits.
Ownership: a gate's numbers are kept from `add_gate` until `drop_gate`; a server keeps its own share of them.
Thread safety: all functions may be called from any thread. The filter of a call is used by that call's thread alone.

Invariants:
1. What a `Filter` refuses is never handed to Arrow's decoder; the call ends with an error that says why.
2. No byte of a stranger's header is read without a check of its place.
"""


cdef extern from "net/port/gate.hpp" namespace "marble" nogil:
    CStatus RegisterGates()
    void AddGate(
        int64_t id, int64_t message_bytes_max, int64_t unpacked_bytes_max, int64_t schema_bytes_max, cbool reuse_port,
        int slow_reader_ms, const string& sockets, const string& ucx
    ) except +
    void DropGate(int64_t id) except +
    pair[string, string] SocketsOf(int64_t id) except +
    void BreakSockets(int64_t id) except +
    vector[string] SlowPeers(int64_t id, double seconds) except +
    void AskGate(int64_t id, int64_t* refused, int* builder, int* reader, int64_t* slow_readers) except +


def register_gates():
    """Tell Arrow of the schemes ``marble`` and ``marble+tls``. Once in a process."""
    cdef CStatus status = RegisterGates()
    if not status.ok():
        raise RuntimeError(status.ToString().decode("utf-8", "replace"))


def add_gate(int64_t number, int64_t message_bytes_max, int64_t unpacked_bytes_max, int64_t schema_bytes_max, bint reuse_port,
        int slow_reader_ms, str sockets, str ucx):
    """Make gate `number`: the location of its server ends in ``?gate=number``."""
    AddGate(number, message_bytes_max, unpacked_bytes_max, schema_bytes_max, reuse_port, slow_reader_ms, sockets.encode(), ucx.encode())


def drop_gate(int64_t number):
    """Forget gate `number`. Its server, if it still runs, keeps its limits."""
    DropGate(number)


def ask_gate(int64_t number):
    """Refused messages; whether gRPC's builder and the last call's reader were as known: 1 yes, -1 no, 0 there was none.

    Last, how many clients of plain sockets were dropped because they took nothing.
    """
    cdef int64_t refused = 0
    cdef int builder = 0
    cdef int reader = 0
    cdef int64_t slow_readers = 0
    AskGate(number, &refused, &builder, &reader, &slow_readers)
    return refused, builder, reader, slow_readers


def gate_sockets(int64_t number):
    """Where the plain sockets of this gate's server are: the port of one of TCP, or 0, and the name of a Unix socket, or nothing."""
    cdef pair[string, string] found = SocketsOf(number)
    cdef bytes port = found.first
    return int(port or b"0"), found.second


def break_sockets(int64_t number):
    """Break off the calls on plain sockets of a server that waits for their end."""
    BreakSockets(number)


def slow_peers(int64_t number, double seconds):
    """Who has kept a write of this gate's server waiting for longer than `seconds`, as gRPC names them."""
    cdef vector[string] peers = SlowPeers(number, seconds)
    return [peer.decode("utf-8", "replace") for peer in peers]

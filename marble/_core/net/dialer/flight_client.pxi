"""Flight's client with streams over plain sockets: see ``flight_client.hpp``."""


cdef extern from "net/dialer/flight_client.hpp" namespace "marble" nogil:
    CStatus RegisterPromptClient(const string& scheme)
    void SpinUcx(int64_t microseconds)

    cdef cppclass CBeginning "marble::Beginning":
        @staticmethod
        void Expect(const shared_ptr[CBeginning]& beginning)
        void Cancel()

    cdef cppclass CWay "marble::Way":
        string carrier, why

    vector[CWay] OpenWays "marble::ListedStream::To"(const string& host, const string& port)

    cdef cppclass CSocketPlaces "marble::SocketPlaces":
        @staticmethod
        CSocketPlaces& Get()
        CWay To(const string& host, const string& port)


SCHEME = "marble"

raise_status(RegisterPromptClient(SCHEME.encode()))


@cython.final
cdef class Beginning:
    cdef shared_ptr[CBeginning] core

    def __cinit__(self):
        self.core = make_shared[CBeginning]()

    def do_get(self, client, ticket, options):
        CBeginning.Expect(self.core)
        try:
            return client.do_get(ticket, options)
        finally:
            CBeginning.Expect(shared_ptr[CBeginning]())

    def cancel(self):
        with nogil:
            self.core.get().Cancel()


cdef tuple in_words(const CWay& way):
    return way.carrier.decode(), way.why.decode("utf-8", "replace")


def way_to(str host, int port):
    return in_words(CSocketPlaces.Get().To(host.encode(), str(port).encode()))


def open_ways(str host, int port):
    cdef vector[CWay] ways = OpenWays(host.encode(), str(port).encode())
    return [in_words(way) for way in ways]


def spin_ucx(int64_t microseconds):
    SpinUcx(microseconds)

"""The WSGI application of a node's HTTP port: health, metrics and the status page. Nothing here changes data.

On loopback it refuses requests for other host names, which defeats DNS rebinding. The page loads everything from this port, and
its Content-Security-Policy forbids the rest.

=================  ==========================================================================================================
``/``              the page, with ``/page.js``, ``/data.js``, ``/api.js``, ``/view.js``, ``/page.css`` and ``/icon.svg``
``/healthz``       200 while the process works, else 503; JSON with the components
``/readyz``        200 while clients can be served, else 503; the same JSON
``/metrics``       Prometheus' text
``/api/status``    JSON for the page; ``?after=SECONDS`` leaves out the samples that it already has
``/api/tables``    the same of the tables; ``/api/rows?table=NAME`` has the first rows, ``/api/query?sql=TEXT`` those of a query,
                   ``/api/partitions?table=NAME`` the partitions and the number of rows. A long query is the body of a POST
=================  ==========================================================================================================
"""

from __future__ import annotations

import contextlib
import importlib.resources
import ipaddress
import json
import logging
import math
import urllib.parse
from collections.abc import Mapping
from dataclasses import dataclass
from http import HTTPStatus
from typing import Any, Final, Protocol
from wsgiref.types import StartResponse, WSGIEnvironment

from marble.errors import ForbiddenError, MarbleError, UnauthenticatedError, UsageError
from marble.transport.security.tokens import Access, Principal
from marble.web import prometheus
from marble.web.authority import HttpAccess
from marble.web.health import as_json, is_live, is_ready
from marble.web.host import name_build
from marble.web.observer import Observer
from marble.web.partitions import fault_words, faults_of, without_names
from marble.web.sampling import columns, peers

logger = logging.getLogger("marble.server")

HEALTH_PATHS: Final = ("/healthz", "/readyz")

PEER_CERTIFICATE: Final = "marble.peer_certificate"
"""Key of the WSGI environment, present only with TLS: the client's verified certificate, or None."""

DATA_PATHS: Final = ("/api/tables", "/api/rows", "/api/partitions", "/api/query")

LINES_SHOWN: Final = 50
"""About partitions that are not well."""

FIELDS_MAX: Final = 4
"""In the query string of a request."""


class Data(Protocol):
    """Knows the tables."""

    def answer(
        self, path: str, asked: Mapping[str, str], caller: Principal, authorization: str | None
    ) -> dict[str, Any]:
        """What `caller` may see at one of `DATA_PATHS`."""
        ...


JSON_TYPE: Final = "application/json; charset=utf-8"
_STATIC: Final = {
    "/": ("index.html", "text/html; charset=utf-8"),
    "/page.css": ("page.css", "text/css; charset=utf-8"),
    "/page.js": ("page.js", "text/javascript; charset=utf-8"),
    "/data.js": ("data.js", "text/javascript; charset=utf-8"),
    "/api.js": ("api.js", "text/javascript; charset=utf-8"),
    "/view.js": ("view.js", "text/javascript; charset=utf-8"),
    "/icon.svg": ("icon.svg", "image/svg+xml"),
}
_HEADERS: Final = {
    "Content-Security-Policy": "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; "
    "base-uri 'none'; form-action 'none'; frame-ancestors 'none'",
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "no-referrer",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Cache-Control": "no-store",
    "Connection": "close",
}


@dataclass(frozen=True, slots=True)
class HttpLimits:
    """The resources that untrusted clients can take."""

    connections_max: int = 32
    """Each has a thread. A further one gets status 503."""
    request_bytes_max: int = 8192
    """Request line and headers together."""
    query_bytes_max: int = 1 << 20
    """The body of a POST, which is read after its sender is authenticated."""
    request_s_max: float = 5.0
    """From the connection to the end of the answer."""


class Application:
    """Answers the requests of one node. `pages` are the URLs of the other nodes' pages. Thread-safe."""

    def __init__(self, observer: Observer, pages: Mapping[int, str], access: HttpAccess, limits: HttpLimits) -> None:
        self.data: Data | None = None
        self._observer = observer
        self._pages = pages
        self._access = access
        self._limits = limits
        folder = importlib.resources.files("marble.web") / "static"
        self._static = {path: (kind, (folder / name).read_bytes()) for path, (name, kind) in _STATIC.items()}

    def __call__(self, request: WSGIEnvironment, start_response: StartResponse) -> list[bytes]:
        try:
            status, kind, body = self._answer(request)
        except UnauthenticatedError as error:
            status, kind, body = _failure(401, str(error))
        except ForbiddenError as error:
            status, kind, body = _failure(403, str(error))
        except UsageError as error:
            status, kind, body = _failure(400, str(error))
        except MarbleError as error:
            status, kind, body = _failure(503, str(error))
        except Exception:
            logger.exception("a request could not be answered")
            status, kind, body = _failure(500, "the node could not answer: its log says why")
        self._observer.metrics.counter("http_requests", code=status).add()
        headers = _HEADERS | {"Content-Type": kind, "Content-Length": str(len(body))}
        if status == 401:
            headers["WWW-Authenticate"] = 'Bearer realm="marble"'
        start_response(f"{status} {HTTPStatus(status).phrase}", [*headers.items()])
        return [] if request["REQUEST_METHOD"] == "HEAD" else [body]

    def _answer(self, request: WSGIEnvironment) -> tuple[int, str, bytes]:
        method, path, query = request["REQUEST_METHOD"], request["PATH_INFO"], request["QUERY_STRING"]
        if not self._is_for_us(request):
            return _failure(421, "this port answers for localhost and addresses only")
        if method not in ("GET", "HEAD") and (method, path) != ("POST", "/api/query"):
            return _failure(405, "use GET or HEAD; only /api/query takes a POST")
        observer = self._observer
        if path in HEALTH_PATHS:
            checks, names = observer.health(), False
            with contextlib.suppress(UnauthenticatedError, ForbiddenError):
                names = self._caller(request).may(Access.READ, None)
            good = is_live(checks) if path == "/healthz" else is_ready(checks)
            return (200 if good else 503), JSON_TYPE, _json(as_json(checks, names))
        if path in self._static:
            self._check_encrypted(request)  # The page asks for a token.
            return 200, *self._static[path]
        if path in DATA_PATHS and self.data is not None:
            caller = self._caller(request)
            asked = {"sql": self._body(request)} if method == "POST" else _asked(query)
            answer = self.data.answer(path, asked, caller, request.get("HTTP_AUTHORIZATION"))
            return 200, JSON_TYPE, _json(answer)
        if path not in ("/metrics", "/api/status"):
            return _failure(404, "there is /, /healthz, /readyz, /metrics and /api/status")
        names = self._caller(request).may(Access.READ, None)
        if path == "/metrics":
            return 200, prometheus.CONTENT_TYPE, prometheus.text(observer).encode()
        return 200, JSON_TYPE, _json(picture(observer, _after(query), self._pages, names))

    def _body(self, request: WSGIEnvironment) -> str:
        length, most = request.get("CONTENT_LENGTH", ""), self._limits.query_bytes_max
        if "HTTP_TRANSFER_ENCODING" in request or not (length.isdecimal() and len(length) < 16 and int(length) <= most):
            raise UsageError(
                f"a query needs a Content-Length of at most {most:,} bytes: shorten it, or use `marble query`"
            )
        try:
            return str(request["wsgi.input"].read(int(length)), "utf-8")
        except UnicodeDecodeError:
            raise UsageError("a query must be UTF-8") from None

    def _check_encrypted(self, request: WSGIEnvironment) -> None:
        if self._access.needs_tls and PEER_CERTIFICATE not in request:
            raise ForbiddenError("without TLS this port serves only /healthz and /readyz: use https://")

    def _caller(self, request: WSGIEnvironment) -> Principal:
        """The authenticated client. Raises UnauthenticatedError or ForbiddenError."""
        self._check_encrypted(request)
        return self._access.principal(request.get("HTTP_AUTHORIZATION"), request.get(PEER_CERTIFICATE))

    def _is_for_us(self, request: WSGIEnvironment) -> bool:
        if not self._access.exposure.loopback:
            return True
        host = request.get("HTTP_HOST")
        if host is None:
            return bool(request["SERVER_PROTOCOL"] == "HTTP/1.0")
        try:
            name = urllib.parse.urlsplit(f"//{host}").hostname or ""
        except ValueError:
            return False
        if name == "localhost" or name.endswith(".localhost"):
            return True
        try:
            ipaddress.ip_address(name)
        except ValueError:
            return False
        return True


def picture(observer: Observer, after: float, pages: Mapping[int, str], names: bool = True) -> dict[str, Any]:
    """What the page shows: the node, its peers, its health, and the moments of its history later than `after`.

    `names`: whether the caller may know what tables are called.
    """
    checks = observer.health()
    status = observer.look()
    if status and not names:
        status = without_names(status)
    known: dict[str, Any] = {key: status.get(key) for key in _SHOWN} if status else {"node_id": observer.node_id}
    known["build"] = name_build()
    known["certificates"] = {use: round(validity.ends_s) for use, validity in observer.certificates().items()}
    return {
        "node": known,
        "peers": [
            {slot: getattr(peer, slot) for slot in peer.__slots__} | {"page": pages.get(peer.node)}
            for peer in (peers(status) if status else ())
        ],
        "partitions": fault_words(faults_of(status), LINES_SHOWN),
        "health": as_json(checks, names),
        "uptime_s": round(observer.uptime_s, 3),
        "moments": columns(observer.moments(after)),
    }


_SHOWN: Final = (
    "cluster_id",
    "node_id",
    "endpoint",
    "role",
    "term",
    "leader_id",
    "leader_endpoint",
    "members",
    "learners",
    "joint",
    "last_index",
    "commit_index",
    "applied_index",
    "snapshot_index",
    "log_bytes",
    "memory_bytes",
    "sessions",
    "partitions",
    "partitions_led",
    "partitions_moving",
    "partitions_offline",
    "partitions_under_replicated",
    "partitions_by_replicas",
    "partition_faults",
    "last_backup_us",
    "version",
    "wall_us",
)


def _asked(query: str) -> dict[str, str]:
    """The parts of what stands behind the ``?``, by name."""
    try:
        return {name: values[0] for name, values in urllib.parse.parse_qs(query, max_num_fields=FIELDS_MAX).items()}
    except ValueError:
        raise UsageError(f"a question here has at most {FIELDS_MAX} parts") from None


def _after(query: str) -> float:
    """The number in ``after=...``; -1.0 if there is none."""
    given = _asked(query).get("after", "-1")
    try:
        after = float(given)
    except ValueError:
        raise UsageError("after must be a number of seconds") from None
    return after if math.isfinite(after) else -1.0


def _json(value: Any) -> bytes:
    return json.dumps(value, separators=(",", ":"), allow_nan=False).encode()


def _failure(status: int, message: str) -> tuple[int, str, bytes]:
    return status, JSON_TYPE, _json({"error": message})

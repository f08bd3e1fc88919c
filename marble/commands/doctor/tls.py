"""TLS at a port: whether there is any, whether its certificate can be trusted, and whether it trusts ours.

Everything is asked of OpenSSL through `ssl`: a handshake without checks shows that there is TLS; one with checks, what is wrong; one
with all checks but that one, what the certificate says instead.
"""

from __future__ import annotations

import ssl
import time
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from marble.commands.doctor.findings import FindingCollector
from marble.commands.doctor.reach import PREFACE, Address, is_http2, listen_to, open_socket
from marble.errors import UsageError
from marble.runtime import paths
from marble.transport.link.probes import answers_tls

_NOT_YET_VALID: Final = 9
_EXPIRED: Final = 10
_NAMES: Final = (62, 64)
"""X509_V_ERR_HOSTNAME_MISMATCH and IP_ADDRESS_MISMATCH of OpenSSL."""

_NO_CHECK_TIME: Final = 0x200000
"""X509_V_FLAG_NO_CHECK_TIME."""

SOON_DAYS: Final = 14.0
"""A certificate that ends within so many days is worth a warning."""


@dataclass(frozen=True, slots=True)
class ClientCredentials:
    """What is shown to a node and what its answer is checked with. A token is read from its file when it is needed.

    - ``ca``: certificates (PEM) to trust; None: those of the system.
    - ``certificate``, ``key``: this side's own (PEM); both or neither.
    - ``server_name``: the name to expect in the certificate, if it is not the host's.
    """

    ca: Path | None = None
    certificate: Path | None = None
    key: Path | None = None
    token_file: Path | None = None
    server_name: str | None = None

    def __post_init__(self) -> None:
        if (self.certificate is None) != (self.key is None):
            raise UsageError("a certificate and its key belong together: give --cert and --key")
        for path in (self.ca, self.certificate, self.key, self.token_file):
            if path is not None and not paths.is_file(path):
                raise UsageError(f"{path}: no such file")

    def token(self) -> str | None:
        """The bearer token, if there is a file of one: its first line that is not empty."""
        if self.token_file is None:
            return None
        for line in self.token_file.read_text(encoding="utf-8-sig").splitlines():
            if line.strip():
                return line.strip()
        raise UsageError(f"{self.token_file}: it has no token")

    def context(self) -> ssl.SSLContext:
        """A context that checks everything. Raises UsageError if a file is not what it should be."""
        try:
            context = ssl.create_default_context(cafile=None if self.ca is None else str(self.ca))
            if self.certificate is not None and self.key is not None:
                context.load_cert_chain(self.certificate, self.key)
        except (ssl.SSLError, OSError) as error:
            names = ", ".join(str(each) for each in (self.ca, self.certificate, self.key) if each is not None)
            raise UsageError(f"the TLS files cannot be used ({names}): {error}") from None
        context.verify_flags &= ~ssl.VERIFY_X509_STRICT  # gRPC takes the CAs that a plain `openssl req` makes.
        context.set_alpn_protocols(["h2"])
        return context


def speaks_tls(address: Address, timeout_s: float) -> bool:
    """Whether a TLS handshake succeeds, nothing checked."""
    return answers_tls(lambda: open_socket(address, timeout_s))


def check_tls(
    collector: FindingCollector, address: Address, host: str, credentials: ClientCredentials, timeout_s: float
) -> bool:
    """Check what can be checked of the TLS at `address`; whether a client with these `credentials` gets through."""
    name = credentials.server_name or host
    try:
        with (
            open_socket(address, timeout_s) as plain,
            credentials.context().wrap_socket(plain, server_hostname=name) as connection,
        ):
            version, certificate = connection.version(), connection.getpeercert() or {}
            # Whether the server takes our certificate, or the lack of one, shows only when it answers (TLS 1.3). Servers of gRPC
            # speak first, and what is sent to one that has closed would wipe out what it said.
            answer = listen_to(connection, timeout_s / 2)
            if answer is None:
                connection.sendall(PREFACE)
                answer = listen_to(connection, timeout_s)
    except ssl.SSLCertVerificationError as error:
        _explain(collector, error, address, name, credentials, timeout_s)
        return False
    except ssl.SSLError as error:
        _explain_alert(collector, error, credentials)
        return False
    except OSError as error:
        _explain_end(collector, credentials, f"the connection broke in the handshake: {error}")
        return False
    if answer == b"":
        _explain_end(collector, credentials, "the connection was closed after the handshake")
        return False
    if answer is None or not is_http2(answer):
        collector.problem(
            "speech", "TLS, and behind it something that is not a Flight port", "check the port: is it the node's?"
        )
        return False
    collector.good("tls", f"{version}, certificate for {', '.join(_names(certificate)) or 'no name'}")
    _check_end(collector, certificate)
    return True


def _check_end(collector: FindingCollector, certificate: dict[str, Any]) -> None:
    days = (ssl.cert_time_to_seconds(certificate["notAfter"]) - time.time()) / 86400
    if days < SOON_DAYS:
        collector.warn(
            "tls-time",
            f"the certificate ends in {days:.1f} days ({certificate['notAfter']})",
            "renew it; a node takes the new files without a restart",
        )


def _explain(
    collector: FindingCollector,
    error: ssl.SSLCertVerificationError,
    address: Address,
    name: str,
    credentials: ClientCredentials,
    timeout_s: float,
) -> None:
    """Say what is wrong with the server's certificate."""
    code = error.verify_code
    if code in _NAMES:
        names = ", ".join(_names(_look(address, credentials, timeout_s, names=False))) or "no name at all"
        collector.problem(
            "tls-name",
            f"the certificate is not for {name!r}: it is for {names}",
            f"make a certificate that names {name!r}, connect by a name that it has, or give --server-name",
        )
    elif code in (_EXPIRED, _NOT_YET_VALID):
        certificate = _look(address, credentials, timeout_s, names=False, times=False)
        if code == _EXPIRED:
            words = f"the certificate has expired ({certificate.get('notAfter', 'when is not known')})"
            advice = "renew it; a node takes the new files without a restart"
        else:
            words = f"the certificate is not valid yet ({certificate.get('notBefore', 'when is not known')})"
            advice = "compare the clocks of this machine and of the one that made it, or wait"
        collector.problem("tls-time", words, advice)
    else:
        trusted = "the CAs of this system" if credentials.ca is None else str(credentials.ca)
        collector.problem(
            "tls-ca",
            f"the certificate is not signed by a CA of {trusted} ({error.verify_message})",
            "give the cluster's CA with --ca; if you did, the node has a certificate of another one",
        )


def _explain_alert(collector: FindingCollector, error: ssl.SSLError, credentials: ClientCredentials) -> None:
    reason = error.reason or str(error)
    silent = "HANDSHAKE_FAILURE" in reason or isinstance(error, ssl.SSLEOFError)
    if "CERTIFICATE_REQUIRED" in reason or (credentials.certificate is None and silent):
        _want_certificate(collector)
    elif credentials.certificate is not None and ("UNKNOWN_CA" in reason or "BAD_CERTIFICATE" in reason):
        collector.problem(
            "tls-client",
            "the node does not trust the client's certificate: it is of another CA",
            "give a certificate that is signed by the node's [node.tls] client CA",
        )
    elif "CERTIFICATE_EXPIRED" in reason:
        collector.problem("tls-client", "the client's own certificate has expired", "renew the one given with --cert")
    else:
        collector.problem("tls", f"the TLS handshake fails: {reason}", "look in the log of the node for its side of it")


def _explain_end(collector: FindingCollector, credentials: ClientCredentials, words: str) -> None:
    """gRPC gives no reason when it refuses a client's certificate, or the lack of one."""
    if credentials.certificate is None:
        _want_certificate(collector)
    else:
        advice = "the certificate of --cert may have expired, or be of another CA than the node trusts for clients"
        collector.problem("tls", words, advice)


def _want_certificate(collector: FindingCollector) -> None:
    collector.problem(
        "tls-client",
        "the node wants a certificate of its clients (mutual TLS)",
        "give one with --cert and --key, signed by the CA that the node trusts",
    )


def _look(
    address: Address, credentials: ClientCredentials, timeout_s: float, *, names: bool, times: bool = True
) -> dict[str, Any]:
    """The server's certificate, read with some checks left out; empty if even that fails."""
    context = credentials.context()
    context.check_hostname = names
    if not times:
        context.verify_flags = ssl.VerifyFlags(context.verify_flags | _NO_CHECK_TIME)
    try:
        with open_socket(address, timeout_s) as plain, context.wrap_socket(plain) as connection:
            return dict(connection.getpeercert() or {})
    except OSError, ValueError:
        return {}


def _names(certificate: dict[str, Any]) -> list[str]:
    return [str(name) for _, name in certificate.get("subjectAltName", ())]

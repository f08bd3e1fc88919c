"""Validity periods of certificates, for expiry warnings. Neither `ssl` nor gRPC reports them for a node's own certificate.

OpenSSL has already accepted the files (`marble.transport.security.files`). A certificate that the stricter parser of `cryptography`
refuses gets no warning, and does not stop the node.
"""

from __future__ import annotations

import datetime
import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Final

lazy from cryptography import utils, x509
lazy from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm

from marble.transport.security.files import Tls

SOON_S: Final = 14 * 86400.0
"""Before its end a certificate is worth a warning for so long ..."""

SOON_SHARE: Final = 1 / 6
"""... or for this part of its life, if that is shorter: what is renewed each day must not warn for ever."""

RENEW: Final = "put new ones into the files that [node.tls] names: they are read without a restart"
"""What to do about certificates that end."""

_NAMES: Final = {
    "node": "this node's certificate",
    "ca": "the CA of this node's certificate",
    "client_ca": "the clients' CA",
}

_PEM: Final = re.compile(rb"-----BEGIN [^-]+-----[^-]+-----END [^-]+-----")
"""Certificates are loaded one by one, so that one refused root in a bundle does not hide the others."""


@dataclass(frozen=True, slots=True)
class Validity:
    """From when until when, in seconds since 1970."""

    begins_s: float
    ends_s: float

    def ends_soon(self, now_s: float) -> bool:
        """Whether it is time to renew it, or late."""
        return self.ends_s - now_s < min(SOON_S, SOON_SHARE * (self.ends_s - self.begins_s))


def validity_of(tls: Tls | None) -> dict[str, Validity]:
    """How long hold: the node's certificate (``node``, with those between it and the CA), and the CAs of nodes and clients.

    Of a file with several CAs the one counts that signed the node's certificate; for clients the one that holds longest.
    """
    if tls is None:
        return {}
    chain, authorities, clients = (list(_certificates(pem)) for pem in (tls.certificate, tls.ca, tls.client_ca))
    signers = [each for each in authorities if chain and _has_signed(each, chain[-1])]
    found = {
        "node": min(map(_validity, chain), key=_end, default=None),
        "ca": max(map(_validity, signers or authorities), key=_end, default=None),
        "client_ca": max(map(_validity, clients), key=_end, default=None),
    }
    return {use: validity for use, validity in found.items() if validity is not None}


def ending(known: Mapping[str, Validity], now_s: float) -> list[str]:
    """What of `known`, by its use, has ended or ends soon, in words; what ended first comes first."""
    due = sorted((validity.ends_s, use) for use, validity in known.items() if validity.ends_soon(now_s))
    return [f"{_NAMES[use]} {_when(ends_s, now_s)}" for ends_s, use in due]


def lapse_of(pem: bytes, now_s: float) -> str:
    """In words, if a certificate in `pem` has ended; else nothing."""
    ends_s = min((_validity(each).ends_s for each in _certificates(pem)), default=now_s)
    return _when(ends_s, now_s) if ends_s < now_s else ""


def _when(ends_s: float, now_s: float) -> str:
    date = datetime.datetime.fromtimestamp(ends_s, datetime.UTC).strftime("%Y-%m-%d %H:%M UTC")
    left_s = ends_s - now_s
    if left_s <= 0:
        return f"ended at {date}: no new connection is made with it"
    return f"ends in {f'{left_s / 86400:.0f} days' if left_s >= 2 * 86400 else f'{left_s / 3600:.0f} hours'}, at {date}"


def _end(validity: Validity) -> float:
    return validity.ends_s


def _certificates(pem: bytes) -> Iterator[x509.Certificate]:
    for block in _PEM.findall(pem):
        try:
            yield x509.load_pem_x509_certificate(block)
        except ValueError, x509.InvalidVersion, utils.CryptographyDeprecationWarning:  # The last under `-W error`.
            continue


def _validity(certificate: x509.Certificate) -> Validity:
    return Validity(certificate.not_valid_before_utc.timestamp(), certificate.not_valid_after_utc.timestamp())


def _has_signed(authority: x509.Certificate, certificate: x509.Certificate) -> bool:
    try:
        certificate.verify_directly_issued_by(authority)
    except ValueError, TypeError, InvalidSignature, UnsupportedAlgorithm:
        return False
    return True

"""For how long certificates hold, read out of their DER (RFC 5280, 4.1): neither `ssl` nor gRPC tells that of one's own.

Rule 1: pure. The files were accepted by OpenSSL before (`marble.transport.security.files`); what cannot be read here all the same is not
told, and keeps nobody from starting.
"""

from __future__ import annotations

import base64
import binascii
import datetime
import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Final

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

_PEM: Final = re.compile(
    rb"-----BEGIN (?:X509 |TRUSTED )?CERTIFICATE-----([A-Za-z0-9+/=\s]+)-----END (?:X509 |TRUSTED )?CERTIFICATE-----"
)
_EXPLICIT, _UTC_TIME, _TIME = 0xA0, 0x17, 0x18
_KEY_ID: Final = bytes.fromhex("0603551d0e04")
"""Begins the extension that names a certificate's own key: its OID, and the tag of what follows."""


@dataclass(frozen=True, slots=True)
class Validity:
    """From when until when, in seconds since 1970."""

    begins_s: float
    ends_s: float

    def ends_soon(self, now_s: float) -> bool:
        """Whether it is time to renew it, or late."""
        return self.ends_s - now_s < min(SOON_S, SOON_SHARE * (self.ends_s - self.begins_s))


@dataclass(frozen=True, slots=True)
class _Certificate:
    der: bytes
    issuer: bytes
    subject: bytes
    validity: Validity

    def has_signed(self, other: _Certificate) -> bool:
        """Whether it is named as who signed `other`: by its key if it says which that is, else by its name."""
        at = self.der.find(_KEY_ID)
        if at < 0:
            return self.subject == other.issuer
        outer = _element(self.der, at + len(_KEY_ID) - 1)[1]
        _, start, end = _element(self.der, outer)
        return self.der[start:end] in other.der


def validity_of(tls: Tls | None) -> dict[str, Validity]:
    """How long hold: the node's certificate (``node``, with those between it and the CA), and the CAs of nodes and clients.

    Of a file with several CAs the one counts that signed the node's certificate; for clients the one that holds longest.
    """
    if tls is None:
        return {}
    chain, authorities, clients = (list(_certificates(pem)) for pem in (tls.certificate, tls.ca, tls.client_ca))
    signers = [each for each in authorities if chain and each.has_signed(chain[-1])]
    found = {
        "node": min((each.validity for each in chain), key=_end, default=None),
        "ca": max((each.validity for each in signers or authorities), key=_end, default=None),
        "client_ca": max((each.validity for each in clients), key=_end, default=None),
    }
    return {use: validity for use, validity in found.items() if validity is not None}


def ending(known: Mapping[str, Validity], now_s: float) -> list[str]:
    """What of `known`, by its use, has ended or ends soon, in words; what ended first comes first."""
    due = sorted((validity.ends_s, use) for use, validity in known.items() if validity.ends_soon(now_s))
    return [f"{_NAMES[use]} {_when(ends_s, now_s)}" for ends_s, use in due]


def lapse_of(pem: bytes, now_s: float) -> str:
    """In words, if a certificate in `pem` has ended; else nothing."""
    ends_s = min((each.validity.ends_s for each in _certificates(pem)), default=now_s)
    return _when(ends_s, now_s) if ends_s < now_s else ""


def _when(ends_s: float, now_s: float) -> str:
    date = datetime.datetime.fromtimestamp(ends_s, datetime.UTC).strftime("%Y-%m-%d %H:%M UTC")
    left_s = ends_s - now_s
    if left_s <= 0:
        return f"ended at {date}: no new connection is made with it"
    return f"ends in {f'{left_s / 86400:.0f} days' if left_s >= 2 * 86400 else f'{left_s / 3600:.0f} hours'}, at {date}"


def _end(validity: Validity) -> float:
    return validity.ends_s


def _certificates(pem: bytes) -> Iterator[_Certificate]:
    for match in _PEM.finditer(pem):
        try:
            yield _parse(base64.b64decode(match[1]))
        except ValueError, IndexError, binascii.Error:
            continue


def _parse(der: bytes) -> _Certificate:
    _, at, _ = _element(der, 0)
    _, at, _ = _element(der, at)  # What is signed.
    if der[at] == _EXPLICIT:
        at = _element(der, at)[2]  # The version.
    for _ in ("serial number", "algorithm"):
        at = _element(der, at)[2]
    _, begin, issuer_end = _element(der, at)
    issuer = der[begin:issuer_end]
    _, at, validity_end = _element(der, issuer_end)
    begins_s, at = _time(der, at)
    ends_s, _ = _time(der, at)
    _, begin, end = _element(der, validity_end)
    return _Certificate(der, issuer, der[begin:end], Validity(begins_s, ends_s))


def _element(der: bytes, at: int) -> tuple[int, int, int]:
    """The tag of the element at `at`, and where its content begins and ends."""
    tag, length, start = der[at], der[at + 1], at + 2
    if length & 0x80:
        count = length & 0x7F
        length = int.from_bytes(der[start : start + count], "big")
        start += count
    if start + length > len(der):
        raise ValueError("it ends too early")
    return tag, start, start + length


def _time(der: bytes, at: int) -> tuple[float, int]:
    """The time at `at`, and where the next element begins."""
    tag, start, end = _element(der, at)
    text = der[start:end].decode("ascii")
    if tag == _UTC_TIME:  # Two digits of the year, from 1950 on.
        text = ("19" if int(text[:2]) >= 50 else "20") + text
    elif tag != _TIME:
        raise ValueError("no time")
    moment = datetime.datetime.strptime(text, "%Y%m%d%H%M%SZ").replace(tzinfo=datetime.UTC)
    return moment.timestamp(), end

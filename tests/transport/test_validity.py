"""For how long certificates hold: read as a library for X.509 reads it, and told in time."""

from __future__ import annotations

import datetime
import logging
from pathlib import Path

import pytest
from cryptography import x509
from transport.pki import Files, authority

from marble.commands.certs import issue, make_authority
from marble.config import SecurityConfig
from marble.runtime.metrics import Metrics
from marble.transport.security.files import Tls
from marble.transport.security.reloading import WARN_EVERY_S, WatchedSecurity
from marble.transport.security.validity import Validity, ending, validity_of

DAY_S = 86400.0
NAMES = ("127.0.0.1",)


def read_by_library(pem: bytes) -> Validity:
    found = x509.load_pem_x509_certificate(pem)
    return Validity(found.not_valid_before_utc.timestamp(), found.not_valid_after_utc.timestamp())


@pytest.mark.parametrize("days", [1, 400, 30_000])
def test_times_are_those_that_a_library_reads(days: int) -> None:
    """From 2050 on they are written in another form."""
    certificate, key = issue(authority(), NAMES, serves=True, days=days)
    ca = authority()[0]
    found = validity_of(Tls(certificate, key, ca, client_ca=authority("second")[0]))
    assert found == {
        "node": read_by_library(certificate),
        "ca": read_by_library(ca),
        "client_ca": read_by_library(authority("second")[0]),
    }


def test_of_several_cas_the_one_counts_that_signed() -> None:
    first, second = authority("first"), authority("second")
    certificate, key = issue(second, NAMES, serves=True)
    for bundle in (first[0] + second[0], b"a comment\n" + second[0] + b"\n" + first[0]):
        assert validity_of(Tls(certificate, key, bundle))["ca"] == read_by_library(second[0])
    # What is between a certificate and its CA may end first.
    shorter = issue(first, NAMES, serves=True, days=3)[0]
    assert validity_of(Tls(certificate + shorter, key, first[0]))["node"] == read_by_library(shorter)


def test_a_ca_is_told_from_its_successor_of_the_same_name() -> None:
    old, new = make_authority("ca", days=30), make_authority("ca", days=3000)
    certificate, key = issue(old, NAMES, serves=True, days=20)
    assert validity_of(Tls(certificate, key, new[0] + old[0]))["ca"] == read_by_library(old[0])


def test_what_cannot_be_read_is_not_told() -> None:
    assert validity_of(None) == {}
    broken = b"-----BEGIN CERTIFICATE-----\nMIIB\n-----END CERTIFICATE-----\n"
    assert validity_of(Tls(broken, b"", authority()[0])).keys() == {"ca"}
    assert validity_of(Tls(broken, b"", broken + authority()[0])) == {"ca": read_by_library(authority()[0])}


@pytest.mark.parametrize(
    ("life_days", "left_days", "words"),
    [
        (365, 15, None),
        (365, 13.9, "this node's certificate ends in 14 days, at 1971-01-01 00:00 UTC"),
        # What is renewed each day must not warn for ever.
        (1, 0.2, None),
        (1, 0.1, "this node's certificate ends in 2 hours, at 1970-01-02 00:00 UTC"),
        (1, -1, "this node's certificate ended at 1970-01-02 00:00 UTC: no new connection is made with it"),
    ],
)
def test_an_end_is_told_while_there_is_time(life_days: float, left_days: float, words: str | None) -> None:
    known = {"node": Validity(0.0, life_days * DAY_S), "ca": Validity(0.0, 9999 * DAY_S)}
    assert ending(known, (life_days - left_days) * DAY_S) == ([] if words is None else [words])


def test_the_log_says_it_once_a_day(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    files = Files(tmp_path)
    now = [datetime.datetime.now(datetime.UTC).timestamp()]
    watched = WatchedSecurity(SecurityConfig(files.node(days=30)), 1, Metrics(), lambda: now[0])

    def said() -> int:
        return sum("this node's certificate ends in" in message for message in caplog.messages)

    with caplog.at_level(logging.WARNING):
        watched._warn()
        assert said() == 0
        now[0] += 26 * DAY_S
        for _ in range(3):
            watched._warn()
        assert said() == 1
        now[0] += WARN_EVERY_S
        watched._warn()
        assert said() == 2
        files.node(days=90)
        assert watched.check()
        watched._warn()
        assert said() == 2

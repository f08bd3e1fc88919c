"""A node's security as its files say now: they are looked at again and again, and what has changed counts from then on.

Rule 1: certificates and the secret are replaced together, the tokens file by itself, so that a bad certificate cannot hold up a
revocation. Files that are invalid (a new certificate beside an old key, half a file) change nothing, and are logged once. The last valid
tokens are kept for `TOKENS_GRACE_S` only.
Rule 2: content decides, not a time stamp: two writes in one tick of a clock, or a link that now points elsewhere, are seen.
Rule 3: who loses rights, by a changed file or because his time is over, loses them within the interval, on open streams, too.
Rule 4: what ends soon, or has ended, is told while there is time: in the log once a day, and to whoever asks `WatchedSecurity.validity`.

One thread ("marble-security-…") from `start` to `stop`, if there is anything to watch.
"""

from __future__ import annotations

import datetime
import logging
import threading
import time
from collections.abc import Callable, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Final

from marble.config import SecurityConfig
from marble.errors import UsageError
from marble.runtime.failures import attempt
from marble.runtime.metrics import Metrics
from marble.transport.security.files import (
    Credentials,
    Security,
    distrust_of,
    files_of,
    read_keys,
    read_security,
    read_tokens,
)
from marble.transport.security.tokens import Principal, TokenFile
from marble.transport.security.validity import RENEW, Validity, ending, validity_of

_log = logging.getLogger("marble.transport")

STOP_TIMEOUT_S: Final = 2.0

STILL_S: Final = 0.1
"""For so long files must stay as they are. Half of one that is being saved may be sound, and lack a token, or what limits one."""

WARN_EVERY_S: Final = 86400.0
"""A certificate that ends soon is logged so often."""

TOKENS_GRACE_S: Final = 60.0
"""How long the last valid tokens are accepted once their file is unreadable or invalid. The file may have revoked some of them, but a
slip in editing it should not lock out every client at once."""

READING_TOKENS: Final = "reading the tokens file"
"""The task that fails meanwhile. The node is not ready then."""

_READING_KEYS: Final = "reading certificates and the secret"


class WatchedSecurity:
    """The security of one node. Thread-safe.

    Parameters
    ----------
    config
        Which files.
    node_id
        For the thread's name and the log.
    metrics
        Counts ``security_reloads`` and ``security_reload_failures``.
    wall_s
        The time, in seconds since 1970.

    Raises
    ------
    UsageError
        If the files are not there, or do not fit each other.
    """

    def __init__(
        self, config: SecurityConfig, node_id: int, metrics: Metrics, wall_s: Callable[[], float] = time.time
    ) -> None:
        self._config = config
        self._node_id = node_id
        self._who = f"node {node_id}" if node_id else "this worker"
        self._wall_s = wall_s
        self._current = read_security(config)
        self.validity: Mapping[str, Validity] = validity_of(self._current.tls)
        """For how long the certificates of now hold, by their use. Replaced, never changed."""
        self._warned: tuple[int, float] = 0, 0.0
        """Of how many certificates the log has said that they end, and when."""
        self._seen = self._contents()
        self._problems: dict[str, str] = {}
        self._grace_ends_s: float | None = None
        """When the last valid tokens stop being accepted; None while their file is valid."""
        self._looking = threading.Lock()
        self._changed: Callable[[Security, Security], None] = _ignore
        self.rights_lost: Callable[[], None] = lambda: None
        """Called on the watching thread when somebody may no longer what he might. Set before `start`."""
        self._rights = self._valid_rights()
        self._wake = threading.Event()
        self._pause: Callable[[float], object] = threading.Event().wait
        self._stopping = False
        self._thread: threading.Thread | None = None
        self._reloads = metrics.counter("security_reloads")
        self._failed_reloads = metrics.counter("security_reload_failures")
        self._failures = metrics.failures

    def current(self) -> Security:
        """What counts now."""
        return self._current

    def relay_credentials(self) -> Credentials:
        """See `Security.relay_credentials`, of what counts now."""
        return self._current.relay_credentials()

    def start(self, changed: Callable[[Security, Security], None]) -> None:
        """Begin to watch. `changed` is called with what counted before and what counts now, on the watching thread."""
        self._changed = changed
        self._warn()
        if files_of(self._config):
            self._thread = threading.Thread(target=self._run, name=f"marble-security-{self._node_id}", daemon=True)
            self._thread.start()

    def look(self) -> None:
        """Have the files looked at now; returns at once. A signal handler may call it."""
        self._wake.set()

    def stop(self) -> None:
        """End the thread. Idempotent."""
        self._stopping = True
        self._wake.set()
        if self._thread is not None and self._thread is not threading.current_thread():
            self._thread.join(STOP_TIMEOUT_S)

    def _interval_s(self) -> float:
        """Until the files are to be looked at, or a token expires: native request streams do not look at the time."""
        tls, tokens, now_s = self._config.tls, self._config.tokens, self._wall_s()
        intervals = [each.reload_s for each in (tls, tokens) if each is not None]
        intervals += [max(STILL_S, holder.expires.timestamp() - now_s) for _, holder in self._rights if holder.expires]
        if self._grace_ends_s is not None and self._grace_ends_s > now_s:
            intervals.append(self._grace_ends_s - now_s)
        return min(intervals, default=10.0)

    def _run(self) -> None:
        while not self._stopping:
            self._wake.wait(self._interval_s())
            self._wake.clear()
            if not self._stopping:
                # Tokens that were revoked would stay valid if one bad look were the last.
                attempt("the watch over certificates and tokens", self.check, self._failures)
                attempt("the watch over lost rights", self._compare_rights, self._failures)
                self._warn()

    def check(self) -> bool:
        """Look at the files; whether something else counts now."""
        with self._looking:
            contents = self._contents()
            if contents == self._seen and not self._problems:
                return False
            problems: dict[str, str] = {}
            fresh = replace(self._read_keys(problems), tokens=self._read_tokens(problems))
            self._pause(STILL_S)
            if self._contents() != contents:
                self._wake.set()
                return False
            self._seen = contents
            self._report(problems)
            before, self._current = self._current, fresh
            self.validity = validity_of(fresh.tls)
            if before == fresh:
                return False
        self._changed(before, fresh)
        self._reloads.add()
        _log.info("%s has read its certificates and tokens again", self._who)
        return True

    def _read_keys(self, problems: dict[str, str]) -> Security:
        try:
            fresh = read_keys(self._config)
            _check_no_worse(self._current, fresh)
        except UsageError as error:
            problems[_READING_KEYS] = f"the last valid ones stay in use: {error}"
            return self._current
        return fresh

    def _read_tokens(self, problems: dict[str, str]) -> TokenFile | None:
        try:
            return read_tokens(self._config)
        except UsageError as error:
            if self._grace_ends_s is not None and self._wall_s() >= self._grace_ends_s:
                problems[READING_TOKENS] = f"all clients are refused: {error}"
                return TokenFile()
            problems[READING_TOKENS] = f"the last valid tokens are accepted for {TOKENS_GRACE_S:g} s: {error}"
            return self._current.tokens

    def _report(self, problems: dict[str, str]) -> None:
        for task in (_READING_KEYS, READING_TOKENS):
            problem = problems.get(task, "")
            if self._failures.set(task, problem) and problem:
                self._failed_reloads.add()
                _log.warning("%s failed at %s; %s", self._who, task, problem)
        self._problems = problems
        if READING_TOKENS not in problems:
            self._grace_ends_s = None
        elif self._grace_ends_s is None:
            self._grace_ends_s = self._wall_s() + TOKENS_GRACE_S

    def _compare_rights(self) -> None:
        rights = self._valid_rights()
        if self._rights - rights:
            self.rights_lost()
        self._rights = rights

    def _valid_rights(self) -> frozenset[tuple[bytes | str, Principal]]:
        """Who may what, and by which token or certificate."""
        file = self._current.tokens
        now = datetime.datetime.fromtimestamp(self._wall_s(), datetime.UTC)
        if file is None:
            return frozenset()
        every: list[tuple[bytes | str, Principal]] = [*file.tokens, *file.certificates.items()]
        return frozenset((proof, holder) for proof, holder in every if not holder.expired(now))

    def _warn(self) -> None:
        """Log what ends soon, if that is news or was last said a day ago."""
        now_s = self._wall_s()
        due = ending(self.validity, now_s)
        count, at_s = self._warned
        if not due:
            self._warned = 0, 0.0
        elif len(due) > count or now_s - at_s >= WARN_EVERY_S:
            self._warned = len(due), now_s
            _log.warning("%s: %s: %s", self._who, "; ".join(due), RENEW)

    def _contents(self) -> list[bytes | None]:
        return [_content(path) for path in files_of(self._config)]


def _content(path: Path) -> bytes | None:
    try:
        return path.read_bytes()
    except OSError:
        return None


def _ignore(before: Security, after: Security) -> None:
    """For changes that nobody waits for."""


def _check_no_worse(before: Security, after: Security) -> None:
    """Raise UsageError if a certificate that is trusted would give way to one that is not."""
    if before.tls is None or after.tls is None or before.tls == after.tls:
        return
    if (why := distrust_of(after.tls)) and not distrust_of(before.tls):
        raise UsageError(f"the new certificate is not trusted by the node's own `ca`: {why}")

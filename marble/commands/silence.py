"""A word to who waits for a cluster of which no node has answered yet.

The command itself goes on trying for as long as any client, since the nodes may only be starting. Who has mistyped an address, or left out
TLS, should not have to wait for that.
"""

from __future__ import annotations

import argparse
import contextlib
import functools
import sys
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Final

from marble.errors import MarbleError

ASK_AFTER_S: Final = 1.0
"""A command that is done by then costs no call more."""

TELL_AFTER_S: Final = 3.0

Command = Callable[[argparse.Namespace], int]


def telling_of_silence(command: Command) -> Command:
    """`command`, which asks the cluster at ``options.url``: if no node has answered after `TELL_AFTER_S`, stderr says so, and why."""

    @functools.wraps(command)
    def run(options: argparse.Namespace) -> int:
        if "://" not in options.url:
            return command(options)
        done = threading.Event()
        watch = threading.Thread(target=_watch, args=(options.url, done), name="marble-silence")
        watch.start()
        try:
            return command(options)
        finally:
            done.set()
            watch.join()

    return run


def _watch(url: str, done: threading.Event) -> None:
    if done.wait(ASK_AFTER_S):
        return
    # What is wrong with the URL or the credentials the command itself says.
    with contextlib.suppress(MarbleError):
        silent = _why_silent(url, TELL_AFTER_S - ASK_AFTER_S)
        if silent and not done.is_set():
            print(f"marble: no node has answered yet, trying on: {'; '.join(silent)}", file=sys.stderr, flush=True)


def _why_silent(url: str, timeout_s: float) -> list[str]:
    """Why each node gives no answer, after `timeout_s`; nothing if one does."""
    from marble.client.client import ClientOptions, ClusterClient
    from marble.config import parse_url
    from marble.transport.security.credentials import credentials_for
    from marble.transport.wire.errors import is_refusal

    endpoints = parse_url(url)
    backend = ClusterClient(endpoints, ClientOptions(timeout_s, credentials_for(url)))

    def ask(endpoint: str) -> str | None:
        try:
            backend.ask_one(endpoint, "ping", b"")
        except MarbleError as error:
            return None if is_refusal(error) else str(error)
        return None

    with contextlib.closing(backend), ThreadPoolExecutor(len(endpoints), "marble-silence") as threads:
        silent = list(threads.map(ask, endpoints))
    return [] if None in silent else [why for why in silent if why is not None]

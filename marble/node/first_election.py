"""Holds back the first election of a cluster until all initial members have confirmed that their logs are empty.

Invariant: a node with an empty log becomes leader only after every other initial member has shown it an empty log. A majority is not
enough: the missing node may hold the data of a cluster whose list of nodes has grown since, and the new nodes would start a second one.

A node shows an empty log by asking for a vote with one, or by granting its vote to a candidate that has one (Raft §5.4.1).
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Collection
from typing import Final

from marble.model.refusals import not_confirmed
from marble.raft.messages import MessageKind
from marble.raft.terms import VOTE_REQUESTS
from marble.runtime.logs import fields
from marble.transport.wire.codec import Envelope

WARN_AFTER_S: Final = 5.0
"""Nodes that are started together are all there sooner."""

_VOTES: Final = frozenset({MessageKind.REQUEST_PRE_VOTE_RESPONSE, MessageKind.REQUEST_VOTE_RESPONSE})

_log = logging.getLogger("marble.raft")


class FirstElection:
    """Filters the messages for group 0 of a node whose log is empty. Thread-safe.

    Attributes
    ----------
    unconfirmed
        The initial members that have not shown an empty log yet.
    """

    def __init__(self, node: int, initial: Collection[int]) -> None:
        self.unconfirmed = frozenset(initial) - {node}
        self._node = node
        self._lock = threading.Lock()
        self._held: dict[int, Envelope] = {}
        """The last vote of each node. Raft tolerates any delay of a message."""
        self._warn_at = time.monotonic() + WARN_AFTER_S

    def admit(self, envelopes: list[Envelope]) -> list[Envelope]:
        """The messages to handle now: all but granted votes, which are released when the last member has confirmed."""
        admitted = []
        with self._lock:
            for envelope in envelopes:
                message = envelope.message
                is_vote = envelope.group == 0 and message.kind in _VOTES and not message.reject
                if is_vote or (envelope.group == 0 and message.kind in VOTE_REQUESTS and not message.log_index):
                    self.unconfirmed -= {message.sender}
                if is_vote:
                    self._held[message.sender] = envelope
                else:
                    admitted.append(envelope)
            if not self.unconfirmed:
                admitted += self._held.values()
                self._held.clear()
            elif time.monotonic() >= self._warn_at:
                self._warn_at = float("inf")
                _log.warning("%s", not_confirmed(self.unconfirmed), extra=fields(node=self._node))
        return admitted

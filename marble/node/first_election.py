"""New nodes that a running one has turned away elect nobody: they would be a second cluster at its addresses, and take writes."""

from __future__ import annotations

import threading
from collections.abc import Mapping
from typing import Final

from marble.model.refusals import ANOTHER_CLUSTER
from marble.raft.messages import MessageKind
from marble.raft.terms import VOTE_REQUESTS
from marble.transport.wire.codec import Envelope

_OF_ELECTIONS: Final = VOTE_REQUESTS | {MessageKind.REQUEST_PRE_VOTE_RESPONSE, MessageKind.REQUEST_VOTE_RESPONSE}


class FirstElection:
    """Of a node that has applied nothing yet. Thread-safe."""

    def __init__(self, node: int) -> None:
        self._against_it = f"node {node} {ANOTHER_CLUSTER}"
        """What it has against others is no reason to stand back."""
        self._lock = threading.Lock()
        self.objections: Mapping[str, str] = {}
        """By the peers' ids, until these send a message: one that restarts has not changed its mind."""

    def admit(self, envelopes: list[Envelope], refusals: Mapping[str, str]) -> list[Envelope]:
        """Those that the node is to hear. `refusals`: why peers do not talk to it now, by their ids."""
        heard = {str(each.message.sender) for each in envelopes}
        new = {peer: reason for peer, reason in refusals.items() if self._against_it in reason}
        with self._lock:
            self.objections = {peer: reason for peer, reason in {**self.objections, **new}.items() if peer not in heard}
        return [each for each in envelopes if not self.objections or each.message.kind not in _OF_ELECTIONS]

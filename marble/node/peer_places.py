"""Where to look for the other nodes.

Rule 1: they are where the log says. Only one that has not answered there for a while is looked for where this node's configuration says,
too: all may have moved at once, and without a leader the log cannot learn of that.
Rule 2: and the leader where it says itself that it is, if that is news: else it could not tell of its own move.

Pure: the engine thread owns it.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping

from marble.config.endpoints import ADDRESSES_MAX, addresses_of


class PeerPlaces:
    """See the head of this module.

    Parameters
    ----------
    configured
        ``host:port`` of nodes, by id, as this node's configuration says.
    patience_s
        For how long a node may give no answer where it has agreed to be found.
    """

    def __init__(self, configured: Mapping[int, str], patience_s: float) -> None:
        self._configured = configured
        self._patience_s = patience_s
        self._missed_since: dict[int, float] = {}
        self._said_there: dict[tuple[int, str], str] = {}
        """What a node said while it answered at its agreed place. That may be a relay, which is not to be passed by."""

    def choose(
        self,
        agreed: Mapping[int, str],
        reached_at: Callable[[int], Collection[str]],
        now: float,
        said: Mapping[int, str] = {},
    ) -> dict[int, str]:
        """Where to look for each node of `agreed`, which says where the log has it, at `now` seconds; to be asked again from time to time.

        `reached_at` gives the addresses at which a node answers; `said` is where the leader says that it is.
        """
        chosen = {}
        for node, place in agreed.items():
            known = addresses_of(place)
            answers = not set(known).isdisjoint(reached_at(node))
            hints = [self._configured.get(node, place)]
            if node in said and answers:
                self._said_there.setdefault((node, place), said[node])
            elif node in said and said[node] != self._said_there.get((node, place)):
                hints.append(said[node])
            others = {each: None for hint in hints for each in addresses_of(hint) if each not in known}
            if answers or not others:
                self._missed_since.pop(node, None)
                chosen[node] = place
                continue
            missed_s = now - self._missed_since.setdefault(node, now)
            chosen[node] = place if missed_s < self._patience_s else ",".join([*known, *others][:ADDRESSES_MAX])
        return chosen

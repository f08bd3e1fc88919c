"""Flight's client with quicker streams."""

from typing import Final, final

import pyarrow.flight as fl

SCHEME: Final[str]
"""Of the locations of such a client, where ``grpc`` stands in those of Arrow's own."""

@final
class Beginning:
    """Of one DoGet."""

    def do_get(
        self, client: fl.FlightClient, ticket: fl.Ticket, options: fl.FlightCallOptions
    ) -> fl.FlightStreamReader:
        """As that of `client`, which waits for the first answer."""

    def cancel(self) -> None:
        """End the call, also before or during that wait. On any thread."""

def way_to(host: str, port: int) -> tuple[str, str]:
    """What the last stream to a node took: ``unix``, ``tcp`` or ``grpc``, and why nothing quicker, or ``ucx``, and what that uses.

    Both are empty if there was none.
    """

def open_ways(host: str, port: int) -> list[tuple[str, str]]:
    """The same for each exchange that this process has open there."""

def own_way() -> tuple[str, bool]:
    """What this thread's last stream took, and whether it is a detour: something quicker has failed, and may not the next time."""

def spin_ucx(microseconds: int) -> None:
    """How long this process's clients ask UCX for a message again and again before they sleep."""

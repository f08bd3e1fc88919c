"""A running node in this process: its engine thread and those who call it.

`local` has `marble.open` and the node's tables, `node` the life of a node, `engine` its thread; `pending_requests` knows who waits for
what, and `options` has the limits.
"""

import importlib
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from marble.node.node import GROUP, Node
else:

    def __getattr__(name: str) -> Any:
        """A client passes through here, and needs no node."""
        if name in __all__:
            return getattr(importlib.import_module("marble.node.node"), name)
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")


__all__ = ["GROUP", "Node"]

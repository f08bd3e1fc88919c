"""Files of Python that pyarrow reads on threads of its own.

They let go of a file a moment after the last row, and need the interpreter for it: if that ended meanwhile, the process would abort.
"""

from __future__ import annotations

import threading
from typing import IO, Any, Final

RETURN_S: Final = 5.0
"""How long that may take before nobody waits for it any more."""


class Lent:
    """A file that sets `returned` when nobody has it any more."""

    def __init__(self, file: IO[bytes], returned: threading.Event) -> None:
        self._file = file
        self._returned = returned

    def __getattr__(self, name: str) -> Any:
        return getattr(self._file, name)

    def __del__(self) -> None:
        self._returned.set()

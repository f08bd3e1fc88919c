"""What users have stored is text on a terminal, too: it cannot move the cursor, set colours or rename the window."""

from __future__ import annotations

import io
import re
import sys
from typing import IO, Any, Final, cast

_CONTROL: Final = re.compile("[\x00-\x08\x0b-\x1f\x7f-\x9f]")


def harmless(text: str) -> str:
    """`text` with its control characters as JSON writes them, but for tabs and the ends of lines."""
    return _CONTROL.sub(lambda found: f"\\u{ord(found[0]):04x}", text)


def standard_output() -> IO[bytes]:
    """For whole characters of UTF-8. Files and pipes get them as they are."""
    return cast("IO[bytes]", _Harmless()) if sys.stdout.isatty() else sys.stdout.buffer


class _Harmless(io.RawIOBase):
    def writable(self) -> bool:
        return True

    def write(self, data: Any) -> int:
        sys.stdout.buffer.write(harmless(bytes(data).decode("utf-8", "replace")).encode())
        return len(data)

"""Which letters texts have: a look at all their bytes at once spares most patterns that would be tried on each."""

from __future__ import annotations

from collections.abc import Iterable

import numpy as np
import pyarrow as pa


def may_have(texts: pa.Array, letters: Iterable[str]) -> bool:
    """Whether any of `letters` may be in one of `texts`, which are strings. Exact for single ones where no text is null."""
    _, offsets, data = texts.buffers()
    if data is None or not len(texts):
        return False
    ends = np.frombuffer(offsets, np.int32, len(texts) + 1, 4 * texts.offset)
    written = data[int(ends[0]) : int(ends[-1])].to_pybytes()
    return any(letter.encode() in written for letter in letters)

"""A table of which all partitions must agree before its columns change: the caller's side of `marble.model.whole_numbers`."""

from __future__ import annotations

import contextlib
import random
from collections.abc import Callable
from typing import Final

from marble.errors import MarbleError, Reason, UnavailableError, UsageError
from marble.model.alteration import Alteration, to_promise
from marble.model.schema import TableInfo
from marble.router.group import Group
from marble.runtime.threads import Event

TRIES_MAX: Final = 8
"""Whoever makes or alters another table meanwhile takes the number away that the partitions know."""

PAUSE_S: Final = 0.05
"""When two callers have each got some of the partitions, both wait up to this, then twice as long: one is to be first."""


def alter_all(
    catalog: Group, table: TableInfo, change: Alteration, ask_all: Callable[[int, Alteration], object]
) -> TableInfo:
    """What `table` has become with `change`, or nothing has changed.

    Parameters
    ----------
    catalog
        Knows which tables there are.
    ask_all
        Has all partitions promise that such columns will hold what they have until the table gets this number, and raises if one does
        not; or, without columns, has them let go of that.

    Raises
    ------
    UsageError
        A number somewhere does not fit; it is named.
    """

    def step(number: int, made: Alteration | None) -> int:
        return catalog.change_catalog(lambda leader: leader.alter_jointly(table, number, made))

    floats = Alteration(widen=to_promise(table, change))
    for tried in range(TRIES_MAX):
        number = step(0, None)
        if (present := catalog.find(table.name)) is None or present.id != table.id:
            # A partition that lags would give up its promise for that alteration to make this one.
            raise UsageError(f"table {table.name!r} was altered or dropped meanwhile: look it up again")
        try:
            ask_all(number, floats)
            altered = step(number, change)
        except BaseException as error:
            with contextlib.suppress(MarbleError):  # Then the partitions see to it, a while later.
                step(number, None)
                # They are there, and need not wait, unless somebody else has altered the table on the same promises.
                if isinstance(error, UsageError) and (present := catalog.find(table.name)) and present.id == table.id:
                    ask_all(number, Alteration())
            if not isinstance(error, UsageError) or error.reason is not Reason.ALTERED_BY_OTHERS:
                raise
            Event().wait(random.uniform(0, PAUSE_S * 2**tried))
            continue
        if altered:
            present = catalog.find(table.name)
            if present is None or present.origin != table.origin:
                break
            return present.definition(number) or present
    raise UnavailableError(
        f"table {table.name!r} was not altered: tables are made or altered by others all the time: retry"
    )

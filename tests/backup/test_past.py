"""A log that ends at a moment, and what is not there any more of that moment."""

from __future__ import annotations

from pathlib import Path

import pyarrow as pa
import pytest

from marble._core.raft import Proposal, build_entries
from marble.backup.past import OutOfReachError, check_partitions, go_back
from marble.logstore.log import Log
from marble.lsm.catalog import Catalog
from marble.model.partitioning import Partitioning, group_of
from marble.model.table_options import TableOptions
from marble.runtime.env import SystemFiles
from marble.types import EntryKind, HardState

SCHEMA = pa.schema([pa.field("k", pa.int64(), nullable=False)])


@pytest.fixture
def files(tmp_path: Path) -> SystemFiles:
    """The log of a group with entries of 100, 200, …, 900 us, and of one that began at 500."""
    files = SystemFiles(tmp_path)
    log = Log.open(files)
    noop = Proposal(EntryKind.NOOP, 0, None)
    for group, begins in ((0, 1), (7, 5)):
        for index, time_us in enumerate(range(begins, 10), 1):
            log.append(group, HardState(1, 0, 0), build_entries(group, index, 1, [noop], 100 * time_us))
    log.close()
    return files


@pytest.mark.parametrize(
    ("moment_us", "ends"), [(100, (1, 0)), (499, (4, 0)), (500, (5, 1)), (899, (8, 4)), (10**6, (9, 5))]
)
def test_each_group_ends_with_its_last_entry_up_to_the_moment(
    files: SystemFiles, moment_us: int, ends: tuple[int, int]
) -> None:
    log = Log.open(files, writable=False)
    go_back(files, log, {}, moment_us)
    assert tuple(state.last_index for state in log.groups.values()) == ends
    assert all(state.term_index.last_index == state.last_index for state in log.groups.values())
    log.close()


def test_there_is_nothing_before_the_beginning(files: SystemFiles) -> None:
    log = Log.open(files, writable=False)
    with pytest.raises(OutOfReachError, match="begin at 1970-01-01 00:00:00 UTC, after that time"):
        go_back(files, log, {}, 99)
    log.close()


def test_partitions_that_were_dropped_since_are_missed() -> None:
    voters = ((1,),) * 2
    _, table = Catalog().create("t", SCHEMA, ("k",), TableOptions(), Partitioning(("k",), voters, voters, 1))
    groups = {group_of(table.origin, number) for number in (0, 1)}
    check_partitions([table], groups)
    with pytest.raises(OutOfReachError, match="table 't' was dropped between that time and this backup"):
        check_partitions([table], groups - {max(groups)})

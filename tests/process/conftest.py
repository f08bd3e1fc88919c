"""What real processes go through is long by its nature: a plain `pytest` runs one sample of each kind."""

from __future__ import annotations

import pytest

SAMPLE = {
    "test_kill.py::test_a_node_that_cannot_reach_a_majority_refuses_and_recovers",
    "test_namespaces.py::test_partition",
    "test_service.py::test_systemd_takes_the_service_file",
    "test_churn.py::test_a_slope_is_that_of_most_rounds",
}


def pytest_itemcollected(item: pytest.Item) -> None:
    if item.nodeid.rpartition("/")[2] not in SAMPLE:
        item.add_marker(pytest.mark.long)

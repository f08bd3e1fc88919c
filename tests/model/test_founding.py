"""Which nodes may meet, by how their directories began."""

from __future__ import annotations

from collections.abc import Sequence

import pytest

from marble.model.founding import Founding, marked

RANDOM = 0x1234_5678_9ABC_DEF0
Nodes = Sequence[int]


@pytest.mark.parametrize(
    ("own", "met", "node", "theirs", "refused"),
    [
        ([1], [], 2, [1, 2, 3], True),
        ([10], [], 20, [10, 20, 30], True),
        ([1, 2], [2], 3, [1, 2, 3, 4, 5], True),
        ([1, 2, 3], [2, 3], 4, [4], True),
        ([1, 2, 3], [2, 3], 4, [1, 4, 5], True),
        ([1, 2, 3], [], 2, [1, 2, 3], False),
        ([1, 14, 27], [], 14, [1, 14, 27], False),
        ([1], [], 2, [], False),
        ([], [], 1, [1, 2, 3], False),
        ([1], [], 2, [1, 2], False),
        ([1], [2], 3, [1, 2, 3], False),
        ([1, 2, 3], [], 4, [1, 2, 3, 4, 5], False),
        ([3, 4, 5, 6], [], 3, [1, 2, 3], False),
    ],
)
def test_new_nodes_are_refused_if_they_need_no_vote(
    own: Nodes, met: Nodes, node: int, theirs: Nodes, refused: bool
) -> None:
    objection = Founding(marked(RANDOM, own), own, ()).objection(node, marked(RANDOM + 1, theirs), met)
    assert (objection is not None) == refused


@pytest.mark.parametrize("empty", [RANDOM, marked(RANDOM, [1, 2, 3])])
def test_an_empty_node_is_let_in_once_a_majority_was_restored(empty: int) -> None:
    nodes = [1, 2, 3]
    restored = Founding(marked(RANDOM, nodes, 7), nodes, nodes)
    assert "--as 3" in str(restored.objection(3, empty, []))
    assert restored.objection(2, marked(RANDOM + 1, nodes, 7), []) is None
    assert restored.objection(3, empty, [2]) is None


def test_the_marks_are_those_of_the_protocol() -> None:
    assert f"{marked(RANDOM, [1, 2, 3]):x}" == "f0d5e000eabcdef0"
    assert f"{marked(RANDOM, [1, 2, 3], 0x7_12345):x}" == "b0ce12345abcdef0"

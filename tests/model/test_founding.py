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
    founding = Founding(own[-1] if own else 9, marked(RANDOM, own), own, ())
    objection = founding.objection(node, marked(RANDOM + 1, theirs), dict.fromkeys(met, RANDOM), [*own, *met, node])
    assert (objection is not None) == refused


@pytest.mark.parametrize("empty", [RANDOM, marked(RANDOM, [1, 2, 3])])
def test_an_empty_node_is_let_in_once_a_majority_was_restored(empty: int) -> None:
    nodes = [1, 2, 3]
    restored = Founding(1, marked(RANDOM, nodes, 7), nodes, nodes)
    assert "--as 3" in str(restored.objection(3, empty, {}, nodes))
    assert restored.objection(2, marked(RANDOM + 1, nodes, 7), {}, nodes) is None
    assert restored.objection(3, empty, {2: RANDOM}, nodes) is None


def test_a_node_that_was_met_and_not_added_vouches_for_nobody() -> None:
    first, met = Founding(1, marked(RANDOM, [1]), [1], ()), {2: marked(RANDOM, [1, 2])}
    assert first.objection(3, marked(RANDOM, [1, 2, 3]), met, [1])
    assert first.objection(3, marked(RANDOM, [1, 2, 3]), met, [1, 2]) is None


def test_nodes_that_were_restored_are_a_cluster_of_their_own() -> None:
    assert Founding(1, marked(RANDOM, [1]), [1], ()).objection(2, marked(RANDOM, [1, 2, 3], 7), {}, [1])


@pytest.mark.parametrize("state", [None, 7])
def test_who_has_joined_goes_by_those_whom_he_has_met(state: int | None) -> None:
    joined, first = Founding(4, RANDOM, (), ()), marked(RANDOM, [1, 2, 3], state)
    assert joined.objection(2, first + 1, {1: first}, []) is None
    assert joined.objection(2, first, {5: marked(RANDOM, [1, 2, 3, 5])}, []) is None
    assert joined.objection(2, first, {5: RANDOM}, [4, 5]) is None
    assert joined.objection(5, marked(RANDOM, [4, 5]), {1: first}, [4]) is None
    assert joined.objection(5, marked(RANDOM, [4, 5, 6]), {1: first}, [4])
    assert joined.objection(5, marked(RANDOM, [5]), {1: first}, [1, 4])
    for members in ([], [1, 2, 3, 4]):
        assert joined.objection(3, marked(RANDOM, [1, 2, 3]), {1: first}, members) is None, "it may have begun empty"


def test_the_marks_are_those_of_the_protocol() -> None:
    assert f"{marked(RANDOM, [1, 2, 3]):x}" == "f0d5e000eabcdef0"
    assert f"{marked(RANDOM, [1, 2, 3], 0x7_12345):x}" == "b0ce12345abcdef0"

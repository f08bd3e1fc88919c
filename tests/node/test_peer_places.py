"""Where a node looks for others that have moved."""

from __future__ import annotations

from marble.node.peer_places import PeerPlaces

OLD, NEW = "old:1", "new:1"


def test_a_node_that_answers_where_it_agreed_to_be_is_looked_for_nowhere_else() -> None:
    places = PeerPlaces({2: OLD, 3: "three:1"}, 2.0)
    for now in range(10):
        assert places.choose({2: NEW, 3: "three:1"}, lambda node: [NEW], now) == {2: NEW, 3: "three:1"}


def test_one_that_does_not_is_looked_for_where_the_configuration_says_too() -> None:
    places = PeerPlaces({2: NEW}, 2.0)
    assert places.choose({2: OLD}, lambda node: [], 0.0) == {2: OLD}
    assert places.choose({2: OLD}, lambda node: [], 1.9) == {2: OLD}
    assert places.choose({2: OLD}, lambda node: [], 2.0) == {2: f"{OLD},{NEW}"}
    # There it is; nobody has told the log yet.
    assert places.choose({2: OLD}, lambda node: [NEW], 3.0) == {2: f"{OLD},{NEW}"}
    assert places.choose({2: NEW}, lambda node: [NEW], 4.0) == {2: NEW}
    # Once found, it may be away as long as before.
    assert places.choose({2: OLD}, lambda node: [], 5.0) == {2: OLD}


def test_one_that_is_where_both_say_is_only_away() -> None:
    places = PeerPlaces({2: OLD}, 2.0)
    assert [places.choose({2: OLD}, lambda node: [], now) for now in (0.0, 60.0)] == [{2: OLD}] * 2


def test_one_that_says_that_it_has_moved_is_looked_for_there_too() -> None:
    places = PeerPlaces({2: OLD}, 2.0)
    chosen = [places.choose({2: OLD}, lambda node: [], now, {2: NEW}) for now in (0.0, 2.0)]
    assert chosen == [{2: OLD}, {2: f"{OLD},{NEW}"}]


def test_a_relay_that_fails_is_not_passed_by() -> None:
    places, said = PeerPlaces({2: "relay:1"}, 2.0), {2: OLD}
    for now, reached in enumerate([["relay:1"], [], [], [], []]):
        assert places.choose({2: "relay:1"}, lambda node, reached=reached: reached, now, said) == {2: "relay:1"}

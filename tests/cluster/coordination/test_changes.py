"""The effect of each change on the cluster metadata."""

from __future__ import annotations

import pytest

from holdfast_cluster.core.coordination.changes import (
    NODES_MAX,
    PLACEMENTS_MAX,
    Announce,
    BadChange,
    Change,
    Found,
    Outcome,
    SetAlive,
    SetPlacements,
    SetReplication,
    SetState,
    apply,
    decode_change,
    encode_change,
)
from holdfast_cluster.core.coordination.metadata import Addresses, ClusterView, DesiredPlacement, NodeState

HERE = Addresses("127.0.0.1:5122", "127.0.0.1:8080")
THERE = Addresses("127.0.0.2:5122")


FOUNDED, _ = apply(ClusterView(), Found(1, partitions=8, replication=3))


def after(*changes: Change, view: ClusterView = FOUNDED) -> ClusterView:
    for change in changes:
        view, _ = apply(view, decode_change(encode_change(change)))
    return view


def test_a_cluster_is_founded_first_and_once() -> None:
    assert apply(ClusterView(), Announce("n1", HERE)) == (ClusterView(), Outcome.WRONG_GENERATION)
    assert (FOUNDED.partitions, FOUNDED.replication) == (8, 3)
    assert apply(FOUNDED, Found(2, 16, 1)) == (FOUNDED, Outcome.REFUSED)


def test_a_founder_counts_as_silent_until_it_announces_itself() -> None:
    view, _ = apply(ClusterView(), Found(7, 4, 3, founders={"n1": "127.0.0.1:5122", "n2": "127.0.0.2:5122"}))
    assert [(row.alive, row.since_ms) for row in view.nodes.values()] == [(False, 7), (False, 7)]
    row = after(Announce("n1", HERE, at_ms=9), view=view).nodes["n1"]
    assert (row.alive, row.since_ms, row.addresses) == (True, 9, HERE)


def test_a_new_address_retains_the_state_and_a_repeated_announcement_changes_nothing() -> None:
    view = after(Announce("n1", HERE), SetState("n1", NodeState.DRAINING), Announce("n1", THERE, "b"))
    row = view.nodes["n1"]
    assert (row.addresses, row.zone, row.state) == (THERE, "b", NodeState.DRAINING)
    assert apply(view, Announce("n1", THERE, "b"))[0] is view


def test_a_removed_node_does_not_come_back_by_itself() -> None:
    view = after(Announce("n1", HERE), SetState("n1", NodeState.REMOVED))
    assert apply(view, Announce("n1", THERE)) == (view, Outcome.REFUSED)
    assert after(SetState("n1", NodeState.ACTIVE), view=view).nodes["n1"].state is NodeState.ACTIVE


def test_silence_is_dated_from_when_it_began() -> None:
    view = after(Announce("n1", HERE), SetAlive("n1", False, since_ms=5))
    assert (view.nodes["n1"].alive, view.nodes["n1"].since_ms) == (False, 5)
    assert apply(view, SetAlive("n9", False, since_ms=5)) == (view, Outcome.NO_SUCH_NODE)


def test_placements_computed_from_an_older_view_are_refused() -> None:
    view = after(Announce("n1", HERE))
    desired_voters = after(SetPlacements({0: DesiredPlacement(("n1",))}, seen=view.version), view=view)
    assert desired_voters.placements == {0: DesiredPlacement(("n1",))}
    assert apply(desired_voters, SetPlacements({0: DesiredPlacement(("n2",))}, seen=view.version)) == (
        desired_voters,
        Outcome.STALE,
    )


def test_placements_are_stored_under_their_released_names() -> None:
    stored = '{"type":"wishes","wishes":{"0":{"voters":["n1"],"leader":"n1","held":true}},"seen":7}'
    change = SetPlacements({0: DesiredPlacement(("n1",), "n1", held=True)}, seen=7)
    assert (encode_change(change), decode_change(stored)) == (stored, change)


def test_changing_the_replication_makes_earlier_plans_stale() -> None:
    view = after(SetReplication(5))
    assert (view.replication, view.partitions) == (5, 8)
    assert apply(view, SetPlacements({0: DesiredPlacement(("n1",))}, seen=FOUNDED.version)) == (view, Outcome.STALE)
    assert apply(view, SetReplication(5)) == (view, Outcome.DONE)


def test_the_largest_placement_change_fits_the_size_limit() -> None:
    names = tuple(f"{number:063}" for number in range(9))
    change = SetPlacements(
        {2**31 + group: DesiredPlacement(names, names[0], held=True) for group in range(PLACEMENTS_MAX)}, seen=2**62
    )
    assert decode_change(encode_change(change)) == change


def test_announcements_do_not_fill_the_memory() -> None:
    view = after(*(Announce(f"n{number}", HERE) for number in range(NODES_MAX)))
    assert apply(view, Announce("one-more", HERE)) == (view, Outcome.REFUSED)


def test_the_oldest_removed_node_is_evicted_for_a_new_one() -> None:
    """This happens when machines are replaced repeatedly, each time under a new name."""
    view = after(*(Announce(f"n{number}", HERE) for number in range(NODES_MAX)))
    for name, since_ms in (("n7", 30), ("n8", 10), ("n9", 20)):
        view = after(SetState(name, NodeState.REMOVED), SetAlive(name, False, since_ms), view=view)
    view = after(
        SetPlacements({0: DesiredPlacement(("n8",))}, seen=view.version), view=view
    )  # n8 still has a partition to hand over
    view, outcome = apply(view, Announce("new", THERE))
    assert outcome is Outcome.DONE
    assert "n9" not in view.nodes
    assert {"n7", "n8", "new"} <= view.nodes.keys()
    assert len(view.nodes) == NODES_MAX


@pytest.mark.parametrize(
    "text",
    [
        "",
        "{}",
        '{"type":"found","at_ms":1,"partitions":0,"replication":1}',
        '{"type":"replication","replication":0}',
        '{"type":"state","name":"n1","state":"odd"}',
    ],
)
def test_an_invalid_change_is_refused(text: str) -> None:
    with pytest.raises(BadChange):
        decode_change(text)

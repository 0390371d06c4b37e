"""The steps that move a group to its desired placement: each one is safe, and the sequence ends."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from holdfast_cluster.core.coordination.metadata import DesiredPlacement
from holdfast_cluster.core.placement.group_steps import ChangeMembers, GroupState, HandOver, Step, Wait, next_step
from holdfast_log.health.report import DiskPhase
from holdfast_log.raft.progress import MemberProgress, ProgressState

LAST = 1000
HAS_ALL = MemberProgress(LAST, ProgressState.REPLICATE, alive=True)
AWAY = replace(HAS_ALL, alive=False)
FILLING = MemberProgress(0, ProgressState.SNAPSHOT, alive=True, filled=0.614, ready=False)


def group(voters: str, leader: str = "a", learners: str = "", **progress: MemberProgress) -> GroupState:
    known = {name: progress.get(name, HAS_ALL) for name in voters + learners}
    return GroupState(leader, frozenset(voters), frozenset(learners), False, LAST, known)


def desired(voters: str, leader: str = "") -> DesiredPlacement:
    return DesiredPlacement(tuple(voters), leader)


def members(step: Step) -> tuple[str, str]:
    assert isinstance(step, ChangeMembers), step
    return "".join(sorted(step.voters)), "".join(sorted(step.learners))


def test_a_voter_is_replaced_when_the_new_one_has_the_log() -> None:
    step = next_step(group("abc"), desired("abd"))
    assert (members(step), step.description) == (("abc", "d"), "adding d")
    assert next_step(group("abc", learners="d", d=FILLING), desired("abd")) == Wait("copying the log to d, 61 %")
    step = next_step(group("abc", learners="d"), desired("abd"))
    assert (members(step), step.description) == (("abd", ""), "d replaces c")
    assert next_step(group("abd"), desired("abd", "b")) == HandOver("moving leadership to b", "b")
    assert next_step(group("abd", "b"), desired("abd", "b")) == Wait("")


def test_leadership_does_not_return_to_a_full_disk() -> None:
    assert isinstance(next_step(replace(group("abc"), full=frozenset("b")), desired("abc", "b")), Wait)


@pytest.mark.parametrize("phase", sorted(set(DiskPhase) - {DiskPhase.HEALTHY}))
def test_leadership_moves_only_to_a_healthy_disk(phase: DiskPhase) -> None:
    assert isinstance(next_step(replace(group("abc"), disks={"b": phase}), desired("abc", "b")), Wait)
    leaving = replace(group("abc", learners="d"), disks={"b": phase})
    assert next_step(leaving, desired("bcd", "b")) == HandOver("moving leadership to c, to remove a", "c")


def test_no_change_makes_a_group_depend_on_a_hung_disk() -> None:
    step = next_step(replace(group("abc"), disks={"b": DiskPhase.HUNG}), desired("ab"))
    assert step == Wait("no voter can be replaced while the disk of b hangs")


def test_a_leader_that_is_being_removed_hands_over_first() -> None:
    assert next_step(group("abc", learners="d"), desired("bcd", "c")) == HandOver(
        "moving leadership to c, to remove a", "c"
    )
    assert members(next_step(group("abc", "c", learners="d"), desired("bcd", "c"))) == ("bcd", "")
    assert members(next_step(group("a", learners="b"), desired("b"))) == ("b", ""), "no other voter can lead yet"


def test_an_unreachable_learner_does_not_block_other_replacements() -> None:
    state = group("abc", learners="de", d=replace(AWAY, ready=False))
    assert members(next_step(state, desired("ade"))) == ("abe", "d")
    assert (
        next_step(group("abe", learners="d", d=replace(AWAY, ready=False)), desired("ade")).description
        == "d can't be reached"
    )


def test_no_voter_is_removed_if_a_live_majority_would_not_remain() -> None:
    step = next_step(group("abc", b=AWAY), desired("ab"))
    assert step == Wait("no voter can be replaced while b is unreachable")


def test_a_learner_that_is_no_longer_desired_is_removed() -> None:
    step = next_step(group("abc", learners="d"), desired("abc"))
    assert (members(step), step.description) == (("abc", ""), "removing learner d")


@pytest.mark.parametrize(
    ("state", "description"),
    [
        (replace(group("abc"), changing=True), "its members or its leader are changing"),
        (replace(group("abc"), steady=False), "leadership will move to b soon"),
        (group("abc", b=AWAY), "b will lead once it is reachable and has caught up"),
        (group("abc", b=replace(HAS_ALL, match=LAST - 300)), "b will lead once it is reachable and has caught up"),
    ],
)
def test_a_wait_describes_its_reason(state: GroupState, description: str) -> None:
    assert next_step(state, desired("abc", "b")) == Wait(description)


NAMES = "abcdefg"
some = st.frozensets(st.sampled_from(NAMES), min_size=1, max_size=5)


@given(
    voters=some,
    desired_voters=some,
    learners=some,
    away=st.frozensets(st.sampled_from(NAMES), max_size=3),
    data=st.data(),
)
def test_every_sequence_of_steps_is_safe_and_reaches_the_desired_placement(
    voters: frozenset[str],
    desired_voters: frozenset[str],
    learners: frozenset[str],
    away: frozenset[str],
    data: st.DataObject,
) -> None:
    """Unreachable nodes can't lead or catch up, and may delay progress, but never make a step unsafe."""
    leader = data.draw(st.sampled_from(sorted(voters)))
    away -= {leader}
    if len(voters - away) <= len(voters) // 2:
        return  # Such a group has no leader.
    wanted = DesiredPlacement(tuple(sorted(desired_voters)), data.draw(st.sampled_from(["", *sorted(desired_voters)])))
    learners -= voters
    for _ in range(12):
        progress = {
            name: replace(HAS_ALL, alive=name not in away, ready=name not in away) for name in voters | learners
        }
        step = next_step(GroupState(leader, voters, learners, False, LAST, progress), wanted)
        if isinstance(step, HandOver):
            assert step.to in voters - away
            leader = step.to
        elif isinstance(step, ChangeMembers):
            assert step.voters <= voters | learners, "a voter was a learner first"
            assert len(step.voters - away) > len(step.voters) // 2
            assert len(step.voters) >= min(len(voters), len(desired_voters))
            voters, learners = step.voters, step.learners
            if leader not in voters:
                leader = min(voters - away)
        else:
            break
    assert isinstance(step, Wait), "the steps converge"
    if not desired_voters & away and not voters & away:
        assert (voters, learners, step.description) == (desired_voters, frozenset(), "")
        assert leader == (wanted.leader or leader)


@pytest.mark.parametrize(("returning", "successor"), [("b", "c"), ("bc", "b")])
def test_a_leader_that_must_leave_avoids_returning_nodes_but_waits_for_none(returning: str, successor: str) -> None:
    progress = dict.fromkeys("abc", MemberProgress(1, ProgressState.REPLICATE, alive=True))
    state = GroupState("a", frozenset("abc"), frozenset(), False, 1, progress, returning=frozenset(returning))
    step = next_step(state, DesiredPlacement(("b", "c"), "b"))
    assert isinstance(step, HandOver)
    assert step.to == successor

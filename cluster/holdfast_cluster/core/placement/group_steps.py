"""Computes the next safe step that a partition's leader can take from its actual members to the desired ones.

::

    {a b c}        {a b c}            {a b c} ⟶ {a b d}         {a b d}
    desired:  ──▶  learner d     ──▶  when d has the log,  ──▶  with the
    {a b d}        catches up         in one joint change       desired leader

Each step is computed from the committed state, so it does not matter which node led before or where it stopped. A voter
is removed only after another has replaced it, unless fewer are desired, and no change produces a group without a live
majority or gives a machine a second voter. Leadership moves only to a node whose disk is healthy.
"""

from __future__ import annotations

from collections.abc import Mapping

import msgspec

from holdfast_cluster.core.coordination.metadata import DesiredPlacement
from holdfast_log.health.report import DiskPhase
from holdfast_log.raft.progress import MemberProgress

HAND_OVER_LAG_MAX = 256
"""Largest lag, in entries, of a transfer's target. The group accepts no proposals until the target has caught up."""


class GroupState(msgspec.Struct, frozen=True):
    """The state of a Raft group as its leader sees it."""

    leader: str
    voters: frozenset[str]
    learners: frozenset[str]
    changing: bool
    """Whether a membership change is uncommitted or a leadership transfer is in progress."""
    last_index: int
    progress: Mapping[str, MemberProgress]
    """The replication progress of every member."""
    steady: bool = True
    """Whether the leader has led for a while without attempting a transfer. Transfers block proposals, and leadership
    must not return at once to a node that is stopping.
    """
    machines: Mapping[str, str] = {}
    """The machine of each member. A member that is not listed has a machine of its own."""
    disks: Mapping[str, DiskPhase] = {}
    """The phase of each member's disk. One that is not listed is healthy."""
    full: frozenset[str] = frozenset()
    """The members whose disks are so full that they would hand a leadership on at once."""
    returning: frozenset[str] = frozenset()
    """The members whose contact with the leader was broken a short while ago. Rebalancing waits for them."""


class Step(msgspec.Struct, frozen=True):
    """The base class of the actions that `next_step` returns."""

    description: str
    """A description of the step for operators; empty if the group matches its desired placement."""


class Wait(Step, frozen=True):
    """No action is needed or possible now."""


class ChangeMembers(Step, frozen=True):
    """Change the group's membership to these voters and learners."""

    voters: frozenset[str]
    learners: frozenset[str]


class HandOver(Step, frozen=True):
    """Transfer the leadership to the node ``to``."""

    to: str


def next_step(group: GroupState, desired: DesiredPlacement) -> Step:
    """Return the next step towards ``desired``: first add learners, then replace voters, then move the leadership."""
    if group.changing:
        return Wait("its members or its leader are changing")
    desired_voters = frozenset(desired.voters)
    missing = desired_voters - group.voters
    if missing != group.learners:
        return _admit(group, missing)
    target = _reachable(group, desired_voters, missing)
    if target != group.voters:
        return _replace(group, target, missing - target, desired)
    if any(not group.progress[name].ready for name in missing):
        return Wait(_describe_catch_up(group, missing))
    if group.voters != desired_voters:
        if unreachable := [name for name, progress in group.progress.items() if not progress.alive]:
            return Wait(f"no voter can be replaced while {_names(unreachable)} is unreachable")
        hung = [name for name in group.progress if not _acknowledges(group, name)]
        return Wait(f"no voter can be replaced while the disk of {_names(hung)} hangs")
    return _lead(group, desired)


def _admit(group: GroupState, missing: frozenset[str]) -> Step:
    """Add the missing voters as learners, and remove learners that are no longer desired."""
    new, old = missing - group.learners, group.learners - missing
    description = f"adding {_names(new)}" if new else f"removing learner {_names(old)}"
    return ChangeMembers(description, group.voters, missing)


def _reachable(group: GroupState, desired_voters: frozenset[str], missing: frozenset[str]) -> frozenset[str]:
    """Return the best voter set possible now: the desired nodes that have the log, topped up with current voters."""
    able = (desired_voters & group.voters) | {name for name in missing if group.progress[name].ready}
    occupied = {group.machines.get(name, name) for name in able - group.voters}
    spare = sorted(
        (name for name in group.voters - desired_voters if group.machines.get(name, name) not in occupied),
        key=lambda name: (not _acknowledges(group, name), name != group.leader, name),
    )
    target = able | frozenset(spare[: max(0, len(desired_voters) - len(able))])
    alive = [name for name in target if _acknowledges(group, name)]
    return target if len(alive) > len(target) // 2 else group.voters


def _replace(group: GroupState, target: frozenset[str], learners: frozenset[str], desired: DesiredPlacement) -> Step:
    """Return the step that makes ``target`` the voters. A leader that is not among them hands over first, if it can."""
    if group.leader not in target:
        successors = sorted(name for name in target & group.voters if _can_lead(group, name))
        if successors:
            successors = [name for name in successors if name not in group.returning] or successors
            to = desired.leader if desired.leader in successors else successors[0]
            if not group.steady:
                return Wait(f"leadership will move to {to} soon")
            return HandOver(f"moving leadership to {to}, to remove {group.leader}", to)
    new, old = target - group.voters, group.voters - target
    if new and old:
        description = f"{_names(new)} replaces {_names(old)}"
    else:
        description = f"{_names(new)} becomes a voter" if new else f"removing {_names(old)}"
    return ChangeMembers(description, target, learners)


def _lead(group: GroupState, desired: DesiredPlacement) -> Step:
    """Return the step that moves the leadership to the desired leader, once the voters are right."""
    if desired.leader in ("", group.leader) or desired.leader not in group.voters:
        return Wait("")
    if desired.leader in group.full:
        return Wait(f"{desired.leader} will lead once its disk has space")
    if group.disks.get(desired.leader) in (DiskPhase.SLOW, DiskPhase.HUNG, DiskPhase.RECOVERING):
        return Wait(f"{desired.leader} will lead once its disk has recovered")
    if not _can_lead(group, desired.leader):
        return Wait(f"{desired.leader} will lead once it is reachable and has caught up")
    if not group.steady or desired.leader in group.returning:
        return Wait(f"leadership will move to {desired.leader} soon")
    return HandOver(f"moving leadership to {desired.leader}", desired.leader)


def _can_lead(group: GroupState, name: str) -> bool:
    progress = group.progress[name]
    is_healthy = group.disks.get(name, DiskPhase.HEALTHY) is DiskPhase.HEALTHY
    return is_healthy and progress.alive and group.last_index - progress.match <= HAND_OVER_LAG_MAX


def _acknowledges(group: GroupState, name: str) -> bool:
    """Return whether a member counts towards a live majority. One whose disk hangs still answers heartbeats."""
    return group.progress[name].alive and group.disks.get(name) is not DiskPhase.HUNG


def _describe_catch_up(group: GroupState, missing: frozenset[str]) -> str:
    parts = []
    for name in sorted(missing):
        progress = group.progress[name]
        parts.append(
            f"copying the log to {name}, {progress.filled:.0%}" if progress.alive else f"{name} can't be reached"
        )
    return ", ".join(parts).replace("%", " %")


def _names(names: frozenset[str] | list[str]) -> str:
    return " and ".join(sorted(names))

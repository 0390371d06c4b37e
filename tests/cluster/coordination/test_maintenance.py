"""The choice of coordination voters as nodes join and leave."""

from __future__ import annotations

import pytest

from holdfast_cluster.core.coordination.maintenance import REPLACE_MS, better_voters
from holdfast_cluster.core.coordination.metadata import Addresses, ClusterView, NodeRow, NodeState

NOW_MS = 10 * REPLACE_MS


def view(voters: str, **nodes: str) -> ClusterView:
    """Build a view in which each node is active, ``draining``, ``removed``, ``silent`` or ``lost``."""
    rows = {}
    for name, what in nodes.items():
        state = NodeState(what) if what in ("draining", "removed") else NodeState.ACTIVE
        since_ms = NOW_MS - REPLACE_MS if what == "lost" else NOW_MS - 1
        rows[name] = NodeRow(
            name, Addresses(name), state=state, alive=what not in ("silent", "lost"), since_ms=since_ms
        )
    return ClusterView(1, 4, 3, rows, voters=tuple(voters))


@pytest.mark.parametrize(
    ("now", "better"),
    [
        (view("abc", a="", b="", c=""), "abc"),
        (view("abc", a=""), "abc"),  # the other founders are still starting
        (view("a", a="", b=""), "a"),  # two voters would be worse than one: either could stop them
        (view("a", a="", b="", c=""), "abc"),
        (view("abc", a="", b="", c="", d=""), "abc"),
        (view("abc", a="", b="", c="", d="", e=""), "abcde"),
        (view("abcde", a="", b="", c="", d="", e="", f="", g=""), "abcde"),
        (view("abc", a="silent", b="", c="", d=""), "abc"),  # it may come back
        (view("abc", a="lost", b="", c="", d=""), "bcd"),
        (view("abc", a="lost", b="", c=""), "abc"),  # with b as the only voter, losing it would lose the metadata
        (view("abcde", a="lost", b="lost", c="", d="", e=""), "cde"),
        (view("cde", a="lost", b="lost", c="lost", d="", e=""), "cde"),
        (view("abc", a="removed", b="", c=""), "b"),
        (view("abc", a="draining", b="", c=""), "abc"),  # until there is a replacement
        (view("abc", a="draining", b="", c="", d=""), "bcd"),
        (view("abc", a="silent", b="silent", c=""), "abc"),  # no majority could take over
    ],
)
def test_voters_are_replaced_when_others_are_better(now: ClusterView, better: str) -> None:
    assert better_voters(now, NOW_MS) == tuple(better)

"""Actions of frozen invocations are held back, and are neither lost nor reordered."""

from __future__ import annotations

import asyncio
from typing import NamedTuple

from holdfast_partition_processor.leader.maintenance import frozen as module
from holdfast_partition_processor.leader.maintenance.frozen import FrozenInvocations


class Action(NamedTuple):
    id: bytes
    name: str


async def test_held_actions_run_in_order_when_the_freeze_expires(monkeypatch):
    monkeypatch.setattr(module, "FREEZE_SECONDS", 0.01)
    frozen, done = FrozenInvocations(), asyncio.Queue()
    frozen.freeze([b"a"])
    frozen.freeze([b"b"])
    for invocation_id, action in (b"a", "start"), (b"b", "other"), (b"a", "result"), (b"c", "not frozen"):
        frozen.gate(done.put_nowait)(Action(invocation_id, action))
    async with asyncio.timeout(30):
        assert [(await done.get()).name for _ in range(4)] == ["not frozen", "start", "result", "other"]


async def test_the_actions_of_a_killed_invocation_do_not_reach_a_later_one_with_its_id():
    frozen, done = FrozenInvocations(), []
    frozen.freeze([b"a"])
    run = frozen.gate(done.append)
    run(Action(b"a", "start of the killed one"))
    frozen.discard(b"a")
    run(Action(b"a", "start of the next one"))
    frozen.unfreeze([b"a"])
    frozen.close()
    assert done == [Action(b"a", "start of the next one")]

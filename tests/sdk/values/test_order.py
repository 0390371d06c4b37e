"""Dicts keep their order, and replay does not depend on it."""

from collections import OrderedDict
from dataclasses import dataclass
from typing import Any

import pytest

from holdfast import Context, Service, Workflow, WorkflowContext
from holdfast._values.order import sorting_dicts
from holdfast.serde import serde_for
from holdfast.testing import Engine


@dataclass
class Tagged:
    tags: frozenset[int]
    counts: dict[int, int]


def test_sets_are_sorted_beside_dicts_that_are_not():
    value = {"z": Tagged(frozenset({64, 8, 100}), {10: 1, 9: 2}), "a": Tagged(frozenset(), {})}
    written = b'{"z":{"tags":[8,64,100],"counts":{"10":1,"9":2}},"a":{"tags":[],"counts":{}}}'
    assert serde_for(dict[str, Tagged]).serialize(value) == written
    assert serde_for(Any).serialize({"z": set("dcba"), "a": 1}) == b'{"z":["a","b","c","d"],"a":1}'


@pytest.mark.parametrize("declared", [Any, list[dict[str, int]], list[OrderedDict[str, int]]])
def test_an_ordered_dict_has_the_order_that_it_shows(declared):
    recent = OrderedDict(a=1, b=2)
    recent.move_to_end("a")
    assert serde_for(declared).serialize([recent]) == b'[{"b":2,"a":1}]'


def test_sorting_gives_the_bytes_of_the_previous_release():
    with sorting_dicts():
        assert serde_for(dict).serialize({"z": {2: 1, 10: 2}, "a": {"b", "a"}}) == b'{"a":["a","b"],"z":{"10":2,"2":1}}'


async def test_a_replay_may_build_an_equal_dict_in_another_order():
    """One that is built from a set does so in another process."""
    runs, sink, flow = [], Service("sink"), Workflow("flow")

    @sink.handler
    async def take(ctx: Context, bids: dict[str, int]) -> None: ...

    @flow.main
    async def main(ctx: WorkflowContext, bids: dict[str, int]) -> dict[str, int]:
        if ctx.key == "other":
            return bids
        runs.append(None)
        bids = dict(sorted(bids.items(), reverse=len(runs) % 2 == 0))
        ctx.set("bids", bids)
        ctx.state_list("all", dict[str, int]).append(bids)
        await ctx.call(take, bids)
        await ctx.promise("bids", dict[str, int]).resolve(bids)
        await ctx.step(identity=bids)(lambda: None)
        await ctx.send_signal(main["other"].or_start(main, bids), "bids", bids)
        await ctx.sleep(1)
        return bids

    async with Engine([sink, flow]) as engine:
        assert await engine.call(main["k"], {"a": 1, "b": 2}) == {"a": 1, "b": 2}
    assert len(runs) > 2

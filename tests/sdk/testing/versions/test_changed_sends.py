"""Sends cross each change of `tests.changed_signatures` and `tests.changed_fields` on the test engine.

One engine takes the sends of all rows, since starting it costs more than they do.
"""

import random
import re
from collections.abc import Callable
from typing import NamedTuple

import pytest

from holdfast import Context, IngressError, Service
from holdfast.testing import Engine
from tests.changed_apps import KINDS, OTHER, callees_of, one_callee_of_each_change, source_of
from tests.changed_fields import EXCEPTIONS, FIELD_CHANGES, REMOVALS
from tests.changed_signatures import CHANGES, FAILS, WAITS, evaluate

WAYS = ("before the release", "after the release", "from a handler", "by ingest")
REFUSED = "refused"


class App(NamedTuple):
    services: list
    prepare: Callable


def app_of(release, callees):
    source = source_of(release, callees)
    return App(*evaluate("[*services.values()], prepare", source, note=lambda label, text: text))


async def cross(sends, sender):
    """Make each send, a callee with a way. Return its outcome on the other release, and then on the sender's."""
    callees, web = list(dict.fromkeys(callee for callee, _ in sends)), Service("web")
    own, other = app_of(sender, callees), app_of(OTHER[sender], callees)

    @web.handler
    async def relay(ctx: Context, kind: str, name: str, key: str) -> str:
        target, args, kwargs = own.prepare(kind, name, key)
        return await ctx.send(target, *args, **kwargs).invocation_id

    async def send(callee, way):
        names = callee.kind, callee.change.name, f"{callee} {way}"
        if way == "from a handler":
            return await engine.call(relay, *names)
        target, args, kwargs = own.prepare(*names)
        if way != "by ingest":
            return (await engine.options(delay=60).send(target, *args, **kwargs)).id
        async with engine.ingest(repr(callee)) as producer:
            await producer.options(offset=0).send(target, *args, **kwargs)
        found = engine.invocations(service=callee.service, handler=callee.change.name)
        [sent] = [each.id async for each in found if each.id not in ids.values()]
        return sent

    async def outcomes():
        await engine.advance(61)
        return {cell: await outcome_of(engine, ids[cell]) if cell in ids else REFUSED for cell in sends}

    async with Engine([*(own if sender == "old" else other).services, web], replay="never") as engine:
        if sender == "new":  # Then the release that follows is a rollback.
            await engine.deploy([*own.services, web], take_over=True)
        ids = {cell: await send(*cell) for cell in sends if cell[1] == "before the release"}
        await engine.deploy([*other.services, web], take_over=True)
        for cell in (cell for cell in sends if cell not in ids):
            try:
                ids[cell] = await send(*cell)
            except IngressError as error:
                if error.code != 400:
                    raise
        on_other = await outcomes()
        await engine.deploy([*own.services, web], take_over=True)
        return on_other, await outcomes()


async def outcome_of(engine, invocation_id):
    info = await engine.status(invocation_id)
    if info.completed_at is None:
        assert re.match("ForeignValue|DroppedField", info.last_failure or ""), info
        return WAITS
    return await engine.attach(invocation_id) if info.status == "succeeded" else FAILS


def one_of_each_change(seed):
    draws = random.Random(seed)
    return [(callee, draws.choice(WAYS)) for callee in one_callee_of_each_change(draws.random())]


async def check_table(sends, sender):
    on_other, in_the_end = await cross(sends, sender)
    wanted = {cell: cell[0].outcome(sender, OTHER[sender]) for cell in sends}
    assert on_other == wanted
    assert in_the_end == {cell: wanted[cell] or cell[0].outcome(sender, sender) for cell in sends}


@pytest.mark.parametrize("sender", OTHER)
async def test_a_job_runs_with_its_arguments_or_waits(sender):
    await check_table([(callee, way) for callee in callees_of(["task"], CHANGES) for way in WAYS], sender)


@pytest.mark.parametrize("sender", OTHER)
async def test_a_send_runs_with_all_its_fields_or_waits(sender, seed):
    await check_table(one_of_each_change(seed), sender)


@pytest.mark.long
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("sender", OTHER)
async def test_each_way_of_sending_follows_the_table(sender, kind):
    await check_table([(callee, way) for callee in callees_of([kind]) for way in WAYS], sender)


def test_only_the_exceptions_and_removals_of_the_table_fail_or_lose_a_value():
    for callee in callees_of(["task"], [each for each in FIELD_CHANGES if each not in (*EXCEPTIONS, *REMOVALS)]):
        for sender, worker in OTHER.items():
            if (outcome := callee.outcome(sender, worker)) is not WAITS:
                sent = re.findall(r"\b(?:\d+|True)\b", getattr(callee.change, f"{sender}_call"))
                assert sent
                assert all(re.search(rf"\b{value}\b", outcome) for value in sent), callee

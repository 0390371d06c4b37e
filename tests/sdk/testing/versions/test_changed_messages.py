"""A signal, an answer or an event from another release of its reader's class is read without loss, or the run waits."""

from dataclasses import make_dataclass
from types import SimpleNamespace

import pytest

from holdfast import Context, Event, IngressError, Service
from holdfast.testing import Engine
from holdfast_partition_processor.machine.context import ApplyContext
from tests.sdk.testing.signals.test_mistyped import Shop, handlers
from tests.sdk.testing.versions.test_ways_of_sending import CHANGES


async def send(engine, shop, relay, how, sender, value):
    """Send a value before the handler waits for it."""
    run = await engine.send_by_name("shop", "wait", {"how": how, "delay": 60})
    await engine.settle()
    target = shop.ids[-1] if how == "answer" else run.id
    if sender == "handler":
        await engine.call(relay, how, target)
    elif how == "event":
        await engine.publish(Event("decided", type(value))["k"], value)
    else:
        await (engine.signal(target, "decision", value) if how == "signal" else engine.resolve_awakeable(target, value))
    await engine.advance("2h")
    return run


@handlers
@pytest.mark.parametrize("change", CHANGES.values(), ids=CHANGES)
@pytest.mark.parametrize("sender", ["client", "handler"])
@pytest.mark.parametrize("how", ["signal", "answer", "event"])
@pytest.mark.sampled(5)
async def test_a_message_is_read_without_loss_or_waits_for_code_that_fits(how, sender, change, is_async):
    shop, web, value = Shop(change.reader, is_async), Service("web"), change.value

    @web.handler
    async def relay(ctx: Context, how: str, target: str) -> None:
        if how == "event":
            await ctx.publish(Event("decided", type(value))["k"], value)
        else:
            _ = ctx.send_signal(target, "decision", value) if how == "signal" else ctx.resolve_awakeable(target, value)

    async with Engine([shop.service, web]) as engine:
        run = await send(engine, shop, relay, how, sender, value)
        if change.waits:
            assert "ForeignValue" in (await engine.status(run.id)).last_failure
            await engine.deploy([Shop(type(value), is_async).service, web], take_over=True)
        assert await run.result() == repr(value if change.waits else change.reader(500))


async def test_a_value_of_another_class_is_set_aside():
    shop, value = Shop(CHANGES["added field"].reader), make_dataclass("Note", [("cents", str)])("many")
    async with Engine([shop.service]) as engine:
        run = await send(engine, shop, None, "signal", "client", value)
        assert (await engine.status(run.id)).last_failure is None


async def test_a_waiting_run_refuses_a_mistake_in_its_own_class_but_not_another_release_of_it():
    change = CHANGES["enum member"]
    shop = Shop(change.reader)
    async with Engine([shop.service]) as engine:
        run = await shop.start(engine, "signal")
        with pytest.raises(IngressError, match="does not fit"):
            await engine.signal(run.id, "decision", change.reader("bike"))
        await engine.signal(run.id, "decision", change.value)
        await engine.deploy([Shop(type(change.value)).service], take_over=True)
        assert await run.result() == repr(change.value)


async def test_a_kept_event_has_its_declaration_also_after_a_reset():
    change = CHANGES["renamed field"]
    shop, value = Shop(type(change.value)), change.value
    async with Engine([shop.service]) as engine:
        run = await shop.start(engine, "event")
        await shop.send(value)
        await engine.settle()
        await engine.kill(run.id)
        await engine.deploy([Shop(change.reader).service], take_over=True)
        await engine.reset(run.id, from_step=1, force=True)
        await engine.advance("2h")
        assert "`rebate`" in (await engine.status(run.id)).last_failure


async def test_a_list_of_records_from_another_release_waits():
    change = CHANGES["renamed field"]
    shop = Shop(list[change.reader])
    async with Engine([shop.service]) as engine:
        run = await send(engine, shop, None, "signal", "client", [change.value])
        assert "`rebate`" in (await engine.status(run.id)).last_failure


def test_no_declaration_is_stored_while_a_replica_of_the_previous_release_would_drop_it():
    stored = [ApplyContext.declaration_to_store(SimpleNamespace(format=each), "Order;1") for each in (7, 8)]
    assert stored == ["", "Order;1"]


async def test_a_run_that_has_used_a_message_does_not_go_on_in_a_release_that_would_lose_its_field():
    change = CHANGES["renamed field"]
    shop = Shop(type(change.value))
    async with Engine([shop.service]) as engine:
        run = await shop.start(engine, "signal")
        await shop.send(change.value)
        await engine.settle()
        await engine.deploy([Shop(change.reader).service], take_over=True)
        await engine.advance("2h")
        assert "`rebate`" in (await engine.status(run.id)).last_failure


async def test_a_message_that_was_set_aside_does_not_wait_once_the_reader_has_its_class():
    shop, note = Shop(), make_dataclass("Order", [("cents", str)])("many")
    kind = CHANGES["added field"].reader
    async with Engine([shop.service]) as engine:
        run = await send(engine, shop, None, "signal", "client", note)
        await engine.deploy([Shop(kind).service], take_over=True)
        await engine.signal(run.id, "decision", kind(5))
        await engine.advance("2h")
        assert (await engine.status(run.id)).status == "succeeded"
        assert await run.result() == repr(kind(5))

"""A signal or an answer from another release of its reader's class is read without loss, or the run waits."""

from dataclasses import make_dataclass

import pytest

from holdfast import Context, IngressError, Service
from holdfast.testing import Engine
from tests.sdk.testing.signals.test_mistyped import Shop, handlers
from tests.sdk.testing.versions.test_ways_of_sending import CHANGES


async def send(engine, shop, relay, how, sender, value):
    """Send a value before the handler waits for it."""
    run = await engine.send_by_name("shop", "wait", {"how": how, "delay": 60})
    await engine.settle()
    target = run.id if how == "signal" else shop.ids[-1]
    if sender == "handler":
        await engine.call(relay, how, target)
    else:
        await (engine.signal(target, "decision", value) if how == "signal" else engine.resolve_awakeable(target, value))
    await engine.advance("2h")
    return run


@handlers
@pytest.mark.parametrize("change", CHANGES.values(), ids=CHANGES)
@pytest.mark.parametrize(
    ("how", "sender"), [("signal", "client"), ("signal", "handler"), ("answer", "client"), ("answer", "handler")]
)
async def test_a_message_is_read_without_loss_or_waits_for_code_that_fits(how, sender, change, is_async):
    shop, web, value = Shop(change.reader, is_async), Service("web"), change.value

    @web.handler
    async def relay(ctx: Context, how: str, target: str) -> None:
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

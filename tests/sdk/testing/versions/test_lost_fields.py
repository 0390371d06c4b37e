"""State and journals wait for a field that a release may have renamed, and never for one at its default."""

from dataclasses import field, make_dataclass

import pytest

from holdfast import Context, ObjectContext, Service, VirtualObject
from holdfast.testing import Engine


def wallet_class(*names):
    return make_dataclass("Wallet", [(name, int, field(default=0)) for name in names])


def wallets(*names, is_async=True):
    """Return a release whose handler adds to the first field, and falls back to an empty wallet if reading fails."""
    service, kind = VirtualObject("wallets"), wallet_class(*names)

    def add(ctx, wallet, cents):
        for name in names:
            setattr(wallet, name, getattr(wallet, name) + cents)
        ctx.set("wallet", wallet)
        return wallet

    async def top_up(ctx: ObjectContext, cents: int) -> kind:
        try:
            wallet = await ctx.get("wallet", kind, kind())
        except Exception:  # noqa: BLE001 - no fallback may swallow the wait
            wallet = kind()
        return add(ctx, wallet, cents)

    def top_up_in_thread(ctx: ObjectContext, cents: int) -> kind:
        try:
            wallet = ctx.get("wallet", kind, kind()).result()
        except Exception:  # noqa: BLE001 - the same
            wallet = kind()
        return add(ctx, wallet, cents)

    service.handler(name="top_up")(top_up if is_async else top_up_in_thread)
    return service


@pytest.mark.parametrize("is_async", [True, False])
async def test_a_renamed_field_of_state_waits_whatever_the_handler_catches(is_async):
    async with Engine([wallets("credit")]) as engine:
        await engine.call_by_name("wallets", "top_up", 500, key="ada")
        await engine.deploy([wallets("balance", is_async=is_async)])
        sent = await engine.send_by_name("wallets", "top_up", 1, key="ada")
        await engine.advance(5)
        assert "`credit`" in (await engine.status(sent.id)).last_failure
        await engine.deploy([wallets("credit")], take_over=True)
        assert await sent.result() == {"credit": 501}


async def test_a_field_that_a_release_has_only_removed_from_state_is_dropped():
    async with Engine([wallets("credit", "visits")]) as engine:
        await engine.call_by_name("wallets", "top_up", 500, key="ada")
        await engine.deploy([wallets("credit")])
        assert await engine.call_by_name("wallets", "top_up", 1, key="ada") == {"credit": 501}


@pytest.mark.parametrize(("visits", "goes_on"), [(0, True), (1, False)])
async def test_a_recorded_call_replays_after_a_rollback_unless_it_has_set_a_new_field(visits, goes_on):
    def release(**fields):
        service, kind = Service("audits"), wallet_class(*fields)

        @service.handler
        async def check(ctx: Context, wallets: list[kind]) -> None: ...

        @service.handler
        async def audit(ctx: Context) -> None:
            await ctx.call(check, [kind(**fields)])
            await ctx.sleep(60)

        return service

    async with Engine([release(credit=5, visits=visits)]) as engine:
        sent = await engine.send_by_name("audits", "audit")
        await engine.settle()
        await engine.deploy([release(credit=5)], take_over=True)
        await engine.advance(61)
        assert ((await engine.status(sent.id)).status == "succeeded") is goes_on

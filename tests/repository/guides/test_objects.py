"""What the page on virtual objects says without a complete example."""

from holdfast import ObjectContext
from holdfast.testing import SyncEngine
from tests.repository.documents import load


def test_a_delayed_call_leaves_the_key_free() -> None:
    page = load("handlers/objects.md")

    @page.account.handler
    async def promise_bonus(ctx: ObjectContext) -> None:
        ctx.options(delay="30d").send(page.deposit[ctx.key], 100)

    with SyncEngine([page.account]) as client:
        client.call(promise_bonus["ada"])
        assert client.call(page.deposit["ada"], 500) == 500
        client.advance("31d")
        assert client.call(page.withdraw["ada"], 600) == 0


def test_a_try_lock_is_taken_once() -> None:
    page = load("handlers/objects.md")

    @page.account.handler
    async def try_lock(ctx: ObjectContext) -> bool:
        if await ctx.get("locked", bool, False):
            return False
        ctx.set("locked", True)  # Another handler unlocks with ctx.clear("locked").
        return True

    with SyncEngine([page.account]) as client:
        assert client.call(try_lock["ada"])
        assert not client.call(try_lock["ada"])


def test_a_value_expires() -> None:
    page = load("handlers/objects.md")

    @page.account.handler
    async def token(ctx: ObjectContext) -> str:
        value = await ctx.get("token", str)
        if value is None:
            value = str(ctx.uuid())
            ctx.set("token", value, ttl="1h")
        return value

    with SyncEngine([page.account]) as client:
        first = client.call(token["ada"])
        assert client.call(token["ada"]) == first
        client.advance("2h")
        assert client.call(token["ada"]) != first

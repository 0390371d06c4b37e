"""The table `limit_waits` lists the calls, steps and holds that wait for a permit."""

import asyncio

import pytest

from holdfast import Context, Endpoint, Limit, Service
from tests.cluster.admin.live_node import live_node
from tests.waiting import SECONDS_MAX

mail, orders = Service("mail"), Service("orders")


@mail.handler(limit=Limit(1, "mails"))
async def send(ctx: Context, label: str) -> None:
    await ctx.sleep("1h")


@orders.handler
async def charge(ctx: Context, label: str) -> None:
    await ctx.step(limit=Limit(name="bank", rate="1/h"))(str, label)


@orders.handler
async def pack(ctx: Context, label: str) -> None:
    async with ctx.hold(Limit(1, "bench")):
        await ctx.sleep("1h")


@pytest.mark.parametrize("namespace", ["default", "staging"])
async def test_each_kind_of_wait_has_a_row_and_a_holder_has_none(tmp_path, namespace):
    headers = {"holdfast-namespace": namespace}

    async def waits(who="ada", headers=headers):
        query = {"query": "SELECT name, target_service_name, id FROM limit_waits ORDER BY name"}
        answer = await live.ok("POST", "/query", query, who, headers=headers | {"accept": "application/json"})
        return [tuple(row.values()) for row in answer["rows"]]

    async def start(path):
        return (await live.ok("POST", f"{path}/send", "x", port=live.node.http.port, headers=headers))["invocationId"]

    async with live_node(tmp_path, has_app=False) as live, Endpoint([mail, orders]).running("127.0.0.1:0") as port:
        await live.node.deployment_admin.register(f"127.0.0.1:{port}", namespace=namespace.removeprefix("default"))
        sent = {
            path: {await start(path), await start(path)} for path in ("/orders/charge", "/orders/pack", "/mail/send")
        }

        expected = [("bank", "orders"), ("bench", "orders"), ("mails", "mail")]
        async with asyncio.timeout(SECONDS_MAX):
            while [each[:2] for each in await waits()] != expected:  # noqa: ASYNC110 - a query has no event
                await asyncio.sleep(0.01)
        assert all(row[2] in ids for row, ids in zip(await waits(), sent.values(), strict=True))
        if namespace == "default":
            assert [name for name, *_ in await waits("bob")] == ["mails"]
        else:
            assert await waits(headers={}) == []

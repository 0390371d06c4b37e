"""What becomes of the sends that were made during a canary, when they run after it has taken over."""

import asyncio
from contextlib import AsyncExitStack

import pytest

from holdfast import Client, ObjectContext, TerminalError, VirtualObject
from tests.cluster.real_node import start_node
from tests.cluster.workers.helpers import command, soon, worker
from tests.shared_nodes import shared

pytestmark = pytest.mark.discards_work


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    started = start_node(tmp_path_factory.mktemp("canary"), "--set", "workers.grace=1s", "--set", "node.partitions=1")
    yield shared(started, started.address)
    started.process.kill()
    assert "Traceback" not in started.process.log.read_text()


def mails(name, kind):
    service = VirtualObject(name)

    @service.handler
    async def hold(ctx: ObjectContext) -> None:
        await ctx.signal("go", str)

    @service.handler
    async def remind(ctx: ObjectContext, user: kind) -> str:
        return repr(user)

    @service.handler
    async def unchanged(ctx: ObjectContext, user: int) -> None:
        pass

    return service


@pytest.mark.parametrize("name", ["promoted", "alone"])
async def test_a_delayed_send_waits_for_code_that_fits_and_the_others_keep_their_400(node, name):
    async with Client(node.address) as client, AsyncExitStack() as old:

        async def send(handler, body, **options):
            return await client.options(**options).send_by_name(name, handler, body, key="k")

        await old.enter_async_context(worker(node, f"{name}-1", mails(name, int)))
        async with worker(node, f"{name}-2", mails(name, str), ramp=0):
            held = await send("hold", None)  # The others queue behind it until the canary has taken over.
            refused = [await send("remind", []), await send("unchanged", "x", delay=0.001)]
            delayed = await send("remind", 7, delay=0.001)
            if name == "promoted":
                await command(node, "workers", "promote", f"{name}-2")
            else:
                await old.aclose()
                await soon(lambda: f"of {name} go to worker://{name}-2" in node.process.log.read_text(), "it is in use")
            refused.append(await client.options(delay=0.001).send_by_name(name, "remind", [], key="other"))
            await client.signal(held.id, "go", "now")
            for each in refused:
                with pytest.raises(TerminalError) as error:
                    await each.result(timeout=30)
                assert error.value.code == 400
            await soon(lambda: "for another version" in node.done("invocations", "why", delayed.id), "it waits")
        async with worker(node, f"{name}-3", mails(name, int | str)), asyncio.timeout(60):
            assert await delayed.result() == "7"


async def test_an_invalid_call_that_is_queued_across_a_further_release_gets_400_and_frees_its_key(node):
    name = "twice"
    async with Client(node.address) as client:

        async def send(handler, body):
            return await client.send_by_name(name, handler, body, key="k")

        async with worker(node, f"{name}-1", mails(name, int)), worker(node, f"{name}-2", mails(name, str), ramp=0):
            held = await send("hold", None)
            invalid, bystander = await send("remind", []), await send("remind", "ada")
            await command(node, "workers", "promote", f"{name}-2")
            async with worker(node, f"{name}-3", mails(name, str)):
                await client.signal(held.id, "go", "now")
                assert await bystander.result(timeout=30) == "'ada'"
                with pytest.raises(TerminalError) as error:
                    await invalid.result(timeout=30)
                assert error.value.code == 400

"""Each run keeps its own MCP session, in all adapters. The engine replays the handlers after each await."""

import asyncio
import importlib
import sys
from contextlib import asynccontextmanager, nullcontext
from dataclasses import dataclass
from pathlib import Path

import agents
import pydantic_ai
import pytest
from agents.mcp import MCPServerManager, MCPServerStdio
from langchain.agents import create_agent
from pydantic_ai.toolsets import DynamicToolset

from holdfast import Context, RetryableError, Service, TerminalError
from holdfast.adapters import current_context
from holdfast.agents._mcp import connection, sessions
from holdfast.agents._mcp.patches import when_imported
from holdfast.agents.langgraph import durable as durable_graph
from holdfast.agents.openai_agents import durable as durable_openai
from holdfast.agents.pydantic_ai import durable as durable_pydantic
from holdfast.testing import Engine
from tests.agents.differential.chats import calling
from tests.agents.journals import journal
from tests.agents.providers.clients import model_of
from tests.agents.providers.server import providing
from tests.agents.shops import ADD, ORDER, SECONDS_MAX, HttpShop, StdioShop
from tests.waiting import until

pytestmark = pytest.mark.slow
long = pytest.mark.long
FRAMEWORKS = ["langgraph", "pydantic_ai", "openai_agents"]
each_framework = pytest.mark.parametrize("framework", FRAMEWORKS)
WAIT = [("wait", {})]


@dataclass
class World:
    """Its agents add the prompt to the basket, call the tool ``wait``, and order."""

    shop: object
    log: object
    provider: object = None
    engine: Engine = None
    rounds: tuple = (ADD, WAIT, ORDER)

    def __post_init__(self):
        self.waiting = {}

    def script(self, request):
        return calling(*([ADD] if request.prompt == "a bag" else self.rounds))(request)

    def model(self, framework):
        return model_of(framework, self.provider)

    def client(self, framework):
        return getattr(self.shop, {"langgraph": "adapter", "pydantic_ai": "toolset"}.get(framework, "server"))()

    def buyer(self, framework, client=None, tool=None):
        """Return a function that runs the agent. Without ``tool``, it is suspended until `resume`."""
        client, model = client or self.client(framework), self.model(framework)
        options = {"stream": False} | ({} if tool else {"tools": {"wait": {"durable": False}}})

        async def wait() -> str:
            """Wait."""
            return await (tool or self.pause)()

        async def buy(item):
            if framework == "pydantic_ai":
                await durable_pydantic(pydantic_ai.Agent(model, tools=[wait], toolsets=[client]), **options).run(item)
            elif framework == "openai_agents":
                agent = agents.Agent("buyer", model=model, tools=[agents.function_tool(wait)], mcp_servers=[client])
                await durable_openai(agent, **options).run(item)
            else:
                async with client:
                    graph = create_agent(model, [wait, *await client.list_tools()])
                    await durable_graph(graph, **options).ainvoke({"messages": [("user", item)]})

        return buy

    async def pause(self):
        ctx = current_context()
        self.waiting[ctx.id] = (answer := ctx.awakeable(str)).id
        return await answer

    @asynccontextmanager
    async def serving(self, buy, **options):
        service = Service("shop")

        @service.handler
        async def run(ctx: Context, item: str) -> None:
            await buy(item)

        self._handler = run
        async with Engine([service], timeout=SECONDS_MAX, **options) as self.engine:
            yield

    async def start(self, item="tea"):
        handle = await self.engine.send(self._handler, item)
        await self.engine.settle()
        return handle

    async def resume(self, handle):
        await self.engine.resolve_awakeable(self.waiting[handle.id], "done")
        await self.engine.settle()

    async def finish(self, handle):
        await self.resume(handle)
        await handle.result()

    async def complete(self, buy, **options):
        async with self.serving(buy, **options):
            await self.engine.call(self._handler, "tea")
            await self.closed()

    async def closed(self, left=0):
        await until(lambda: len(self.shop.sessions()) == left)

    @property
    def orders(self):
        return [line.removeprefix("order: ") for line in self.shop.ledger.read_text().splitlines() if "order" in line]

    @property
    def warnings(self):
        """The invocation and the cause of each logged loss."""
        return [(each.holdfast[0].id, each.args[1]) for each in self.log.records if "was lost" in str(each.msg)]

    def assert_reported(self, handle, cause):
        steps = [entry for entry in journal(self.engine, handle.id) if "mcp_session_lost" in entry.details]
        assert [entry.details["mcp_session_lost"] for entry in steps] == [cause]
        assert (steps[0].details["tool"], self.warnings) == ("order", [(handle.id, cause)])


@pytest.fixture
def world(request, tmp_path, caplog, monkeypatch):
    monkeypatch.setattr(sessions, "SWEEP_SECONDS", 0.02)
    with getattr(request, "param", StdioShop)(tmp_path) as shop:
        made = World(shop, caplog)
        with providing("chat", made.script) as made.provider:
            yield made


over_http = pytest.mark.parametrize("world", [HttpShop], indirect=True)
each_transport = pytest.mark.parametrize("world", [StdioShop, pytest.param(HttpShop, marks=long)], indirect=True)


@each_framework
@each_transport
async def test_concurrent_runs_keep_their_own_sessions_across_a_suspension(world, framework):
    async with world.serving(world.buyer(framework)):
        tea, rum = await asyncio.gather(world.start("tea"), world.start("rum"))
        await world.finish(rum)
        await world.closed(left=1)
        await world.finish(tea)
        await world.closed()
    assert (world.orders, world.shop.opened, world.warnings) == (["rum", "tea"], 2, [])


@each_framework
@pytest.mark.sampled(3)
async def test_the_runs_of_one_handler_have_their_own_sessions_which_end_with_them(world, framework):
    async def buy_all(item):
        await asyncio.gather(buy("gin"), buy("rum"))
        await buy(item)
        await world.pause()

    world.rounds, buy = (ADD, ORDER), world.buyer(framework)
    async with world.serving(buy_all, replay="never"):
        await world.start()
        await world.closed()
    assert (sorted(world.orders), world.warnings) == (["gin", "rum", "tea"], [])


@each_framework
@pytest.mark.sampled(3)
async def test_a_session_survives_the_retries_of_a_step_and_of_the_handler(world, framework):
    failures = ["handler", "step"]

    async def flaky():
        if "step" in failures:
            raise RetryableError(failures.pop())
        return "done"

    async def buy_twice(item):
        async with world.client(framework) as client:  # Each attempt has another object.
            await world.buyer(framework, client, flaky)(item)
            if failures:
                raise RetryableError(failures.pop())
            await world.buyer(framework, client, flaky)("rum")

    await world.complete(buy_twice, replay="never")
    assert (world.orders, world.shop.opened, world.warnings) == (["tea", "tea, rum"], 1, [])


@each_framework
@pytest.mark.parametrize("end", ["failure", "cancellation"])
@pytest.mark.sampled(4)
async def test_a_run_that_fails_closes_its_session_while_the_handler_goes_on(world, framework, end):
    async def refuse():
        raise TerminalError("refused")

    async def buy(item):
        try:
            await world.buyer(framework, tool=refuse if end == "failure" else None)(item)
        except TerminalError:
            await world.pause()
        else:
            pytest.fail("the run has succeeded")

    async with world.serving(buy):
        handle = await world.start()
        if end == "cancellation":
            await world.engine.cancel(handle.id)
        await world.closed()
        await world.engine.settle()
        await world.finish(handle)
    assert (world.orders, world.shop.opened) == ([], 1)


async def test_the_end_of_the_invocation_closes_what_the_handler_has_left_open(world):
    async def buy(item):
        await (server := world.shop.server()).connect()
        await server.call_tool("add", {"item": item})
        await server.call_tool("order", {})

    await world.complete(buy)
    assert world.orders == ["tea"]


@each_framework
@pytest.mark.sampled(3)
async def test_an_engine_that_stops_leaves_no_process(world, framework):
    async with world.serving(world.buyer(framework)):
        await world.start()
        assert world.shop.sessions()
    assert not world.shop.sessions()


@each_framework
@over_http
@pytest.mark.sampled(3)
async def test_a_server_that_the_application_has_connected_stays_shared(world, framework):
    async with world.client(framework) as client:
        async with world.serving(world.buyer(framework, client), replay="never"):
            for item in ("tea", "rum"):
                await world.finish(await world.start(item))
        assert (world.orders, len(world.shop.sessions()), world.warnings) == (["tea", "tea, rum"], 1, [])


@each_framework
@pytest.mark.parametrize(("world", "status"), [(HttpShop, 404), (HttpShop, 400), (StdioShop, 0)], indirect=["world"])
@pytest.mark.sampled(4)
async def test_a_session_that_the_server_has_lost_is_reopened_and_reported(world, framework, status):
    world.shop.unknown_status = status
    async with world.serving(world.buyer(framework), replay="never"):
        handle = await world.start()
        world.shop.forget()
        await world.finish(handle)
        world.assert_reported(handle, sessions.DIED)
    assert world.orders == ["nothing"]


@over_http
@pytest.mark.parametrize("refusals", [1, pytest.param(4, marks=long)])
async def test_an_outage_of_a_proxy_loses_no_session(world, refusals):
    async with world.serving(world.buyer("pydantic_ai"), replay="never"):
        handle = await world.start()
        world.shop.refusals = refusals
        await world.finish(handle)
    assert (world.orders, world.warnings) == (["tea"], [])


async def test_an_idle_session_is_closed_and_its_loss_is_reported(world, monkeypatch):
    async with world.serving(world.buyer("openai_agents"), replay="never"):
        handle = await world.start()
        with monkeypatch.context() as patch:
            patch.setattr(sessions, "IDLE_SECONDS_MAX", 0)
            await world.closed()
        await world.finish(handle)
        world.assert_reported(handle, sessions.IDLED)


async def test_only_the_sessions_that_have_idled_longest_make_room(world, monkeypatch):
    async with world.serving(world.buyer("openai_agents"), replay="never"):
        handles = [await world.start(item) for item in ("tea", "rum")]
        with monkeypatch.context() as patch:
            patch.setattr(sessions, "IDLE_SESSIONS_MAX", 1)
            await world.closed(left=1)
        for handle in handles:
            await world.finish(handle)
        world.assert_reported(handles[0], sessions.EVICTED)
    assert world.orders == ["nothing", "rum"]


async def test_a_session_is_not_idle_while_another_tool_runs(world, monkeypatch):
    async def slow():
        with monkeypatch.context() as patch:
            patch.setattr(sessions, "IDLE_SECONDS_MAX", 0)
            await asyncio.sleep(2 * sessions.SWEEP_SECONDS)  # The loop runs the sweep's timer first.
        return "done"

    await world.complete(world.buyer("openai_agents", tool=slow))
    assert world.orders == ["tea"]


@each_framework
@pytest.mark.parametrize("has_called", [True, pytest.param(False, marks=long)])
async def test_another_process_reports_a_loss_if_a_tool_was_called(world, framework, has_called):
    world.rounds = (ADD, WAIT, ORDER) if has_called else (WAIT, ADD, ORDER)
    async with world.serving(world.buyer(framework), replay="never"):
        handle = await world.start()
        await world.engine._driver.app.steps.resources.close()
        await world.engine.crash()
        await world.finish(handle)
        if has_called:
            world.assert_reported(handle, sessions.MOVED)
        else:
            assert (world.orders, world.warnings) == (["tea"], [])


async def test_a_run_that_returns_from_another_process_does_not_get_its_outdated_session(world, monkeypatch):
    world.rounds = (ADD, WAIT, ADD, WAIT, ORDER)
    async with world.serving(world.buyer("openai_agents"), replay="never"):
        handle = await world.start()
        with monkeypatch.context() as patch:
            patch.setattr(resources := world.engine._driver.app.steps.resources, "_open", {})
            await world.resume(handle)
            await resources.close()
        await world.finish(handle)
    assert (world.orders, world.warnings) == (["nothing"], [(handle.id, sessions.MOVED)] * 2)


@over_http
@pytest.mark.parametrize("token", [pytest.param("first", marks=long), "second"])
async def test_a_dynamic_toolset_keeps_its_session_until_its_credentials_change(world, token):
    from pydantic_ai.mcp import MCPToolset

    tokens = ["first"]
    toolset = DynamicToolset(
        lambda ctx: MCPToolset(world.shop.transport(auth=tokens[-1]), init_timeout=None), id="shop"
    )
    async with world.serving(world.buyer("pydantic_ai", toolset), replay="never"):
        handle = await world.start()
        tokens.append(token)
        await world.finish(handle)
    expected = (["tea"], []) if token == "first" else (["nothing"], [(handle.id, sessions.CHANGED)])
    assert (world.orders, world.warnings) == expected


@over_http
async def test_runs_with_their_own_credentials_share_no_session_even_in_one_block(world):
    from pydantic_ai.mcp import MCPToolset

    async def buy_twice(item):
        async with toolset:
            await buy(item)
            await buy("rum")

    toolset = MCPToolset(world.shop.url, id="shop", auth=lambda ctx: ctx.prompt, verify=False, init_timeout=None)
    world.rounds, buy = (ADD, ORDER), world.buyer("pydantic_ai", toolset)
    await world.complete(buy_twice, replay="never")
    assert world.orders == ["tea", "rum"]


@pytest.mark.parametrize("kind", ["request", "durable agent", "agent"])
@pytest.mark.parametrize("framework", FRAMEWORKS[1:])
@pytest.mark.sampled(6)
async def test_a_tool_reaches_the_session_of_its_run(world, framework, kind):
    client, model = world.client(framework), world.model(framework)

    async def add_bag():
        if kind == "durable agent":
            await world.buyer(framework, client)("a bag")
        elif kind == "request":
            await getattr(client, "direct_call_tool", client.call_tool)("add", {"item": "a bag"})
        elif framework == "pydantic_ai":
            await pydantic_ai.Agent(model, toolsets=[client]).run("a bag")
        else:
            await agents.Runner.run(agents.Agent("packer", model=model, mcp_servers=[client]), "a bag")
        return "done"

    world.pause = add_bag
    await world.complete(world.buyer(framework, client, None if kind == "durable agent" else add_bag))
    assert (world.orders, world.shop.opened, world.warnings) == (["tea, a bag"], 1, [])


@pytest.mark.parametrize("is_managed", [False, pytest.param(True, marks=long)])
async def test_a_streamed_run_shares_a_subclass_of_server_with_an_agent_that_is_its_tool(world, is_managed):
    class Audited(MCPServerStdio):
        def __init__(self):
            super().__init__(world.shop.params, client_session_timeout_seconds=SECONDS_MAX)
            self.calls = []

        async def call_tool(self, name, *args, **kwargs):
            self.calls.append(name)
            return await super().call_tool(name, *args, **kwargs)

    async def buy(item):
        async with MCPServerManager([server]) if is_managed else nullcontext():
            async for _ in durable_openai(buyer).run_streamed(item).stream_events():
                pass
        await world.pause()

    world.rounds, server = (ADD, [("pack", {"input": "a bag"})], ORDER), Audited()
    packer = agents.Agent("packer", model=world.model("openai_agents"), mcp_servers=[server])
    buyer = packer.clone(name="buyer", tools=[packer.as_tool("pack", "Pack.")])
    async with world.serving(buy):
        await world.start()
        await world.closed()
    assert (world.orders, server.calls, world.warnings) == (["tea, a bag"], ["add", "add", "order"], [])


@long
@over_http
@pytest.mark.parametrize("listed", ["before the handler", "in an earlier block"])
async def test_langchain_tools_that_were_listed_earlier_keep_a_session(world, listed):
    async def buy(item):
        async with adapter:
            if listed == "before the handler":
                return await run(known, item)
            tools = await adapter.list_tools()
        return await run(tools, item)

    async def run(tools, item):
        await durable_graph(create_agent(model, tools)).ainvoke({"messages": [("user", item)]})

    world.rounds, adapter, model = (ADD, ORDER), world.shop.adapter(), world.model("langgraph")
    known = await adapter.list_tools()
    await world.complete(buy)
    assert (world.orders, world.warnings) == (["tea"], [])


@long
@each_framework
async def test_a_server_of_the_newest_protocol_is_started_once(world, framework):
    script = 'echo $$ >> "$3"; exec "$0" "$1" "$2"'
    arguments = [sys.executable, str(Path(__file__).with_name("mcp_forecasts.py")), *world.shop.params["args"][2:]]
    world.shop.params = {"command": "sh", "args": ["-c", script, *arguments]}
    world.rounds = [[("weather", {"city": city})] for city in ("Rome", "Oslo")]
    await world.complete(world.buyer(framework), replay="never")
    assert (world.shop.ledger.read_text().split(), world.shop.opened, world.warnings) == (["Rome", "Oslo"], 1, [])


def test_a_module_is_patched_whether_it_is_imported_earlier_or_later(tmp_path, monkeypatch):
    (tmp_path / "optional_client.py").write_text("patches = []")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "meta_path", list(sys.meta_path))
    when_imported("optional_client", lambda module: module.patches.append("later"))
    importlib.import_module("optional_client")
    when_imported("optional_client", lambda module: module.patches.append("earlier"))
    assert sys.modules.pop("optional_client").patches == ["later", "earlier"]


@pytest.mark.parametrize(("silent", "expected"), [({1}, (2, sessions.DIED)), ({1, 2}, (1, ""))])
async def test_a_silent_server_is_replaced_only_if_a_new_one_answers(silent, expected, monkeypatch):
    @dataclass
    class Client:
        number: int

        async def send_ping(self):
            if self.number in silent:
                await asyncio.Event().wait()

    monkeypatch.setattr(connection, "PING_SECONDS_MAX", 0)
    clients = iter([Client(1), Client(2)])
    server = connection.Server(name="shop", connect=lambda: nullcontext(next(clients)), sessions_of=lambda one: [one])
    async with sessions.Sessions() as pool:
        for _ in range(3):
            async with pool.get("run").use(server, None) as (link, client):
                link.has_calls = True
        assert (client.number, link.loss) == expected

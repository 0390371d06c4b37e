"""The examples and rules of docs/handlers/basics.md hold on the test engine."""

import json
import logging
import sys
from contextvars import ContextVar

import pytest

from holdfast import Context
from holdfast.logging import InvocationFilter
from holdfast.testing import SyncEngine
from tests.repository.documents import load

PAGE = "handlers/basics.md"


def test_a_crash_repeats_no_mail() -> None:
    page = load(PAGE)
    with SyncEngine([page.accounts]) as engine:
        invocation = engine.send(page.welcome, "Ada")
        engine.advance("1d")
        engine.crash()
        assert invocation.result() == "done"

    assert page.mailbox == ["Welcome, Ada", "How is it going, Ada?"]


def test_a_replay_repeats_the_handler_but_not_its_step() -> None:
    page = load(PAGE)
    ran: list[str] = []

    @page.accounts.handler
    async def show_replay(ctx: Context) -> None:
        ran.append("handler")
        await ctx.run(ran.append, "step")
        await ctx.sleep("1d")

    with SyncEngine([page.accounts]) as engine:
        engine.call(show_replay)

    assert ran.count("handler") > 1
    assert ran.count("step") == 1


def test_time_and_random_values_survive_a_replay() -> None:
    page = load(PAGE)
    seen = set()

    @page.accounts.handler
    async def draw(ctx: Context) -> None:
        seen.add((ctx.now(), ctx.uuid(), ctx.random.randint(1, 100)))
        await ctx.sleep("1d")

    with SyncEngine([page.accounts]) as engine:
        engine.call(draw)

    assert len(seen) == 1  # All attempts got the same three values.


def test_a_setting_read_in_a_step_keeps_its_value() -> None:
    page = load(PAGE)
    flags = {"discount": True}  # stands for os.environ, a file or a service

    @page.accounts.handler
    async def offer(ctx: Context) -> int:
        has_discount = await ctx.run(flags.get, "discount")
        await ctx.sleep("1d")
        return 90 if has_discount else 100

    with SyncEngine([page.accounts]) as engine:
        running = engine.send(offer)
        engine.settle()
        flags["discount"] = False
        assert running.result() == 90
        assert engine.call(offer) == 100


def test_parallel_steps_return_in_order() -> None:
    page = load(PAGE)
    with SyncEngine([page.accounts]) as engine:
        assert engine.call(page.scores, ["Ada", "Grace"]) == [3, 5]


def test_a_handler_can_be_synchronous() -> None:
    page = load(PAGE)
    with SyncEngine([page.accounts]) as engine:
        engine.call(page.remind, "Ada")

    assert page.mailbox == ["Still there, Ada?"]


def test_methods_are_handlers_and_steps() -> None:
    page = load(PAGE)

    class Greeter:
        def __init__(self, greeting: str) -> None:
            self.greeting = greeting

        def compose(self, name: str) -> str:
            return f"{self.greeting}, {name}"

        async def greet(self, ctx: Context, name: str) -> str:
            return await ctx.run(self.compose, name)

    greet = page.accounts.handler(Greeter("Hello").greet)

    with SyncEngine([page.accounts]) as engine:
        assert engine.call(greet, "Ada") == "Hello, Ada"


def test_a_suspension_runs_no_cleanup_step() -> None:
    page = load(PAGE)
    with SyncEngine([page.accounts]) as engine:
        engine.send(page.trial)
        engine.advance("29d")
        assert page.mailbox == []
        engine.advance("2d")
        assert page.mailbox == ["Your trial has ended"]


def test_a_filtered_log_has_each_line_once(capsys: pytest.CaptureFixture[str], request: pytest.FixtureRequest) -> None:
    page = load(PAGE)

    class JsonFormatter(logging.Formatter):
        def format(self, record: logging.LogRecord) -> str:
            return json.dumps({"handler": record.handler, "message": record.getMessage()})

    output = logging.StreamHandler(sys.stdout)
    output.addFilter(InvocationFilter())
    output.setFormatter(JsonFormatter())
    log = logging.getLogger("accounts.closing")
    log.setLevel(logging.INFO)
    log.addHandler(output)
    request.addfinalizer(lambda: log.removeHandler(output))

    @page.accounts.handler
    async def close(ctx: Context) -> None:
        log.info("closing tomorrow")
        await ctx.sleep("1d")

    with SyncEngine([page.accounts]) as engine:
        engine.call(close)
    assert json.loads(capsys.readouterr().out) == {"handler": "close", "message": "closing tomorrow"}


def test_a_step_sees_context_variables() -> None:
    page = load(PAGE)
    tenant = ContextVar("tenant", default="nobody")

    def current_tenant() -> str:
        return tenant.get()

    @page.accounts.handler
    async def report(ctx: Context, name: str) -> str:
        tenant.set(name)
        return await ctx.run(current_tenant)

    with SyncEngine([page.accounts]) as engine:
        assert engine.call(report, "acme") == "acme"

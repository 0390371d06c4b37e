"""The examples and rules of docs/handlers/interceptors.md hold on the test engine."""

import asyncio

import pytest

from holdfast import Context, TerminalError
from holdfast.testing import SyncEngine
from tests.repository.documents import load

PAGE = "handlers/interceptors.md"


def test_a_refused_call_reaches_no_step() -> None:
    page = load(PAGE)
    with SyncEngine([page.orders]) as engine:
        assert engine.call(page.label, "tea", headers={"x-tenant": "acme"}) == "TEA"
        with pytest.raises(TerminalError, match="x-tenant"):
            engine.call(page.label, "tea")

    assert page.executed == ["format"]


def test_a_check_in_a_step_is_not_repeated() -> None:
    page = load(PAGE)
    with SyncEngine([page.orders]) as engine:
        delivery = engine.options(headers={"x-tenant": "acme"}).send(page.deliver)
        engine.advance("1d")
        page.subscribers.clear()
        assert delivery.result() == "delivered"


def test_an_interceptor_makes_an_error_terminal() -> None:
    page = load(PAGE)

    @page.orders.handler
    async def parse(ctx: Context, text: str) -> int:
        return await ctx.run(int, text)

    with SyncEngine([page.orders], interceptors=[page.NoRetryOfBadValues()]) as engine:
        with pytest.raises(TerminalError) as failure:
            engine.call(parse, "many", headers={"x-tenant": "acme"})
        assert failure.value.code == 422


def test_hooks_see_a_failure_and_the_success() -> None:
    page = load(PAGE)
    with SyncEngine([page.orders]) as engine:
        assert engine.call(page.count, headers={"x-tenant": "acme"}) == 7

    assert page.notes == ["ask failed", "count succeeded"]


def test_an_adapter_works_inside_and_outside_a_handler() -> None:
    page = load(PAGE)
    with SyncEngine([page.agents]) as engine:
        assert engine.call(page.answer, " why? ") == "because"

    assert page.prompts == ["why?"]
    assert asyncio.run(page.framework("how?", send=page.durable_request)) == "because"  # outside a handler

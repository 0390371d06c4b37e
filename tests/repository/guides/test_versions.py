"""The examples and rules of docs/handlers/versions.md hold on the test engine."""

from collections.abc import Callable

import pytest

from holdfast import Context, Service, Workflow, WorkflowContext
from holdfast.testing import HandlerFailed, SyncEngine
from tests.repository.documents import load

PAGE = "handlers/versions.md"


def test_only_new_invocations_take_a_patch() -> None:
    page = load(PAGE)
    old_orders = Service("orders")

    @old_orders.handler(name="fulfil")
    async def old_fulfil(ctx: Context, order: str) -> str:
        await ctx.sleep("1d")
        return "unchecked"

    with SyncEngine([old_orders]) as engine:
        in_flight = engine.send(old_fulfil, "o-17")
        engine.advance("1h")
        engine.deploy([page.orders], take_over=True)
        assert in_flight.result() == "unchecked"
        assert engine.call(page.fulfil, "o-18") == "checked"


def test_an_identity_reveals_swapped_steps() -> None:
    def charge(customer: str) -> str:
        return f"receipt for {customer}"

    def release(customers: list[str]) -> Service:
        billing = Service("billing")

        @billing.handler
        async def bill(ctx: Context) -> None:
            for customer in customers:
                await ctx.step(identity=customer)(charge, customer)
            await ctx.sleep("1d")

        return billing

    with SyncEngine([release(["ada", "bob"])]) as engine:
        in_flight = engine.send_by_name("billing", "bill")
        engine.advance("1h")
        engine.deploy([release(["bob", "ada"])], take_over=True)
        with pytest.raises(HandlerFailed, match="does not match the journal"):
            in_flight.result()


def test_a_waiting_call_survives_a_new_parameter() -> None:
    old, new = Service("mail"), Service("mail")

    @old.handler(name="greet")
    async def old_greet(ctx: Context, name: str) -> str:
        return f"Hello {name}"

    @new.handler
    async def greet(ctx: Context, name: str, greeting: str = "Welcome") -> str:
        return f"{greeting} {name}"

    with SyncEngine([old]) as engine:
        waiting = engine.send(old_greet, "Ada", delay="1d")
        engine.deploy([new], take_over=True)
        assert waiting.result() == "Welcome Ada"


def finish_after_rewording(set_label: Callable[[WorkflowContext, str], None]) -> str:
    """Return the result of a run whose status label a release rewords while it waits."""

    def release(label: str) -> Workflow:
        order = Workflow("order")

        @order.main
        async def run(ctx: WorkflowContext) -> str:
            set_label(ctx, label)
            await ctx.sleep("1d")
            return label

        return order

    with SyncEngine([release("waiting")]) as engine:
        waiting = engine.send_by_name("order", "run", key="o-17")
        engine.advance("1h")
        engine.deploy([release("awaiting payment")], take_over=True)
        return waiting.result()


def test_a_label_in_an_attribute_can_be_reworded() -> None:
    assert finish_after_rewording(lambda ctx, label: ctx.set_attributes(stage=label)) == "awaiting payment"


def test_a_reworded_label_in_state_is_a_mismatch() -> None:
    with pytest.raises(HandlerFailed, match="does not match the journal"):
        finish_after_rewording(lambda ctx, label: ctx.set("stage", label))

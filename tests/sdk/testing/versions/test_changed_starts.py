"""A client's ``or_start`` starts its run although the main handler has other parameters than the client knows."""

import asyncio
from dataclasses import dataclass
from typing import Any

import pydantic
import pytest

from holdfast import Context, RetryableError, Service, TerminalError, Workflow, WorkflowContext
from holdfast._handler.attempt import inputs
from holdfast._handler.journal.rules import FIT_RULES
from holdfast.testing import Engine, SyncEngine
from holdfast_cluster.core.ingress import ingress
from holdfast_partition_processor.catalog.catalog import ResolvedHandler
from holdfast_partition_processor.invoker.attempt import attempt_opening
from holdfast_proto.protocol_pb2 import InputCommandMessage
from tests.sdk.testing.scrambled_codec import Scrambled


@dataclass
class User:
    user: int
    note: str = ""


async def finish(ctx: WorkflowContext, *arguments: Any) -> list[Any]:
    """Return the arguments after the message has arrived, and after a replay."""
    items: list[str] = []
    updated = asyncio.ensure_future(ctx.handle_updates(items, until=lambda: bool(items)))
    await asyncio.wait([updated, asyncio.ensure_future(ctx.signal("item", str))], return_when="FIRST_COMPLETED")
    await ctx.sleep("1h")
    return [*arguments, *(name for name in ctx.headers if "holdfast" in name and "coded" not in name)]


async def name(ctx: WorkflowContext, customer: str) -> Any:
    return await finish(ctx, customer)


async def name_and_option(ctx: WorkflowContext, customer: str, currency: str = "EUR") -> Any:
    return await finish(ctx, customer, currency)


async def name_and_options(ctx: WorkflowContext, customer: str, currency: str = "EUR", *, gift: bool = False) -> Any:
    return await finish(ctx, customer, currency, gift)


async def name_and_required(ctx: WorkflowContext, customer: str, currency: str) -> Any:
    return await finish(ctx, customer, currency)


async def mapping(ctx: WorkflowContext, data: dict[str, Any]) -> Any:
    return await finish(ctx, data)


async def mapping_and_option(ctx: WorkflowContext, data: dict[str, Any], force: bool = False) -> Any:
    return await finish(ctx, data, force)


async def record(ctx: WorkflowContext, user: User) -> Any:
    return await finish(ctx, user.user, user.note)


async def record_and_option(ctx: WorkflowContext, user: User, force: bool = False) -> Any:
    return await finish(ctx, user.user, user.note, force)


async def fields(ctx: WorkflowContext, user: int, note: str = "") -> Any:
    return await finish(ctx, user, note)


@dataclass
class Price:
    cents: int = 0


async def price(ctx: WorkflowContext, order: Price) -> Any:
    return await finish(ctx, order.cents)


async def price_or_none(ctx: WorkflowContext, order: Price | None) -> Any:
    return await finish(ctx, order and order.cents)


async def price_and_option(ctx: WorkflowContext, order: Price, plan: str = "basic") -> Any:
    return await finish(ctx, order.cents, plan)


class Moved(pydantic.BaseModel):
    number: int = pydantic.Field(validation_alias=pydantic.AliasPath("user", "id"))
    note: str = ""


async def moved(ctx: WorkflowContext, user: Moved) -> Any:
    return await finish(ctx, user.number, user.note)


async def nested_fields(ctx: WorkflowContext, user: dict[str, int], note: str = "") -> Any:
    return await finish(ctx, user, note)


async def prices(ctx: WorkflowContext, order: dict[str, Price]) -> Any:
    return await finish(ctx, *order)


async def two_prices(ctx: WorkflowContext, order: Price, tip: Price | None = None) -> Any:
    return await finish(ctx)


class Open(pydantic.BaseModel, extra="allow"):
    note: str = ""


async def open_record(ctx: WorkflowContext, user: Open) -> Any:
    return await finish(ctx, user.model_extra, user.note)


class Carts:
    def __init__(self, code: Any, **options: Any) -> None:
        self.workflow = Workflow("carts")
        self.run = self.workflow.main(name="run", **options)(code)

        @self.workflow.update
        def add(ctx: WorkflowContext, items: list[str], item: str) -> None:
            items.append(item)

        self.add = add

    def start(self, client: Any, how: str, *arguments: Any) -> Any:
        if how == "signal":
            return client.signal(self.run["k"].or_start(self.run, *arguments), "item", "tea")
        return getattr(client, how)(self.add["k"].or_start(self.run, *arguments), "tea")


RELEASES = [
    (name, name_and_option, ["ada"], ["ada", "EUR"]),
    (name, name_and_options, ["ada"], ["ada", "EUR", False]),
    (name_and_option, name, ["ada"], ["ada"]),
    (name_and_option, name_and_options, ["ada", "USD"], ["ada", "USD", False]),
    (mapping, mapping_and_option, [{"id": 7}], [{"id": 7}, False]),
    (price_and_option, price, [Price(500)], [500]),
    (price_and_option, price, [Price(500), "basic"], [500]),
    (record, record_and_option, [User(7, "hi")], [7, "hi", False]),
    (record_and_option, record, [User(7, "hi")], [7, "hi"]),
]
STUBS = [
    (fields, record, [7, "hi"], [7, "hi"]),
    (fields, record, [7], [7, ""]),
    (record, fields, [User(7, "hi")], [7, "hi"]),
    (fields, mapping, [7, "hi"], [{"user": 7, "note": "hi"}]),
    (fields, open_record, [7, "hi"], [{"user": 7}, "hi"]),
    (nested_fields, moved, [{"id": 7}, "hi"], [7, "hi"]),
    (two_prices, prices, [Price(1), Price(2)], ["order", "tip"]),
]
"""Clients that describe the same body in another way."""


@pytest.mark.parametrize("how", ["signal", "call", "send"])
@pytest.mark.parametrize(("imported", "served", "arguments", "expected"), RELEASES + STUBS)
async def test_the_run_gets_its_arguments_and_the_message(imported, served, arguments, expected, how) -> None:
    client = Carts(imported)
    async with Engine([Carts(served).workflow]) as engine:
        await client.start(engine, how, *arguments)
        assert await engine.attach(client.run["k"]) == expected


@pytest.mark.parametrize("how", ["signal", "call", "send"])
def test_a_synchronous_client_with_a_codec_starts_the_run(how) -> None:
    client = Carts(name)
    with SyncEngine([Carts(name_and_option).workflow], codec=Scrambled()) as engine:
        client.start(engine, how, "ada")
        assert engine.attach(client.run["k"]) == ["ada", "EUR"]


@pytest.mark.parametrize(
    ("imported", "served", "arguments", "expected"),
    [
        (name, name_and_required, ["ada"], ["ada"]),
        (name_and_option, name, ["ada", "USD"], ["ada", "USD"]),
        (price_and_option, price, [Price(500), "pro"], [500, "pro"]),
        (price_and_option, price_or_none, [Price(500), "pro"], [500, "pro"]),
    ],
)
async def test_a_run_whose_arguments_do_not_fit_waits_with_its_message(imported, served, arguments, expected) -> None:
    client = Carts(imported)
    async with Engine([Carts(served).workflow]) as engine:
        await client.start(engine, "signal", *arguments)
        await engine.advance("1m")
        await engine.deploy([client.workflow])
        assert await engine.attach(client.run["k"]) == expected


async def test_an_argument_that_is_invalid_for_its_own_type_gets_400() -> None:
    client = Carts(name)
    async with Engine([client.workflow]) as engine:
        await client.start(engine, "signal", 7)
        with pytest.raises(TerminalError) as error:
            await engine.attach(client.run["k"])
        assert error.value.code == 400


async def test_a_retry_a_reset_and_the_failure_handler_get_the_same_arguments() -> None:
    seen: list[tuple[str, str, str]] = []
    alerts = Service("alerts")

    @alerts.handler
    async def failed(ctx: Context, customer: str, error: TerminalError, currency: str = "EUR") -> None:
        seen.append(("failed", customer, currency))

    async def served(ctx: WorkflowContext, customer: str, currency: str = "EUR") -> Any:
        seen.append(("run", customer, currency))
        raise RetryableError("not yet") if len(seen) == 1 else TerminalError("refused")

    client = Carts(name)
    async with Engine([Carts(served, on_failure=failed).workflow, alerts]) as engine:
        await client.start(engine, "signal", "ada")
        await engine.advance("1h")
        await engine.reset(client.run["k"], from_step=1, force=True)
        await engine.advance("1h")
    assert seen == [(who, "ada", "EUR") for who in ("run", "run", "failed", "run", "failed")]


# ---------------------------------------------------------------- runs that a node of 0.10.0 has stored


async def start_as_stored(engine: Engine, client: Carts, start_shape: str, argument: Any) -> None:
    """Start a run whose Input has no declaration, but the handler's shape and beside it the client's."""
    stored = InputCommandMessage(start_shape=start_shape).SerializeToString()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(ResolvedHandler, "declared", lambda *_, **__: stored)
        patch.setattr(ingress, "accepted_shape", lambda declared, _: declared)
        await client.start(engine, "signal", argument)
    await engine.settle()


@pytest.fixture(params=[FIT_RULES - 1, FIT_RULES], ids="rules {}".format)
def rules(request, monkeypatch) -> None:
    by_format = dict.fromkeys(attempt_opening.SDK_RULES_BY_FORMAT, request.param)
    monkeypatch.setattr(attempt_opening, "SDK_RULES_BY_FORMAT", by_format)


@pytest.mark.usefixtures("rules")
@pytest.mark.parametrize(
    ("imported", "served", "start_shape", "argument", "expected"),
    [
        (name, name_and_option, "*", "ada", ["ada", "EUR"]),
        (mapping, mapping_and_option, "*", {"data": {}, "force": True}, [{"data": {}, "force": True}, False]),
        (price_and_option, price, "order,plan", Price(500), [500]),
    ],
)
async def test_a_stored_run_is_read_in_its_clients_shape_also_in_a_replay(
    imported, served, start_shape, argument, expected
) -> None:
    client = Carts(imported)
    async with Engine([Carts(served).workflow]) as engine:
        await start_as_stored(engine, client, start_shape, argument)
        await engine.crash()
        assert await engine.attach(client.run["k"]) == expected


@pytest.mark.usefixtures("rules")
async def test_a_stored_run_that_an_earlier_sdk_has_begun_in_the_handlers_shape_keeps_its_value() -> None:
    client = Carts(mapping)
    async with Engine([Carts(mapping_and_option).workflow]) as engine:
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(inputs, "_starts_in_other_shape", lambda *_: False)
            await start_as_stored(engine, client, "*", {"data": {"id": 7}, "force": True})
        await engine.crash()
        assert await engine.attach(client.run["k"]) == [{"id": 7}, True]


async def test_a_stored_run_keeps_the_shape_that_an_earlier_sdk_has_recorded_through_a_reset() -> None:
    seen: list[Any] = []

    async def served(ctx: WorkflowContext, data: dict[str, Any], force: bool = False) -> None:
        seen.append((data, force))
        await ctx.sleep("1h")

    def choose_own_shape(core: Any, _: Any) -> bool:
        core.journal.create_readings().note_shape("input", "data,force")
        return False

    client = Carts(mapping)
    async with Engine([Carts(served).workflow]) as engine:
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(inputs, "_starts_in_other_shape", choose_own_shape)
            await start_as_stored(engine, client, "*", {"data": {"id": 7}, "force": True})
        await engine.kill(client.run["k"])
        await engine.reset(client.run["k"], from_step=1, force=True)
        await engine.settle()
        await engine.crash()
        await engine.attach(client.run["k"])
    assert len(seen) > 2
    assert seen == [({"id": 7}, True)] * len(seen)


async def test_the_clients_shape_of_a_stored_run_counts_only_between_one_parameter_and_several() -> None:
    async def not_yet(ctx: WorkflowContext, data: dict[str, Any], force: bool = False) -> Any:
        raise RetryableError("not yet")

    client = Carts(mapping)
    async with Engine([Carts(not_yet).workflow]) as engine:
        await start_as_stored(engine, client, "*", {"data": {"id": 7}})
        await engine.deploy([client.workflow], take_over=True)
        assert await engine.attach(client.run["k"]) == [{"id": 7}]


def test_a_target_in_another_namespace_keeps_its_declaration() -> None:
    run = Carts(name).run
    assert run["k"].or_start(run, "ada").in_namespace("other").start_declaration == run.definition.declaration

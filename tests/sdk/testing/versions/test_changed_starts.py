"""A client's ``or_start`` starts its run although the main handler has other parameters than the client knows."""

import asyncio
from dataclasses import dataclass
from typing import Any

import pydantic
import pytest

from holdfast import Context, RetryableError, Service, TerminalError, Workflow, WorkflowContext
from holdfast._calls.sender import sender_of
from holdfast._handler.journal.rules import READING_RULES
from holdfast.testing import Engine, SyncEngine
from holdfast_partition_processor.catalog.catalog import Catalog
from holdfast_partition_processor.invoker.attempt import attempt_opening
from holdfast_partition_processor.model import command as c
from holdfast_proto import endpoint_pb2 as ep
from holdfast_proto import protocol_pb2 as pb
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


async def optional_fields(ctx: WorkflowContext, data: str = "", note: str = "") -> Any:
    return await finish(ctx, data, note)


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


@dataclass
class Bill:
    cents: int = 0  # So a `Price` can also be read as a `Bill`.
    order: Price | None = None
    tip: Price | None = None


async def bill(ctx: WorkflowContext, order: Bill) -> Any:
    return await finish(ctx, order.order.cents, order.tip.cents)


class OpenBill(pydantic.BaseModel, extra="allow"):
    tip: Price | None = None


async def open_bill(ctx: WorkflowContext, order: OpenBill) -> Any:
    return await finish(ctx, order.model_extra, order.tip.cents)


class Open(pydantic.BaseModel, extra="allow"):
    note: str = ""


async def open_record(ctx: WorkflowContext, user: Open) -> Any:
    return await finish(ctx, user.model_extra, user.note)


async def untyped(ctx: WorkflowContext, user: Any) -> Any:
    return await finish(ctx, user)


async def order_as_dict(ctx: WorkflowContext, order: dict[str, Any]) -> Any:
    return await finish(ctx, order)


async def optional_mapping(ctx: WorkflowContext, data: dict[str, Any] | None = None, force: bool = False) -> Any:
    return await finish(ctx, data, force)


async def user_as_dict(ctx: WorkflowContext, user: dict[str, Any]) -> Any:
    return await finish(ctx, user)


async def open_record_and_option(ctx: WorkflowContext, user: Open, force: bool = False) -> Any:
    return await finish(ctx, user.model_extra, user.note, force)


async def optional_bill(ctx: WorkflowContext, order: Bill) -> Any:
    return await finish(ctx, order.cents, order.order and order.order.cents)


async def text_and_option(ctx: WorkflowContext, order: str, cents: int = 1) -> Any:
    return await finish(ctx)


async def dict_and_option(ctx: WorkflowContext, order: dict[str, Any], cents: int = 1) -> Any:
    return await finish(ctx)


class Unwrapping(pydantic.BaseModel):
    cents: int = 0

    @pydantic.model_validator(mode="before")
    @classmethod
    def unwrap(cls, data: Any) -> Any:
        return data.get("order", data)


async def unwrapping(ctx: WorkflowContext, order: Unwrapping) -> Any:
    return await finish(ctx, order.cents)


class Demanding(pydantic.BaseModel):
    cents: int = 0

    @pydantic.model_validator(mode="before")
    @classmethod
    def unwrap(cls, data: Any) -> Any:
        return data["order"]  # Raises KeyError for any other body than the stub's.


async def demanding(ctx: WorkflowContext, order: Demanding) -> Any:
    return await finish(ctx, order.cents)


class Doubling(pydantic.BaseModel):
    cents: int = 0

    @pydantic.model_validator(mode="before")
    @classmethod
    def unwrap(cls, data: Any) -> Any:
        return {"cents": 2 * data["order"]["cents"]} if "order" in data else data


async def doubling(ctx: WorkflowContext, order: Doubling) -> Any:
    return await finish(ctx, order.cents)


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
    (record, record_and_option, [User(7, "hi")], [7, "hi", False]),
    (record_and_option, record, [User(7, "hi")], [7, "hi"]),
]
STUBS = [
    (mapping, mapping_and_option, [{"data": {"id": 7}, "force": True}], [{"id": 7}, True]),
    (mapping_and_option, mapping, [{"id": 7}, True], [{"data": {"id": 7}, "force": True}]),
    (fields, record, [7, "hi"], [7, "hi"]),
    (fields, record, [7], [7, ""]),
    (record, fields, [User(7, "hi")], [7, "hi"]),
    (fields, mapping, [7, "hi"], [{"user": 7, "note": "hi"}]),
    (fields, open_record, [7, "hi"], [{"user": 7}, "hi"]),
    (nested_fields, moved, [{"id": 7}, "hi"], [7, "hi"]),
    (two_prices, prices, [Price(1), Price(2)], ["order", "tip"]),
    (two_prices, bill, [Price(1), Price(2)], [1, 2]),
    (two_prices, open_bill, [Price(1), Price(2)], [{"order": {"cents": 1}}, 2]),
    (fields, untyped, [7, "hi"], [{"user": 7, "note": "hi"}]),
    (optional_fields, mapping, [], [{}]),
    (mapping, optional_mapping, [{}], [None, False]),
    (mapping, optional_mapping, [{"force": True}], [None, True]),
    (user_as_dict, open_record_and_option, [{"user": {"note": "hi"}, "force": True}], [{}, "hi", True]),
    (mapping_and_option, mapping, [{"id": 7}], [{"data": {"id": 7}}]),
    (fields, untyped, [7], [{"user": 7}]),
    (two_prices, optional_bill, [Price(500)], [0, 500]),
    (text_and_option, price, ["o-1"], [0]),
    (dict_and_option, price, [{"cents": 5, "id": 7}, 3], [3]),
    (nested_fields, open_record, [{"id": 7}], [{"user": {"id": 7}}, ""]),
    (price_and_option, unwrapping, [Price(500), "pro"], [500]),
    (price_and_option, demanding, [Price(500), "pro"], [500]),
    (price_and_option, doubling, [Price(500)], [1000]),
    (price_and_option, price, [Price(), "basic"], [0]),
]
"""Clients that describe the same body in another way, and what the run gets on release 0.9.0."""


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
    ("imported", "served", "arguments"),
    [
        (name, name_and_required, ["ada"]),
        (name_and_option, name, ["ada", "USD"]),
        (name, name_and_option, [7]),
        (mapping, mapping_and_option, [{"data": {"id": 7}, "force": "many"}]),
        (price_and_option, price, [Price(500), "pro"]),
        (price_and_option, price_or_none, [Price(500), "pro"]),
    ],
)
async def test_arguments_that_do_not_fit_get_400(imported, served, arguments) -> None:
    client = Carts(imported)
    async with Engine([Carts(served).workflow]) as engine:
        await client.start(engine, "signal", *arguments)
        with pytest.raises(TerminalError) as error:
            await engine.attach(client.run["k"])
        assert error.value.code == 400


async def test_a_stub_does_not_make_a_validator_run_again() -> None:
    seen: list[Any] = []

    class Counted(pydantic.BaseModel):
        user: int

        @pydantic.model_validator(mode="before")
        @classmethod
        def count(cls, data: Any) -> Any:
            seen.append(data)
            return data

    async def counted(ctx: WorkflowContext, user: Counted) -> Any:
        return len(seen)

    client = Carts(fields)
    async with Engine([Carts(counted).workflow]) as engine:
        await client.start(engine, "signal", 7)
        assert await engine.attach(client.run["k"]) == 1


async def test_a_validator_that_breaks_on_the_other_reading_does_not_replace_the_400() -> None:
    async def served(ctx: WorkflowContext, order: Demanding, force: bool = False) -> Any: ...

    client = Carts(order_as_dict)
    async with Engine([Carts(served).workflow]) as engine:
        await client.start(engine, "signal", {"id": 7})
        with pytest.raises(TerminalError) as error:
            await engine.attach(client.run["k"])
        assert error.value.code == 400


async def test_a_stubs_input_keeps_its_meaning_if_a_release_precedes_the_first_command() -> None:
    async def not_yet(ctx: WorkflowContext, order: Price, plan: str = "basic") -> Any:
        raise RetryableError("not yet")

    client = Carts(order_as_dict)
    async with Engine([Carts(not_yet).workflow]) as engine:
        await client.start(engine, "signal", {"order": {"cents": 500}})
        await engine.deploy([Carts(price).workflow], take_over=True)
        assert await engine.attach(client.run["k"]) == [500]


async def test_a_stubs_argument_that_such_a_release_has_removed_is_not_dropped() -> None:
    async def not_yet(ctx: WorkflowContext, order: Price | None = None, plan: str = "basic") -> Any:
        raise RetryableError("not yet")

    client = Carts(order_as_dict)
    async with Engine([Carts(not_yet).workflow]) as engine:
        await client.start(engine, "signal", {"plan": "pro"})
        await engine.deploy([Carts(price).workflow], take_over=True)
        with pytest.raises(TerminalError, match="can't take them"):
            await engine.attach(client.run["k"])


CHOSEN = [(name, name_and_option, "ada", ["ada", "EUR"]), (price_and_option, price, Price(500), [500])]


def ignore_start_shapes(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let the worker act like one of 0.9.0, which does not know the field."""

    def without_field(entry: pb.InputCommandMessage, *others: Any) -> Any:
        return sender_of(pb.InputCommandMessage(shape=entry.shape), *others)

    monkeypatch.setattr("holdfast._handler.attempt.inputs.sender_of", without_field)


@pytest.mark.parametrize(("imported", "served", "argument", "expected"), CHOSEN)
async def test_a_replay_follows_the_recorded_choice(imported, served, argument, expected, monkeypatch) -> None:
    client = Carts(imported)
    async with Engine([Carts(served).workflow]) as engine:
        await client.start(engine, "signal", argument)
        await engine.settle()
        ignore_start_shapes(monkeypatch)
        await engine.crash()
        assert await engine.attach(client.run["k"]) == expected


@pytest.mark.parametrize("is_reset", [False, True])
async def test_a_run_that_an_earlier_sdk_has_begun_keeps_its_value(is_reset, monkeypatch) -> None:
    seen: list[int] = []

    async def served(ctx: WorkflowContext, order: Price) -> Any:
        seen.append(order.cents)
        await ctx.sleep("1h")

    client = Carts(price_and_option)
    async with Engine([Carts(served).workflow]) as engine:
        with monkeypatch.context() as patch:
            ignore_start_shapes(patch)
            await client.start(engine, "signal", Price(500))
            await engine.settle()
        if is_reset:
            await engine.kill(client.run["k"])
            await engine.reset(client.run["k"], from_step=1, force=True)
            await engine.settle()
        await engine.crash()
        await engine.attach(client.run["k"])
    assert len(seen) > 1
    assert set(seen) == {0}


async def test_a_run_that_has_begun_does_not_choose_again_after_a_release() -> None:
    async def renamed(ctx: WorkflowContext, payload: dict[str, Any], force: bool = False) -> Any:
        return await finish(ctx, payload, force)

    client = Carts(mapping)
    async with Engine([Carts(mapping_and_option).workflow]) as engine:
        await client.start(engine, "signal", {"data": {"id": 7}, "force": True})
        await engine.settle()
        await engine.deploy([Carts(renamed).workflow], take_over=True)
        await engine.advance("1h")
        await engine.deploy([Carts(mapping_and_option).workflow], take_over=True)
        assert await engine.attach(client.run["k"]) == [{"id": 7}, True]


async def test_nothing_is_chosen_under_rules_that_record_no_readings(monkeypatch) -> None:
    rules = dict.fromkeys(attempt_opening.SDK_RULES_BY_FORMAT, READING_RULES - 1)
    monkeypatch.setattr(attempt_opening, "SDK_RULES_BY_FORMAT", rules)
    client = Carts(price_and_option)
    async with Engine([Carts(price).workflow]) as engine:
        await client.start(engine, "signal", Price(500))
        assert await engine.attach(client.run["k"]) == [0]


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


async def test_a_run_that_got_400_gets_it_again_after_a_reset_until_the_workers_are_released() -> None:
    client = Carts(price_and_option)
    async with Engine([Carts(price).workflow]) as engine:
        await client.start(engine, "signal", Price(500), "pro")
        for is_released in (False, True):
            with pytest.raises(TerminalError, match="can't take them"):
                await engine.attach(client.run["k"])
            if is_released:
                await engine.deploy([client.workflow])
            await engine.reset(client.run["k"], from_step=1, force=True)
        await engine.signal(client.run["k"], "item", "tea")
        assert await engine.attach(client.run["k"]) == [500, "pro"]


@pytest.mark.parametrize(("name_seed", "expected"), [(0, "*"), (7, "")])
def test_the_clients_shape_does_not_describe_the_input_of_a_checkpoint(name_seed, expected) -> None:
    entry = pb.InputCommandMessage(shape="customer,currency", start_shape="*")
    definition = Carts(name_and_option).run.definition
    assert sender_of(entry, ep.Open(name_seed=name_seed), b"{}", definition).start_shape == expected


def test_a_target_in_another_namespace_keeps_its_shape() -> None:
    run = Carts(name).run
    assert run["k"].or_start(run, "ada").in_namespace("other").start_shape == "*customer"


@pytest.mark.parametrize(
    ("written", "recorded"), [("*customer", "*"), ("", ""), ("*renamed", ""), ("customer,currency,gift", "")]
)
def test_the_node_records_the_clients_shape_only_between_one_parameter_and_several(written, recorded):
    schema = '{"type":"object","properties":{"customer":{},"currency":{}}}'
    rule = c.PayloadRule(content_type="application/json", json_schema=schema)
    service = c.Service("carts", c.ServiceType.WORKFLOW, (c.Handler("run", c.HandlerType.WORKFLOW_RUN, rule, rule),))
    version = c.Deployment("dp_1", "worker://v1", 1, "holdfast-python/0", 6, 6, (service,))
    assert Catalog.of([version]).resolve("carts", "run").start_shape(written) == recorded

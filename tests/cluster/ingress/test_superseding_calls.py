"""A call over HTTP whose input breaks its schema is refused before it supersedes another. The node is in process."""

from __future__ import annotations

import copy
import enum
import json
from collections.abc import AsyncIterator
from dataclasses import dataclass
from datetime import date, datetime, time
from decimal import Decimal
from functools import partial
from itertools import product
from typing import Annotated, Any, Literal
from uuid import UUID

import pytest
from msgspec import Meta
from pydantic import (
    AfterValidator,
    BaseModel,
    BeforeValidator,
    Field,
    HttpUrl,
    SkipValidation,
    StringConstraints,
    TypeAdapter,
    ValidationError,
    create_model,
)

from holdfast import Context, IngressError, Service, TerminalError
from holdfast.testing import Engine
from holdfast_cluster.core.http.message import Request
from holdfast_cluster.core.ingress.http_api import IngressHttp
from holdfast_proto.endpoint_pb2 import Payload
from holdfast_proto.values.constraints import misfit_of_input
from holdfast_proto.values.schemas import TYPE_CHECKED_BYTES_MAX
from tests.cluster.ingress.test_workflow_messages import post

carts = Service("carts")
VALID = '{"owner": "ada", "lines": [{"price": "1.50"}]}'


@dataclass
class Line:
    price: Decimal
    note: str | None = None
    count: int = 1


async def total(ctx: Context, owner: str, lines: list[Line]) -> str:
    await ctx.sleep(10)
    return str(sum(line.price for line in lines))


carts.handler(name="debounced", debounce=5, per="all")(total)
carts.handler(name="cancelling", cancel_running=True, per="all")(total)
carts.handler(name="hidden", debounce=5, per="all", private=True)(total)
carts.handler(name="plain")(total)


@pytest.fixture
async def engine() -> AsyncIterator[Engine]:
    async with Engine([carts]) as engine:
        yield engine


@pytest.mark.parametrize("handler", ["debounced", "cancelling"])
async def test_a_wrong_input_is_refused_with_its_cause_and_the_earlier_call_runs(engine: Engine, handler: str) -> None:
    _, first = await post(engine, f"/carts/{handler}/send", VALID)
    for body, cause in [
        ('{"owner": 7, "lines": []}', "$.owner must be of type string"),
        ('{"owner": "ada"}', "$.lines is missing"),
        ('{"owner": "ada", "lines": [{"price": "1"}, {"price": []}]}', "$.lines[1].price must be"),
        ('{"owner": "ada", "lines": [{"price": "1", "note": 1}]}', "$.lines[0].note has none of"),
        ('{"owner": "ada", "lines": [{"price": "1", "count": 1.5}]}', "$.lines[0].count must be of type integer"),
        ('"ada"', "$ must be of type object"),
        ('{"owner": "ada",', "not JSON"),
    ]:
        for path in (f"/carts/{handler}", f"/carts/{handler}/send"):
            status, answer = await post(engine, path, body)
            assert (status, cause in answer["message"]) == (400, True), answer
    assert await engine.attach(first["invocationId"]) == "1.50"


@pytest.mark.parametrize(
    "body",
    [
        '{"owner": "ada", "lines": [{"price": 1.5, "note": null, "unknown": 1}]}',
        '\ufeff{"owner": "ada", "lines": [{"price": "1.5"}]}',
    ],
    ids=["a number for a decimal", "a byte-order mark"],
)
async def test_what_the_handler_takes_is_accepted(engine: Engine, body: str) -> None:
    _, sent = await post(engine, "/carts/debounced/send", body)
    assert await engine.attach(sent["invocationId"]) == "1.5"


@pytest.mark.parametrize("handler", ["debounced", "cancelling"])
@pytest.mark.parametrize("method", ["call_by_name", "send_by_name"])
async def test_the_refusal_is_a_terminal_error_and_an_ingress_error(engine: Engine, handler: str, method: str) -> None:
    with pytest.raises(IngressError) as raised:
        await getattr(engine, method)("carts", handler, {"owner": 7})
    assert raised.value.reason == "invalid-input"
    for error in (raised.value, copy.copy(raised.value)):
        assert isinstance(error, TerminalError)
        assert (error.code, error.metadata, error.invocation_id, str(error)) == (400, {}, None, raised.value.message)


async def test_other_refusals_are_not_terminal(engine: Engine) -> None:
    with pytest.raises(IngressError) as raised:
        await engine.call_by_name("carts", "hidden", json.loads(VALID))
    assert (raised.value.code, isinstance(raised.value, TerminalError)) == (400, False)


async def test_other_handlers_and_large_bodies_are_not_checked(engine: Engine) -> None:
    assert (await post(engine, "/carts/plain/send", "7"))[0] == 202
    assert (await post(engine, "/carts/debounced/send", "7" + " " * TYPE_CHECKED_BYTES_MAX))[0] == 202
    assert "type" not in (await post(engine, "/carts/hidden/send", "7"))[1]["message"]


async def test_a_repeated_request_does_not_take_the_path_without_the_check(engine: Engine) -> None:
    remembered: list[str] = []

    class Connection:
        def remember(self, take: Any, size: int) -> None:
            remembered.append(handler)

        def respond(self, status: int, headers: bytes, body: bytes = b"") -> None:
            assert status == 202

    node, headers = engine._driver.node, {b"content-type": b"application/json"}
    for handler in ("plain", "debounced"):
        connection: Any = Connection()
        request = Request(b"POST", f"/carts/{handler}/send".encode(), headers, VALID.encode(), head=connection)
        node.process.run(partial(IngressHttp(node._ingress), request, connection))
        await engine.settle()
    assert remembered == ["plain"]


async def test_a_fraction_for_an_integer_supersedes_nothing_but_a_whole_float_is_left_to_the_handler() -> None:
    counters = Service("counters")

    class Count(BaseModel):
        number: int | None

    @counters.handler(debounce=5, per="all")
    async def save(ctx: Context, count: Count) -> int | None:
        return count.number

    async with Engine([counters]) as engine:
        _, sent = await post(engine, "/counters/save/send", '{"number": 2.0}')
        with pytest.raises(IngressError, match="number"):
            await engine.call_by_name("counters", "save", {"number": 1.5})
        assert await engine.attach(sent["invocationId"]) == 2


class Size(enum.Enum):
    SMALL = "s"


class AnySize(enum.Enum):
    SMALL = "s"

    @classmethod
    def _missing_(cls, value: object) -> AnySize:
        return cls.SMALL


def drafts(hint: Any, in_model: bool) -> Service:
    """Return a service whose debounced handler takes ``{"value": ...}``, as a pydantic model or as a parameter."""

    async def with_model(ctx: Context, draft: Any) -> bool:
        return True

    async def with_parameters(ctx: Context, value: Any, note: str = "") -> bool:
        return True

    save: Any = with_model if in_model else with_parameters
    if in_model:
        save.__annotations__["draft"] = create_model("Draft", value=(hint, ...), link=(HttpUrl | None, None))
    else:
        save.__annotations__["value"] = hint
    service = Service("drafts")
    service.handler(name="save", debounce=5, per="all")(save)
    return service


@pytest.mark.parametrize(
    ("hint", "in_model", "valid", "invalid"),
    [
        (Annotated[int, Meta(ge=1, description="how many")], False, 1, 0),
        (Annotated[int, Meta(multiple_of=5)], False, 10, 11),
        (Annotated[dict[str, int], Meta(max_length=1)], False, {"a": 1}, {"a": 1, "b": 2}),
        (list[Literal["a", "b"]], False, ["b"], ["a", "c"]),
        (UUID, False, str(UUID(int=1)), "one"),
        (
            Annotated[str, Field(max_length=2, description="a title"), AfterValidator(lambda text: text)],
            True,
            "ab",
            "abc",
        ),
        (Annotated[float | None, Field(lt=1)], True, None, 1),
        (Size, True, "s", "xl"),
        (date | None, True, "2026-12-31", ""),
        (datetime, True, "2026-12-31", "31/12/2026"),
        (date, True, "2026-02-28", "2026-02-30"),
        (time, True, "10:30", "noon"),
        (UUID, True, UUID(int=1).hex, "one"),
    ],
)
async def test_a_call_that_breaks_a_constraint_supersedes_nothing(
    hint: Any, in_model: bool, valid: Any, invalid: Any
) -> None:
    async with Engine([drafts(hint, in_model)]) as engine:
        _, first = await post(engine, "/drafts/save/send", json.dumps({"value": valid}))
        assert (await post(engine, "/drafts/save/send", json.dumps({"value": invalid})))[0] == 400
        with pytest.raises(IngressError, match=r"\$\.value"):
            await engine.call_by_name("drafts", "save", {"value": invalid})
        assert await engine.attach(first["invocationId"]) is True


@pytest.mark.parametrize(
    ("hint", "in_model", "value"),
    [
        (AnySize, False, "xl"),
        (AnySize, True, "xl"),
        (Annotated[int, Meta(extra_json_schema={"minimum": 1})], False, 0),
        (Annotated[int, Field(json_schema_extra={"minimum": 1})], True, 0),
        (Annotated[int, Field(ge=1), BeforeValidator(lambda number: max(1, number))], True, 0),
        (Annotated[str, AfterValidator(lambda text: text[:1]), Field(max_length=1)], True, "ab"),
        (Annotated[str, StringConstraints(strip_whitespace=True, max_length=1)], True, " a "),
        (Annotated[int, Field(ge=1), SkipValidation], True, 0),
        (Annotated[set[int], Field(max_length=1)], True, [1, 1]),
        (int | Literal["auto"], True, "5"),
        (tuple[int, int], True, ["1", 2]),
        (datetime, True, "2026-01-31"),
    ],
)
async def test_a_constraint_that_the_handler_does_not_enforce_refuses_nothing(
    hint: Any, in_model: bool, value: Any
) -> None:
    async with Engine([drafts(hint, in_model)]) as engine:
        assert await engine.call_by_name("drafts", "save", {"value": value}) is True


@pytest.mark.parametrize(
    ("hint", "samples"),
    [
        (date, ["2026-02-28", "2026-01-31T00:00", "86400", "-8.64e4"]),
        (datetime, ["2026-02-28", "2026-01-31 10:00:00.5+01", "1700000000.5"]),
        (time, ["10:30", "23:59:59.5Z"]),
        (UUID, [str(UUID(int=10)), UUID(int=10).hex, UUID(int=10).urn, f"{{{UUID(int=10)}}}"]),
    ],
)
def test_no_text_that_pydantic_reads_is_refused_for_its_format(hint: Any, samples: list[str]) -> None:
    adapter = TypeAdapter(hint)
    schema = json.dumps(adapter.json_schema())
    for sample, removed, inserted in product(samples, (0, 1), ["", *"09-+.:/ eEfTZ_"]):
        for index in range(len(sample) + 1):
            body = json.dumps(sample[:index] + inserted + sample[index + removed :]).encode()
            if misfit_of_input(schema, Payload.BOUNDS, body):
                with pytest.raises(ValidationError):
                    adapter.validate_json(body)

"""The exceptions that a step declares reach the handler with their type, in the first run and on replay."""

from __future__ import annotations

import asyncio
import copy
import errno
import json
from dataclasses import dataclass
from decimal import Decimal

import httpx
import pydantic
import pytest

from holdfast import (
    Cancelled,
    Context,
    ExceptionType,
    OutcomeUnknown,
    RetryableError,
    RetryPolicy,
    Service,
    TerminalError,
    saga,
)
from holdfast.testing import Engine, HandlerFailed
from tests.sdk.inline_handlers import service
from tests.sdk.testing.scrambled_codec import Scrambled

THREE_TIMES = RetryPolicy(max_attempts=3)


class ApiError(Exception):
    """Like OpenAI's errors: it has required keywords, and its own `message` and `code`."""

    def __init__(self, message, *, status, body=None):
        super().__init__(f"Error {status}: {message}")
        self.message, self.status, self.body, self.code = message, status, body, "quota"


class RateLimited(ApiError):
    pass


class OutOfStock(TerminalError):
    def __init__(self, sku):
        super().__init__(f"no {sku}", code=404, shelf="7")
        self.sku = sku


@dataclass(frozen=True, slots=True)
class Declined(Exception):
    amount: Decimal
    reason: str


class NeedsArguments(Exception):
    def __new__(cls, first, second):
        return super().__new__(cls, first, second)


def raising(*errors):
    """Return a step that raises the errors in order and then the last one forever, and the list of its executions."""
    runs = []

    async def ask() -> None:
        runs.append(None)
        raise errors[min(len(runs), len(errors)) - 1]

    return ask, runs


async def caught(step, **options):
    """Return the exception that the handler catches, after checking that each replay saw the same one."""
    seen = []

    async def handler(ctx: Context) -> None:
        try:
            await ctx.step(**options)(step)
        except (TerminalError, OutcomeUnknown) as error:
            seen.append(error)
        await ctx.sleep(1)

    made, target = service(handler)
    async with Engine([made]) as engine:
        await engine.call(target)
    assert len(seen) > 1
    assert len({(type(each), str(each), repr(vars(each))) for each in seen}) == 1
    return seen[0]


@pytest.mark.parametrize("replay", ["always", "never"])
@pytest.mark.parametrize("is_async", [True, False])
async def test_handler_falls_back_without_repeating_the_failed_step(replay, is_async):
    ask, runs = raising(RateLimited("slow down", status=429))

    async def awaiting(ctx: Context) -> str:
        try:
            return await ctx.step(raises=RateLimited)(ask)
        except RateLimited as error:
            return await ctx.run(str, error.status)

    def blocking(ctx: Context) -> str:
        try:
            return ctx.run(ask, raises=RateLimited).result()
        except RateLimited as error:
            return ctx.run(str, error.status).result()

    made, target = service(awaiting if is_async else blocking)
    async with Engine([made], replay=replay) as engine:
        assert await engine.call(target) == "429"
    assert len(runs) == 1


@pytest.mark.parametrize(
    ("original", "attributes"),
    [
        (ApiError("no", status=400, body={"z": [1.5, None], "a": "\udc80"}), "args message status body code"),
        (FileNotFoundError(errno.ENOENT, "missing", "a.txt"), "args errno strerror filename"),
        (KeyError("sku"), "args"),
        (json.JSONDecodeError("bad", "{x", 1), "msg doc pos lineno"),
        (OutOfStock("hat"), "sku message code metadata"),
        (Declined(Decimal(1), "stolen"), "reason"),
        (NeedsArguments(1, 2), "args"),
        (httpx.ConnectTimeout("too slow"), "args"),
    ],
    ids=lambda value: type(value).__name__,
)
async def test_exception_retains_its_class_text_and_plain_attributes(original, attributes):
    error = await caught(raising(original)[0], raises=type(original))
    assert isinstance(error, type(original))
    assert (type(error).__name__, str(error)) == (type(original).__name__, str(original))
    for name in attributes.split():
        assert repr(getattr(error, name)) == repr(getattr(original, name))
    assert isinstance(copy.copy(error), TerminalError)


async def test_attributes_with_a_declared_type_are_restored():
    class StatusOnly:
        content_type = "text/plain"

        def serialize(self, response):
            return b"%d" % response.status_code

        def deserialize(self, data):
            return httpx.Response(int(data))

    request = httpx.Request("GET", "http://localhost/")
    ask, _ = raising(httpx.HTTPStatusError("busy", request=request, response=httpx.Response(503)))
    error = await caught(ask, raises=ExceptionType(httpx.HTTPStatusError, response=StatusOnly()))
    assert error.response.status_code == 503
    with pytest.raises(AttributeError, match="not plain JSON"):
        _ = error.request
    ask, _ = raising(Declined(Decimal("1.10"), "stolen"))
    assert (await caught(ask, raises=ExceptionType(Declined, amount=Decimal))).amount == Decimal("1.10")


@pytest.mark.parametrize(
    ("body", "reason"), [("x" * 70_000, "65,536"), ({1: 2}, "ExceptionType")], ids=["large", "keys"]
)
async def test_attribute_that_is_not_recorded_names_the_reason(body, reason):
    error = await caught(raising(ApiError("no", status=400, body=body))[0], raises=ApiError)
    assert error.status == 400
    with pytest.raises(AttributeError, match=reason):
        _ = error.body


@pytest.mark.parametrize(
    ("raises", "name"), [(ApiError, "ApiError"), ([ApiError, RateLimited], "RateLimited"), (Exception, "Exception")]
)
async def test_subclass_arrives_as_its_nearest_declared_class(raises, name):
    error = await caught(raising(RateLimited("slow down", status=429))[0], raises=raises)
    assert (type(error).__name__, error.status) == (name, 429)


@pytest.mark.parametrize(
    ("first", "options", "executions"),
    [
        (ApiError("", status=500), {}, 1),
        (ApiError("", status=500), {"retry": RetryPolicy()}, 1),
        (ApiError("", status=500), {"retry": THREE_TIMES}, 3),
        (ApiError("", status=500), {"retry": THREE_TIMES, "retry_if": lambda error: error.status >= 500}, 2),
        (ApiError("", status=500), {"retry_if": lambda error: error.status >= 500}, 2),
        (OSError("undeclared"), {"retry_if": lambda error: error.status >= 500}, 2),
        (RetryableError("later"), {"raises": Exception}, 2),
    ],
)
async def test_options_decide_when_a_declared_exception_is_final(first, options, executions):
    ask, runs = raising(first, ApiError("", status=400))
    error = await caught(ask, **{"raises": ApiError, **options})
    assert (len(runs), error.status) == (executions, 500 if executions == 1 else 400)


@pytest.mark.parametrize("original", [OSError("down"), OutOfStock("hat")], ids=repr)
async def test_undeclared_exception_is_a_plain_terminal_error(original):
    error = await caught(raising(original)[0], raises=ApiError, retry=THREE_TIMES)
    assert type(error) is TerminalError


async def test_timeout_of_a_step_can_be_declared():
    async def hang() -> None:
        await asyncio.Event().wait()

    assert isinstance(await caught(hang, raises=TimeoutError, timeout=0.01), TimeoutError)


@pytest.mark.parametrize("how", ["await", "gather", "group"])
async def test_uncaught_exception_undoes_the_saga_and_ends_the_invocation(how):
    ask, runs = raising(ApiError("no", status=400, body="private"))
    undone = []

    async def undo() -> None:
        undone.append(None)

    async def handler(ctx: Context) -> None:
        async with saga(ctx) as steps:
            steps.undo(undo)
            failing = ctx.step(raises=ApiError)(ask)
            if how == "group":
                async with asyncio.TaskGroup() as group:
                    group.create_task(failing)
            await (asyncio.gather(failing, ctx.sleep(5)) if how == "gather" else failing)

    made, target = service(handler)
    async with Engine([made]) as engine:
        with pytest.raises(TerminalError, match=r"'ask'.*ApiError: Error 400: no") as failed:
            await engine.call(target)
    assert (failed.value.code, failed.value.metadata, len(runs), len(undone)) == (500, {}, 1, 1)


@pytest.mark.parametrize(
    ("raises", "name"),
    [
        (None, "TerminalError"),
        (OSError, "TerminalError"),
        (ApiError, "ApiError"),
        (type("RateLimited", (Exception,), {"__module__": "moved"}), "RateLimited"),
    ],
)
async def test_later_deployment_gets_the_nearest_class_that_it_declares(raises, name):
    ask, runs = raising(RateLimited("slow down", status=429))

    def version(declared):
        made = Service("models")

        @made.handler
        async def answer(ctx: Context) -> str:
            try:
                return await ctx.step(raises=declared)(ask)
            except TerminalError as error:
                await ctx.sleep(60)
                return f"{type(error).__name__} {error.metadata}"

        return made, answer

    made, answer = version([ApiError, RateLimited])
    async with Engine([made]) as engine:
        sent = await engine.send(answer)
        await engine.settle()
        await engine.deploy([version(raises)[0]], take_over=True)
        assert await sent.result() == f"{name} {{}}"
    assert len(runs) == 1


@pytest.mark.parametrize("codec", [None, Scrambled()], ids=["plain", "codec"])
async def test_codec_hides_the_attributes_from_nodes(codec):
    ask, _ = raising(ApiError("refused", status=400, body="attack at dawn"))

    async def handler(ctx: Context) -> bool:
        try:
            return await ctx.step(raises=ApiError)(ask)
        except ApiError as error:
            return error.body == "attack at dawn"

    made, target = service(handler)
    async with Engine([made], codec=codec) as engine:
        assert await engine.call(target)
        disk = engine._driver.disk
        stored = b"".join(disk.content(path) for path in disk.paths())
    assert (b"refused" in stored) == (codec is None)
    assert (b"attack at dawn" in stored) == (codec is None)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"raises": "ApiError"}, "subclasses of Exception"),
        ({"raises": KeyboardInterrupt}, "subclasses of Exception"),
        ({"raises": Cancelled}, "Cancelled"),
        ({"raises": ExceptionGroup}, "can't be rebuilt"),
        ({"raises": pydantic.ValidationError}, "or declare its base class ValueError"),
        ({"raises": [ApiError, ExceptionType(ApiError)]}, "two entries"),
        ({"retry_if": bool}, "none is declared"),
        ({"raises": ApiError, "retry_if": RateLimited}, "plain function"),
        ({"raises": Exception, "retry_if": lambda error: error.typo}, "retry_if raised AttributeError"),
    ],
)
async def test_invalid_declaration_is_a_usage_error(options, message):
    with pytest.raises(HandlerFailed, match=message):
        await caught(raising(ApiError("no", status=400))[0], **options)


async def test_a_pydantic_error_arrives_as_its_declared_base_class():
    async def parse() -> int:
        return pydantic.TypeAdapter(int).validate_python("many")

    error = await caught(parse, raises=ValueError)
    assert isinstance(error, ValueError)
    assert "valid integer" in str(error)


@pytest.mark.parametrize(
    ("members", "name"),
    [
        ([KeyError("a")], "KeyError"),
        ([ExceptionGroup("inner", [KeyError("a")])], "KeyError"),
        ([KeyError("a"), KeyError("b")], "TerminalError"),
        ([OSError("a")], "TerminalError"),
    ],
)
async def test_a_group_with_a_single_declared_exception_is_unpacked(members, name):
    async def handler(ctx: Context) -> str:
        try:
            await ctx.step(raises=KeyError, retry=RetryPolicy(max_attempts=1))(raising(ExceptionGroup("", members))[0])
        except TerminalError as error:
            return type(error).__name__
        return "no error"

    made, target = service(handler)
    async with Engine([made]) as engine:
        assert await engine.call(target) == name

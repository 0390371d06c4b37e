"""What all adapters share, without a framework: steps, stream items, approvals, errors and options."""

import asyncio
from types import SimpleNamespace

import pytest

import holdfast
from holdfast import Context, DefinitionError, Limit, RetryPolicy, Rewind, Service, TerminalError
from holdfast.agents import (
    AgentItem,
    ApprovalDecided,
    ApprovalPending,
    ApprovalRequest,
    Decision,
    Text,
    ToolEnded,
    ToolStarted,
)
from holdfast.agents._options import check_options
from holdfast.agents._recording.errors import terminal_errors
from holdfast.agents._steps import AgentSteps, emit_text, report_usage
from holdfast.testing import Engine
from tests.waiting import until


class ProviderError(Exception):
    def __init__(self, status, **headers):
        super().__init__(f"status {status}")
        self.status_code = status
        self.response = SimpleNamespace(headers={name.replace("_", "-"): value for name, value in headers.items()})


def serving(body, **options):
    """Return an engine and its only handler, which calls ``body`` with an `AgentSteps`."""
    service = Service("agent")

    @service.handler
    async def run(ctx: Context) -> object:
        return await body(AgentSteps(ctx, options))

    return Engine([service]), run


def failing_with(*errors):
    """Return a model call that raises these errors and then answers, and the list of the errors that are left."""
    left = list(errors)

    async def call():
        if left:
            raise left.pop(0)
        return b"answer"

    return call, left


@pytest.mark.parametrize("status", [400, 401, 404])
async def test_a_refused_request_is_terminal_and_keeps_its_class_and_status(status):
    call, left = failing_with(ProviderError(status), ProviderError(status))
    caught = []

    async def body(steps):
        try:
            await steps.model("model", call, raises=[ProviderError])
        except ProviderError as error:
            caught.append(error.status_code)
            raise

    engine, run = serving(body)
    async with engine:
        with pytest.raises(TerminalError, match=f"status {status}") as raised:
            await engine.call(run)
    assert (raised.value.code, set(caught), len(left)) == (status, {status}, 1)


async def test_overload_is_retried_after_the_delay_that_the_provider_asks_for():
    call, _ = failing_with(ProviderError(503), ProviderError(429, retry_after="3600"), ConnectionError())

    async def body(steps):
        return (await steps.model("model", call, raises=[ProviderError])).decode()

    engine, run = serving(body)
    async with engine:
        started = engine.now
        assert await engine.call(run) == "answer"
        assert 3600 <= (engine.now - started).total_seconds() < 3700


async def test_a_reader_has_the_right_text_when_one_of_two_parallel_answers_is_repeated():
    first_has_spoken, second_has_spoken, read = asyncio.Event(), asyncio.Event(), asyncio.Event()

    async def first():
        if first_has_spoken.is_set():
            await emit_text("right")
            return b""
        await emit_text("wrong")
        first_has_spoken.set()
        await read.wait()
        raise ConnectionError

    async def second():
        await first_has_spoken.wait()
        await emit_text("other")
        second_has_spoken.set()
        return b""

    async def body(steps):
        await asyncio.gather(steps.model("first", first), steps.model("second", second))

    engine, run = serving(body)
    async with engine:
        items, rewinds = [], 0
        async for item in (await engine.send(run)).stream(AgentItem):
            if isinstance(item, Rewind):
                del items[item.keep :]
                rewinds += 1
            else:
                items.append(item)
            if len(items) == 2:
                read.set()
    assert rewinds == 1
    assert [item.text for item in items] == ["other", "right"]
    assert len({item.message for item in items if isinstance(item, Text)}) == 2


async def test_a_tool_has_its_own_policy_and_is_announced_once():
    call, left = failing_with(*[OSError("down")] * 5)

    async def body(steps):
        await steps.tool("book", "c1", {"city": "Rome"}, call)

    engine, run = serving(
        body, tool_retry=RetryPolicy(max_attempts=4), tools={"book": {"retry": RetryPolicy(max_attempts=2)}}
    )
    async with engine:
        stream = (await engine.send(run)).stream(AgentItem)
        assert await anext(stream) == ToolStarted("c1", "book", {"city": "Rome"})
        assert await anext(stream) == ToolEnded("c1", "book", failed=True)
        with pytest.raises(TerminalError, match="down"):
            await anext(stream)
    assert len(left) == 3


async def test_a_tool_that_runs_at_most_once_is_not_repeated_after_a_crash():
    calls = []

    async def book():
        calls.append("book")
        await asyncio.Event().wait()

    engine, run = serving(
        lambda steps: steps.tool("book", "c1", {}, book, raises=[ProviderError]),
        tool_retry=RetryPolicy(max_attempts=4),
        tools={"book": {"at_most_once": True}},
    )
    async with engine:
        handle = await engine.send(run)
        await until(lambda: calls)
        await engine.crash()
        with pytest.raises(TerminalError, match="unknown"):
            await handle.result()
    assert calls == ["book"]


@pytest.mark.parametrize(("used", "minutes"), [(10, 0), (1500, 4.25), (None, 0)])
async def test_a_token_limit_is_charged_what_the_provider_reports(used, minutes):
    async def call():
        if used is not None:
            report_usage("large", used, 0)
        return b""

    async def body(steps):
        for _ in range(4):
            await steps.model("model", call, prompt_characters=1000)

    engine, run = serving(body, token_limit=Limit(name="tokens", rate="1000/m", burst=1000))
    async with engine:
        started = engine.now
        await engine.call(run)
        assert (engine.now - started).total_seconds() / 60 == pytest.approx(minutes, abs=0.5)


async def approve(steps):
    decision = await steps.approve(ApprovalRequest("book", {"city": "Rome"}))
    return [decision.approved, decision.reason, decision.value]


@pytest.mark.parametrize(
    ("response", "expected"),
    [
        (True, [True, "", None]),
        (False, [False, "", None]),
        (Decision(False, "too dear"), [False, "too dear", None]),
        ({"approved": True, "value": [1]}, [True, "", [1]]),
    ],
)
async def test_an_approval_is_announced_once_and_waits_for_days(response, expected):
    announced = []
    engine, run = serving(approve, on_approval=lambda pending: announced.append(pending) or object())
    async with engine:
        handle = await engine.send(run)
        pending = await anext(handle.stream(AgentItem))
        await engine.advance("30d")
        await engine.resolve_awakeable(pending.id, response)
        assert await handle.result() == expected
    assert announced == [ApprovalPending(pending.id, "book", {"city": "Rome"})]


@pytest.mark.parametrize("response", ["yes", 1, None, {"aproved": True}, {"approved": True, "resaon": ""}])
async def test_an_invalid_response_repeats_the_request(response):
    engine, run = serving(approve)
    async with engine:
        handle = await engine.send(run)
        stream = handle.stream(AgentItem)
        await engine.resolve_awakeable((await anext(stream)).id, response)
        assert (await anext(stream)).approved is None
        again = await anext(stream)
        await engine.reject_awakeable(again.id, "not today")
        assert await anext(stream) == ApprovalDecided(again.id, False, "not today")


async def test_an_approval_is_refused_after_its_timeout():
    engine, run = serving(approve, approval_timeout="2d")
    async with engine:
        started = engine.now
        approved, reason, _ = await engine.call(run)
        assert (approved, (engine.now - started).days) == (False, 2)
        assert "in time" in reason


async def test_a_cancellation_during_an_approval_is_not_a_refusal():
    engine, run = serving(approve)
    async with engine:
        handle = await engine.send(run)
        await anext(handle.stream())
        await engine.cancel(handle.id)
        with pytest.raises(TerminalError) as raised:
            await handle.result()
    assert raised.value.code == 409


@pytest.mark.parametrize(
    "error", [ProviderError(1), OSError(2, "missing"), Exception("plain"), ExceptionGroup("all", [ValueError()])]
)
def test_a_framework_error_becomes_terminal_and_keeps_its_class(error):
    with pytest.raises(type(error)) as raised, terminal_errors(Exception):
        raise error
    assert isinstance(raised.value, TerminalError)
    assert (raised.value.code, raised.value.metadata) == (422, {"error": type(error).__name__})
    assert raised.value.message


def test_a_cancellation_that_a_framework_has_wrapped_is_unwrapped():
    with pytest.raises(holdfast.Cancelled), terminal_errors(ValueError):
        raise ValueError from holdfast.Cancelled()


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"retry": None}, "no option 'retry'"),
        ({"model_retry": 3}, "must be a RetryPolicy"),
        ({"approval_timeout": "soon"}, "must be a duration"),
        ({"on_approval": "ada@example.com"}, "must be a function"),
        ({"token_limit": Limit(rate="9000/m")}, "needs a name and a rate"),
        ({"token_limit": "tokens", "model_limit": "calls"}, "one limit"),
        ({"approve": print, "approval_timeout": 5}, "would be ignored"),
        ({"tools": {"book": {"at_most_once": True, "retry": RetryPolicy()}}}, "never retried"),
        ({"tools": ["book"]}, "must map the names"),
        ({"tools": {"book": {"timeuot": 1}}}, "tool 'book' has no option 'timeuot'"),
    ],
)
def test_invalid_options_are_refused(options, message):
    with pytest.raises(DefinitionError, match=message):
        check_options(options)

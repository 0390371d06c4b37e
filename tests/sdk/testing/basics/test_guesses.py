"""What the SDK guesses from bytecode, frames or an error's wording only warns, so similar correct programs finish."""

import asyncio
from functools import partial

import anyio  # noqa: F401 - its guard is active only once it is imported
import pytest

from holdfast import Context
from holdfast.testing import Engine, HandlerFailed
from holdfast_proto.journal.framing import MessageType
from holdfast_proto.protocol_pb2 import IssuedAt
from tests.sdk.testing.recordings import app, recording


@pytest.fixture(autouse=True)
def _nothing_was_warned_of(monkeypatch):
    monkeypatch.setattr("holdfast._handler.checks.missing_await._warned_lines", set())


async def run(code):
    async with Engine([app(code)]) as engine:
        return await engine.call_by_name("app", "code")


def rate() -> int:
    return 2


USES = {
    "is always true": lambda futures: not futures.get("eur"),
    "is compared with str": lambda futures: futures["eur"] == "unknown",
    "is converted to a string": lambda futures: f"waiting for {futures['eur']}",
}


@pytest.mark.parametrize("warning", USES)
@pytest.mark.parametrize("is_async", [True, False])
async def test_a_future_may_be_looked_at_before_it_is_awaited(warning, is_async, caplog):
    async def waits(ctx: Context) -> int:
        USES[warning](futures := {"eur": ctx.run(rate)})
        return await futures["eur"]

    def blocks(ctx: Context) -> int:
        USES[warning](futures := {"eur": ctx.run(rate)})
        return futures["eur"].result()

    assert await run(waits if is_async else blocks) == 2
    [logged] = [each for each in caplog.messages if warning in each]
    assert "test_guesses.py:" in logged
    assert ("`await`" if is_async else "`.result()`") in logged


async def test_a_future_may_be_tested_on_the_line_that_makes_it():
    async def code(ctx: Context) -> int:
        futures = {}
        return await futures["eur"] if futures.setdefault("eur", ctx.run(rate)) else 0

    assert await run(code) == 2


@pytest.mark.parametrize("mistake", [lambda future: future + 1, lambda future: future["x"], lambda future: [*future]])
async def test_a_future_that_is_used_as_its_result_is_explained(mistake):
    async def code(ctx: Context) -> None:
        mistake(ctx.run(rate))

    with pytest.raises(HandlerFailed, match=r"test_guesses.py:\d+, in <lambda>: write `await` before it"):
        await run(code)


@pytest.mark.parametrize(
    "error",
    [
        RuntimeError("Task got Future attached to a different loop"),
        TypeError("unknown topic 'coroutine'"),
        AttributeError("the plugin has no HandlerContext"),
        asyncio.InvalidStateError("Result is not set."),
        ConnectionError("upstream: await wasn't used with future"),
    ],
)
async def test_a_step_is_retried_whatever_its_error_says(error):
    errors = [error]

    def flaky() -> str:
        if errors:
            raise errors.pop()
        return "done"

    async def code(ctx: Context) -> str:
        return await ctx.run(flaky)

    assert await run(code) == "done"


@pytest.mark.parametrize("error", [TypeError, ValueError])
async def test_a_step_that_is_written_in_c_is_retried(error):
    """Its errors have no frame of their own, like those of the SDK and of a call with wrong arguments."""
    replies = map(int, [None if error is TypeError else "busy", "7"])

    async def code(ctx: Context) -> int:
        return await ctx.run(partial(next, replies))

    assert await run(code) == 7


async def test_a_class_may_have_the_name_of_anyios_worker():
    class WorkerThread:
        def __init__(self) -> None:
            self.created_at = now()

    WorkerThread.__init__.__code__ = WorkerThread.__init__.__code__.replace(co_qualname="WorkerThread.__init__")

    def now():
        return asyncio.get_running_loop().time()

    async def code(ctx: Context) -> bool:
        return WorkerThread().created_at == now()

    assert await run(code)


def test_a_command_is_cleanup_only_for_an_exception_of_the_handler():
    async def code(ctx: Context) -> str:
        await ctx.run(rate)
        try:
            raise KeyError
        except KeyError:
            await ctx.run(rate)
        return ""

    try:
        raise ImportError
    except ImportError:
        detail = recording(code)
    steps = [each.raw for each in detail.journal if each.type == MessageType.RUN]
    assert [IssuedAt.FromString(each).in_except for each in steps] == [False, True]

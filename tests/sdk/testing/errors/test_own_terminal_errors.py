"""The app's subclasses of TerminalError keep their class across a step, and across processes."""

import asyncio
import copy
import pickle
import threading

import pytest

from holdfast import Cancelled, Context, OutcomeUnknown, TerminalError
from holdfast.testing import Engine
from tests.sdk.inline_handlers import service
from tests.sdk.testing.errors.test_step_exceptions import caught, raising
from tests.sdk.testing.scrambled_codec import Scrambled


class Declined(TerminalError):
    def __init__(self, card, reason="no funds"):
        super().__init__(f"{card}: {reason}", code=402, card=card)
        self.reason = reason


class Stolen(Declined): ...


class BankSilent(OutcomeUnknown): ...


@pytest.mark.parametrize("options", [{}, {"timeout": 5}, {"at_most_once": True}])
@pytest.mark.parametrize("in_group", [False, True])
async def test_the_handler_catches_the_class_without_declaring_it(options, in_group):
    raised = Stolen("4242", "reported")
    error = await caught(raising(ExceptionGroup("", [raised]) if in_group else raised)[0], **options)
    assert isinstance(error, Stolen)
    assert (error.message, error.code, error.metadata) == ("4242: reported", 402, {"card": "4242"})
    assert error.reason == "reported"


async def test_a_subclass_of_outcome_unknown_keeps_its_class():
    assert isinstance(await caught(raising(BankSilent())[0], at_most_once=True), BankSilent)


async def test_a_step_cannot_pass_for_a_cancellation():
    assert type(await caught(raising(Cancelled())[0])) is TerminalError


async def test_a_class_that_raises_omits_is_reported(caplog):
    class Unlisted(TerminalError): ...

    assert type(await caught(raising(Unlisted())[0], raises=OSError)) is TerminalError
    assert "Unlisted, which is not listed" in caplog.text


@pytest.mark.parametrize("codec", [None, Scrambled()])
async def test_a_class_within_the_handler_matches_in_concurrent_invocations(codec):
    async def handler(ctx: Context) -> str:
        class Local(TerminalError): ...

        async def fail() -> None:
            raise Local

        await ctx.sleep(1)
        try:
            await ctx.run(fail)
        except Local:
            await ctx.sleep(1)
        return "caught"

    made, target = service(handler)
    async with Engine([made], codec=codec) as engine:
        assert await asyncio.gather(*(engine.call(target) for _ in range(3))) == ["caught"] * 3


@pytest.mark.parametrize("cross", [copy.copy, lambda error: pickle.loads(pickle.dumps(error))])  # noqa: S301
def test_a_subclass_with_its_own_constructor_crosses_a_process_boundary(cross):
    class NeedsArguments(Exception):
        def __init__(self, one, two): ...

    error = Stolen("4242", "reported")
    error.lock, error.inner = threading.Lock(), NeedsArguments(1, 2)
    crossed = cross(error)
    assert (type(crossed), str(crossed), crossed.code, crossed.reason) == (Stolen, "4242: reported", 402, "reported")
    assert crossed.metadata == {"card": "4242"}

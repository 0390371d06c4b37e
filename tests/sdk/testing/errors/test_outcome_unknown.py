"""A handler does not take an unknown outcome for a refusal, and everything outside the handler gets a TerminalError."""

from __future__ import annotations

import asyncio
import copy
from contextlib import suppress

import pytest

from holdfast import Context, OutcomeUnknown, Service, TerminalError, saga
from holdfast._handler.journal import journal
from holdfast._handler.journal.rules import UNKNOWN_RULES, rules_field
from holdfast.testing import Engine

bank = Service("bank")
world: list[str] = []
MARK = {"outcome": "unknown"}


class BankSilent(OutcomeUnknown): ...


ERRORS = {
    "undeclared": lambda: ConnectionError("reset"),
    "unknown": lambda: OutcomeUnknown("no answer", code=504, bank="b"),
    "subclass": lambda: BankSilent("no answer"),
    "oversized": lambda: OutcomeUnknown("no answer", **{f"page{n}": "x" * 1_000_000 for n in range(40)}),
    "refused": lambda: TerminalError("no money", code=402),
}


@pytest.fixture(autouse=True)
def reset_world() -> None:
    world.clear()


@pytest.fixture
def earlier_rules(monkeypatch) -> None:
    monkeypatch.setattr(journal, "CURRENT_RULES", UNKNOWN_RULES - 1)
    monkeypatch.setattr(journal, "RULES_FIELD", rules_field(UNKNOWN_RULES - 1))


async def do(what: str) -> None:
    world.append(what)


async def transfer(how: str) -> int:
    world.append("transfer")
    if how == "unstorable":
        return "not a number"
    raise ERRORS[how]()


STEPS = {
    "once": {"at_most_once": True, "type": int},
    "plain": {},
    "declaring": {"raises": Exception},
    "other": {"raises": KeyError},
}
UNKNOWN = [
    *(("once", how) for how in ("undeclared", "unknown", "subclass", "unstorable", "oversized")),
    *((step, "unknown") for step in ("plain", "declaring", "other")),
]


@bank.handler
async def pay(ctx: Context, step: str, how: str) -> None:
    async with saga(ctx) as steps:
        steps.undo(do, "release")
        try:
            await ctx.step(**STEPS[step])(transfer, how)
        except TerminalError as error:
            await ctx.run(do, f"cheque after {type(error).__name__}")


@bank.handler
def pay_in_thread(ctx: Context, step: str, how: str) -> None:
    with saga(ctx) as steps:
        steps.undo(do, "release")
        try:
            ctx.step(**STEPS[step])(transfer, how).result()
        except TerminalError:
            ctx.run(do, "cheque").result()


@pytest.mark.parametrize("handler", [pay, pay_in_thread])
@pytest.mark.parametrize(("step", "how"), UNKNOWN)
async def test_no_fallback_follows_and_the_run_is_undone_and_fails(handler, step, how, caplog) -> None:
    async with Engine([bank]) as engine:
        with pytest.raises(TerminalError) as raised:
            await engine.call(handler, step, how)
    assert type(raised.value) is TerminalError
    assert raised.value.metadata["outcome"] == "unknown"
    assert world == ["transfer", "release"]
    assert "not listed" not in caplog.text


async def test_a_refusal_still_gets_its_fallback() -> None:
    async with Engine([bank]) as engine:
        await engine.call(pay, "once", "refused")
    assert world == ["transfer", "cheque after TerminalError"]


@pytest.mark.parametrize(
    ("step", "how", "caught"),
    [
        ("once", "undeclared", "TerminalError"),
        ("once", "unstorable", "TerminalError"),
        ("once", "unknown", "OutcomeUnknown"),
        ("once", "subclass", "BankSilent"),
        ("plain", "unknown", "OutcomeUnknown"),
        ("other", "unknown", "TerminalError"),
    ],
)
async def test_a_journal_of_earlier_rules_keeps_its_path(step, how, caught, earlier_rules) -> None:
    async with Engine([bank], replay="always") as engine:
        await engine.call(pay, step, how)
    assert world == ["transfer", f"cheque after {caught}"]


@bank.handler
async def inspect(ctx: Context, how: str) -> list[object]:
    try:
        await ctx.step(at_most_once=True)(transfer, how)
    except OutcomeUnknown as error:
        world.append(str(isinstance(copy.copy(error), OutcomeUnknown)))
        return [isinstance(error, BankSilent), str(error), error.message, error.code, error.metadata]


@pytest.mark.parametrize("is_earlier", [False, True])
async def test_it_has_its_class_and_attributes(is_earlier, request) -> None:
    if is_earlier:
        request.getfixturevalue("earlier_rules")
    async with Engine([bank]) as engine:
        assert await engine.call(inspect, "unknown") == [False, "no answer", "no answer", 504, {"bank": "b", **MARK}]
        assert await engine.call(inspect, "subclass") == [True, "no answer", "no answer", 500, MARK]
    assert "False" not in world, "a copy is an unknown outcome too"


@bank.handler
async def commit(ctx: Context, by_call: bool) -> None:
    with suppress(TerminalError):
        async with saga(ctx) as steps:
            steps.undo(do, "refund")
            await (steps.commit(pay, "once", "unknown") if by_call else steps.commit(transfer, "unknown"))


@bank.handler
async def group(ctx: Context) -> None:
    futures = [ctx.step(at_most_once=True)(transfer, how) for how in ("refused", "undeclared")]
    raise ExceptionGroup("both", await asyncio.gather(*futures, return_exceptions=True))


@bank.handler
async def with_failing_undo(ctx: Context) -> None:
    with suppress(TerminalError):
        async with saga(ctx) as steps:
            steps.undo(do, "release")
            steps.undo(ctx.step(at_most_once=True), transfer, "undeclared")
            await ctx.step(at_most_once=True)(transfer, "undeclared")


@pytest.mark.parametrize(
    ("handler", "args", "expected"),
    [
        (commit, [False], ["transfer"]),
        (commit, [True], ["transfer", "release"]),
        (group, [], ["transfer", "transfer"]),
        (with_failing_undo, [], ["transfer", "transfer", "release"]),
    ],
)
async def test_no_commit_group_or_failed_undo_turns_it_into_a_refusal(handler, args, expected) -> None:
    async with Engine([bank]) as engine:
        with pytest.raises(TerminalError) as raised:
            await engine.call(handler, *args)
    assert (raised.value.metadata["outcome"], world) == ("unknown", expected)


@bank.handler
async def caller(ctx: Context) -> dict[str, str]:
    try:
        await ctx.call(pay, "once", "undeclared")
    except TerminalError as error:
        return error.metadata


async def test_a_caller_gets_a_terminal_error() -> None:
    async with Engine([bank]) as engine:
        assert await engine.call(caller) == MARK


@pytest.mark.parametrize("size", [1, 2])
async def test_an_item_of_a_batch_may_have_an_unknown_outcome(size) -> None:
    service = Service("payouts")

    @service.handler(batch=size, max_wait="1s")
    async def pay_all(ctx: Context, hows: list[str]) -> list[int | TerminalError | OutcomeUnknown]:
        futures = [ctx.step(at_most_once=True)(transfer, how) for how in hows]
        return await asyncio.gather(*futures, return_exceptions=True)

    async with Engine([service]) as engine:
        calls = [engine.call(pay_all, how) for how in ("undeclared", "refused")]
        errors = await asyncio.gather(*calls, return_exceptions=True)
    assert [each.metadata for each in errors] == [MARK, {}]

"""With a codec, nodes store only the class, the code and the source locations of an error."""

from __future__ import annotations

import asyncio
from dataclasses import make_dataclass
from enum import Enum
from typing import Any

import pytest

from holdfast import (
    Client,
    Context,
    ObjectContext,
    RetryPolicy,
    Service,
    TerminalError,
    VirtualObject,
    Workflow,
    WorkflowContext,
)
from holdfast._calls.error_texts import decode_text, encode_text, frames_and_classes
from holdfast._handler.attempt.coded_errors import CodedErrors
from holdfast._handler.journal import journal
from holdfast._handler.journal.rules import CODED_ERROR_RULES, rules_field
from holdfast.codec import PLAINTEXT
from holdfast.testing import Engine, HandlerFailed
from holdfast.testing._driver import EngineConnection
from holdfast_proto import protocol_pb2 as pb
from tests.sdk.testing.scrambled_codec import SECRET, Scrambled, stored_bytes

shop = Service("shop")
order = Workflow("order")
TWICE = RetryPolicy(max_attempts=2)
reported: list[TerminalError] = []


def crash(card: str) -> None:
    try:
        raise KeyError(card)
    except KeyError as error:
        raise ValueError(f"no such card:\n{card}") from error


def decline(card: str) -> None:
    raise TerminalError(f"declined: {card}", code=402, card=card)


@shop.handler
async def refuses(ctx: Context, card: str) -> None:
    decline(card)


@shop.handler
async def has_failing_step(ctx: Context, card: str) -> None:
    await ctx.run(decline, card)


@shop.handler
async def gives_up_beside_a_step(ctx: Context, card: str) -> None:
    await asyncio.gather(ctx.step(retry=TWICE)(crash, card), ctx.sleep(100))


@shop.handler(retry=TWICE, on_max_attempts="fail")
async def crashes(ctx: Context, card: str) -> None:
    crash(card)


@shop.handler
async def passes_on(ctx: Context, card: str) -> None:
    await ctx.call(refuses, card)


@shop.handler
async def rejects(ctx: Context, card: str) -> None:
    answer = ctx.awakeable(str)
    ctx.reject_awakeable(answer.id, card)
    await answer


@shop.handler(batch=2, max_wait="1s")
async def each_refused(ctx: Context, cards: list[str]) -> list[TerminalError | None]:
    return [TerminalError(card) for card in cards]


@shop.handler
async def report(ctx: Context, card: str, error: TerminalError) -> None:
    reported.append(error)


@shop.handler(on_failure=report)
async def is_reported(ctx: Context, card: str) -> None:
    decline(card)


@order.main
async def run(ctx: WorkflowContext) -> None:
    await ctx.handle_updates([], until=lambda: False)


@order.update
async def pay(ctx: WorkflowContext, variables: list[str], card: str) -> None:
    decline(card)


@pytest.mark.parametrize(
    "handler", [refuses, has_failing_step, gives_up_beside_a_step, crashes, passes_on, rejects, each_refused]
)
async def test_only_a_client_with_the_codec_reads_the_message(handler) -> None:
    async with Engine([shop], codec=Scrambled()) as engine:
        sent = await engine.send(handler, SECRET)
        with pytest.raises(TerminalError, match=SECRET) as failure:
            await sent.result()
        assert "<encoded" not in failure.value.message
        assert SECRET in (await sent.status()).error.message
        assert SECRET.encode() not in stored_bytes(engine)


async def test_class_and_place_stay_plain() -> None:
    async with Engine([shop], codec=Scrambled()) as engine:
        sent = await engine.send(crashes, SECRET)
        with pytest.raises(TerminalError):
            await sent.result()
        assert b"<encoded ValueError:" in stored_bytes(engine)
        assert b", in crash\n" in stored_bytes(engine)


async def test_failure_handler_reads_message_and_metadata() -> None:
    async with Engine([shop], codec=Scrambled()) as engine:
        with pytest.raises(TerminalError) as failure:
            await engine.call(is_reported, SECRET)
        await engine.advance(1)
        for error in (failure.value, reported.pop()):
            assert (error.code, error.message, error.metadata["card"]) == (402, f"declined: {SECRET}", SECRET)
        assert SECRET.encode() not in stored_bytes(engine)


async def test_caller_without_the_codec_reads_its_own_failure() -> None:
    async with Engine([shop, order], codec=Scrambled()) as engine:
        await engine.send(run["a"])
        with pytest.raises(TerminalError, match=SECRET):
            await engine.call(pay["a"], SECRET)
        assert SECRET.encode() not in stored_bytes(engine)

        plain = Client(connection=EngineConnection(engine._driver), codec=PLAINTEXT)
        for handler in (has_failing_step, pay["a"]):
            with pytest.raises(TerminalError, match="declined: 7"):
                await plain.call(handler, "7")


async def test_journal_of_earlier_rules_keeps_plain_messages_for_the_previous_sdk(monkeypatch) -> None:
    monkeypatch.setattr(journal, "CURRENT_RULES", CODED_ERROR_RULES - 1)
    monkeypatch.setattr(journal, "RULES_FIELD", rules_field(CODED_ERROR_RULES - 1))
    async with Engine([shop], codec=Scrambled()) as engine:
        for handler in (has_failing_step, crashes, each_refused):
            with pytest.raises(TerminalError, match=SECRET):
                await engine.call(handler, SECRET)
        assert b"<encoded" not in stored_bytes(engine)


def test_quoted_message_keeps_its_stored_form() -> None:
    errors, cause, ending = CodedErrors(Scrambled()), pb.Failure(message="no"), pb.Failure(message="it said no to us")
    errors.encode_failure(cause)
    errors.encode_failure(ending)
    assert cause.message in ending.message
    assert decode_text(Scrambled(), ending.message) == "it said no to us"


@pytest.mark.parametrize("text", ["", "é" * 1_234, "<encoded:AAAA>", "two\nlines"])
def test_text_is_decoded_within_another(text: str) -> None:
    assert (
        decode_text(Scrambled(), f"[500] {encode_text(Scrambled(), text, 'KeyError')}; more") == f"[500] {text}; more"
    )


def test_text_that_a_node_has_cut_keeps_its_start() -> None:
    assert decode_text(Scrambled(), encode_text(Scrambled(), "x" * 2_000)[:1_000]) == "x" * 500 + "..."


def test_traceback_loses_its_messages_and_its_source() -> None:
    frame = '  File "shop.py", line 3, in pay\n'
    trace = f"Traceback (most recent call last):\n{frame}    pay('ada')\nshop.Declined: ada\nada\n"
    assert frames_and_classes(trace) == f"Traceback (most recent call last):\n{frame}shop.Declined\n"


@pytest.mark.parametrize("is_signal", [False, True])
async def test_report_of_a_wait_quotes_no_value(is_signal: bool) -> None:
    def release(cards: list[str]) -> tuple[Service, Any, type]:
        kind = make_dataclass("Payment", [("card", Enum("Card", {card: card for card in cards}, type=str))])

        async def pay(ctx, payment):
            await ctx.signal("paid", kind)

        pay.__annotations__ = {"ctx": Context, "payment": kind}
        service = Service("till")
        return service, service.handler(pay), kind

    (till, pay, payment), (_, newer_pay, newer_payment) = release(["cash"]), release(["cash", SECRET])
    async with Engine([till], codec=Scrambled()) as engine:
        run = await (engine.send(pay, payment("cash")) if is_signal else engine.send(newer_pay, newer_payment(SECRET)))
        if is_signal:
            await engine.signal(run.id, "paid", newer_payment(SECRET))
        with pytest.raises(HandlerFailed, match="does not fit"):
            await run.result()
        [failure] = [each.last_failure async for each in engine.invocations()]
        assert "does not fit" in failure
        assert SECRET.encode() not in stored_bytes(engine)


WRITES = {
    "state": lambda ctx, text: ctx.set("card", text),
    "send": lambda ctx, text: ctx.options(delay="1h").send(refuses, text),
    "identity": lambda ctx, text: ctx.step(identity=text)(int),
}


@pytest.mark.parametrize("write", WRITES)
async def test_only_the_log_has_the_values_of_a_mismatch(write: str, caplog) -> None:
    def release(label: str) -> VirtualObject:
        wallet = VirtualObject("wallet")

        @wallet.handler
        async def save(ctx: ObjectContext) -> None:
            WRITES[write](ctx, f"{SECRET} {label}")
            await ctx.sleep(60)

        return wallet

    async with Engine([release("old"), shop], codec=Scrambled()) as engine:
        run = await engine.send_by_name("wallet", "save", key="ada")
        await engine.advance(1)
        await engine.deploy([release("new"), shop], take_over=True)
        with pytest.raises(HandlerFailed, match=f"{SECRET} old"):
            await run.result()
        [failure] = [each.last_failure async for each in engine.invocations() if each.id == run.id]
        assert "does not match the journal" in failure
        assert SECRET.encode() not in stored_bytes(engine)
    assert f"{SECRET} old" in caplog.text

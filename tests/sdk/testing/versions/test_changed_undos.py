"""A replay notices that a refund would get another reference than its charge had."""

import uuid
from contextlib import nullcontext
from dataclasses import dataclass, make_dataclass
from datetime import UTC, datetime

import pytest

from holdfast import Context, TerminalError, Workflow, WorkflowContext, saga
from holdfast._handler.attempt.environment import AttemptEnvironment
from holdfast._handler.journal.rules import FIT_RULES
from holdfast._handler.sameness.texts import checksums_of
from holdfast.replaying import replay
from holdfast.testing import Engine, HandlerFailed
from holdfast_partition_processor.invoker.attempt import attempt_opening
from tests.sdk.testing.recordings import app, recording
from tests.sdk.testing.steps.test_step_identity import run_across

CHANGED = "shares with the undo"
refunds = []


@dataclass
class Payment:
    reference: str


class Reversing:
    def encode(self, content: bytes) -> bytes:
        return content[::-1]

    decode = encode


def charge(*arguments) -> None: ...


def refund(*arguments) -> None:
    refunds.append(arguments)


def paying(shared, own=lambda: (), mailed=lambda drawn: "o-1", undo_first=True, commits=False, **options):
    async def code(ctx: Context) -> str:
        try:
            async with saga(ctx) as steps:
                arguments = shared(drawn := str(ctx.uuid()))
                if undo_first:
                    steps.undo(refund, *arguments)
                await ctx.step(**options)(charge, *arguments, *own())
                if not undo_first:
                    steps.undo(refund, *arguments)
                await (steps.commit if commits else ctx.run)(len, mailed(drawn))
                await ctx.sleep(60)
                raise TerminalError("rejected")
        except TerminalError as error:
            return error.message

    refunds.clear()
    return code


def plain(drawn):
    return (drawn,)


def prefixed(drawn):
    return ("pay-" + drawn,)


HARMFUL = {
    "prefix": (paying(plain), paying(prefixed)),
    "field": (paying(lambda drawn: [Payment(drawn)]), paying(lambda drawn: [Payment("pay-" + drawn)])),
    "undo after its step": (paying(plain, undo_first=False), paying(prefixed, undo_first=False)),
    "beside a rotated key": (paying(lambda drawn: ["spring", drawn]), paying(lambda drawn: ["summer", f"pay-{drawn}"])),
    "instead of a constant": (paying(lambda _: ["pay-o-1"]), paying(plain)),
}
Extended = make_dataclass("Payment", [("reference", str), ("currency", str, "EUR")])
UUID_KEYS = [str(uuid.UUID(int=number, version=4)) for number in (1, 2)]
HARMLESS = {
    "rotated key": (paying(lambda drawn: ["spring", drawn]), paying(lambda drawn: ["summer", drawn])),
    "rotated key that is a UUID": tuple(paying(lambda drawn, key=key: [key, drawn]) for key in UUID_KEYS),
    "rotated key and a new argument": (paying(lambda _: ["spring"]), paying(lambda drawn: ["summer", drawn])),
    "new field": (paying(lambda drawn: [Payment(drawn)]), paying(lambda drawn: [Extended(drawn)])),
    "new argument": (paying(plain), paying(lambda drawn: [drawn, "EUR"])),
    "dropped argument": (paying(lambda drawn: [drawn, "EUR"]), paying(plain)),
    "other type": (paying(plain), paying(lambda drawn: [uuid.UUID(drawn)])),
    "not shared": (paying(plain, lambda: [uuid.uuid4()]),) * 2,
    "timestamp": (paying(lambda drawn: [drawn, datetime.now(UTC).isoformat()]),) * 2,
    "committed": (paying(plain, commits=True), paying(prefixed, commits=True)),
    "identity": (paying(plain), paying(prefixed, identity="o-1")),
    "step without an undo": (paying(lambda _: ["p-1"]), paying(lambda _: ["p-1"], mailed=lambda _: "p-1")),
}


@pytest.mark.parametrize("change", HARMFUL)
async def test_a_changed_reference_is_a_mismatch_before_the_undo_runs(change):
    refunds.clear()
    with pytest.raises(HandlerFailed, match=CHANGED):
        await run_across(*HARMFUL[change])
    assert not refunds


@pytest.mark.parametrize("change", HARMLESS)
async def test_other_changes_are_free(change):
    assert await run_across(*HARMLESS[change]) == "rejected"


def ordering(text):
    orders = Workflow("orders")

    @orders.main
    async def place(ctx: WorkflowContext, customer: str) -> None:
        async with saga(ctx) as steps:
            steps.undo(refund, text(ctx, customer))
            await ctx.run(charge, text(ctx, customer))
            await ctx.sleep(60)
            await ctx.run(len, "parcel")

    return orders


@pytest.mark.parametrize(
    ("text", "is_reference"),
    [
        (lambda ctx, customer: ctx.id, True),
        (lambda ctx, customer: f"order_{ctx.key}", True),
        (lambda ctx, customer: customer, True),
        (lambda ctx, customer: f"secret4{ctx.key}1", False),
    ],
)
async def test_only_a_text_with_a_value_of_the_invocation_is_a_reference(text, is_reference):
    async with Engine([ordering(text)]) as engine:
        run = await engine.send_by_name("orders", "place", UUID_KEYS[0], key="7")
        await engine.advance(1)
        await engine.deploy([ordering(lambda *given: "new-" + text(*given))], take_over=True)
        with pytest.raises(HandlerFailed, match=CHANGED) if is_reference else nullcontext():
            await run.result()


@pytest.mark.filterwarnings("ignore:uuid.uuid4.. in handler:holdfast.ReplayWarning")
async def test_a_random_reference_gets_a_warning_in_a_test_that_undoes_nothing(caplog):
    async def code(ctx: Context) -> None:
        async with saga(ctx) as steps:
            reference = str(uuid.uuid4())
            steps.undo(lambda: refund(reference))
            await ctx.run(lambda: charge(reference))
            await steps.commit(len, "parcel")

    async with Engine([app(code)]) as engine:
        await engine.call_by_name("app", "code")
    assert CHANGED in caplog.text


@pytest.mark.parametrize("codec", [None, Reversing()])
def test_an_offline_replay_notices_it_and_a_codec_hides_the_checksums(codec):
    before, after = HARMFUL["beside a rotated key"]
    recorded = recording(before, ends=False, codec=codec)
    assert replay([app(before)], recorded, codec=codec).end == "waits"
    assert CHANGED in replay([app(after)], recorded, codec=codec).message
    [checksum] = checksums_of(charge, ["spring"], {})
    assert (checksum in recorded.SerializeToString()) == (codec is None)


@pytest.fixture
def as_served(monkeypatch):
    monkeypatch.setattr(
        "holdfast.testing._app.AttemptEnvironment",
        lambda *args, is_strict, **options: AttemptEnvironment(*args, **options),
    )


@pytest.mark.usefixtures("as_served")
async def test_a_served_app_stops_before_the_undo_too():
    with pytest.raises(HandlerFailed, match=CHANGED):
        await run_across(paying(plain), paying(prefixed))


@pytest.mark.usefixtures("as_served")
async def test_a_served_app_warns_and_goes_on_under_earlier_rules(monkeypatch, caplog):
    rules = dict.fromkeys(attempt_opening.SDK_RULES_BY_FORMAT, FIT_RULES - 1)
    monkeypatch.setattr(attempt_opening, "SDK_RULES_BY_FORMAT", rules)
    assert await run_across(paying(plain), paying(prefixed)) == "rejected"
    assert CHANGED in caplog.text


async def test_a_step_that_recorded_no_texts_replays(monkeypatch):
    monkeypatch.setattr("holdfast._handler.features.sagas.attempt_sagas.texts_field", lambda _: b"")
    assert await run_across(paying(plain), paying(plain)) == "rejected"

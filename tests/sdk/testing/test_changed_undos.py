"""A replay notices that a refund would get another reference than its charge had."""

import uuid
from dataclasses import dataclass, make_dataclass
from datetime import UTC, datetime

import pytest

from holdfast import Context, TerminalError, saga
from holdfast._handler.environment import AttemptEnvironment
from holdfast._handler.journal.step_texts import checksums_of
from holdfast.replaying import replay
from holdfast.testing import Engine, HandlerFailed
from tests.sdk.testing.test_replaying import app, recording
from tests.sdk.testing.test_step_identity import run_across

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
    "text of another step": (paying(lambda _: ["pay-o-1"]), paying(lambda _: ["o-1"])),
}
Extended = make_dataclass("Payment", [("reference", str), ("currency", str, "EUR")])
HARMLESS = {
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


async def test_a_random_reference_fails_a_test_that_undoes_nothing():
    async def code(ctx: Context) -> None:
        async with saga(ctx) as steps:
            reference = str(uuid.uuid4())
            steps.undo(lambda: refund(reference))
            await ctx.run(lambda: charge(reference))
            await steps.commit(len, "parcel")

    async with Engine([app(code)]) as engine:
        with pytest.raises(HandlerFailed, match=CHANGED):
            await engine.call_by_name("app", "code")


@pytest.mark.parametrize("codec", [None, Reversing()])
def test_an_offline_replay_notices_it_and_a_codec_hides_the_checksums(codec):
    before, after = HARMFUL["text of another step"]
    recorded = recording(before, ends=False, codec=codec)
    assert replay([app(before)], recorded, codec=codec).end == "waits"
    assert CHANGED in replay([app(after)], recorded, codec=codec).message
    [checksum] = checksums_of(charge, ["pay-o-1"], {})
    assert (checksum in recorded.SerializeToString()) == (codec is None)


async def test_a_served_app_warns_and_goes_on(monkeypatch, caplog):
    monkeypatch.setattr(
        "holdfast.testing._app.AttemptEnvironment",
        lambda *args, is_strict, **options: AttemptEnvironment(*args, **options),
    )
    assert await run_across(paying(plain), paying(prefixed)) == "rejected"
    assert CHANGED in caplog.text


async def test_a_step_that_recorded_no_texts_replays(monkeypatch):
    monkeypatch.setattr("holdfast._handler.context.texts_field", lambda _: b"")
    assert await run_across(paying(plain), paying(plain)) == "rejected"

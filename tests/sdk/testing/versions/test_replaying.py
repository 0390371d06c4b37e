"""Offline replay: its report for code that matches a journal, and for code that does not."""

from __future__ import annotations

import asyncio
from dataclasses import field, make_dataclass

import pytest

from holdfast import Context, Service
from holdfast.replaying import NotReplayable, replay
from holdfast_proto import admin_pb2
from tests.sdk.testing.recordings import Code, app, ran, recording


def step(name: str) -> str:
    ran.append(name)
    return name * 2


async def before(ctx: Context) -> str:
    first = await ctx.run(step, "a")
    await ctx.sleep(3600)
    both = await asyncio.gather(ctx.run(step, "b"), ctx.run(step, "c"))
    return first + "".join(both)


async def waits(ctx: Context) -> str:
    return await ctx.run(step, "a") + await ctx.awakeable(str)


def test_matching_code_is_listed_line_by_line_and_runs_no_step() -> None:
    replayed = replay([app(before)], recording(before))
    assert (replayed.end, replayed.target, ran) == ("ended", "app/code", [])
    assert [(line.command, line.result) for line in replayed.lines] == [
        ('run "step"', '"aa"'),
        ("sleep", "done"),
        ('run "step"', '"bb"'),
        ('run "step"', '"cc"'),
        ("the result", '"aabbcc"'),
    ]
    first = before.__code__.co_firstlineno
    assert [line.where.rpartition(":")[2] for line in replayed.lines] == [
        *(f"{first + offset}, in before" for offset in (1, 2, 3, 3)),
        "",
    ]


async def receives_signals(ctx: Context) -> str:
    ctx.send_signal(ctx.id, "news", "x")
    return await ctx.signal("news", str) + await ctx.signal("news", str)


def test_received_and_pending_signals_are_distinguished() -> None:
    replayed = replay([app(receives_signals)], recording(receives_signals, ends=False))
    assert [line.result for line in replayed.lines] == ['"x"', "came", ""]


def test_unfinished_invocation_reports_what_it_awaits() -> None:
    replayed = replay([app(waits)], recording(waits, ends=False))
    assert replayed.end == "waits"
    assert "it waits for awakeable, in" in replayed.message


def mail() -> None: ...


async def reminds(ctx: Context) -> str:
    await ctx.run(mail)
    return await ctx.awakeable(str)


def test_step_that_returned_none_is_shown_as_done() -> None:
    replayed = replay([app(reminds)], recording(reminds, ends=False))
    assert [line.result for line in replayed.lines] == ["done", ""]
    assert "mail" not in replayed.message


async def goes_on(ctx: Context) -> str:
    await ctx.run(step, "a")
    return await ctx.run(step, "new")


async def differs(ctx: Context) -> str:
    await ctx.run(step, "a")
    return await ctx.awakeable(str)


async def fails(ctx: Context) -> str:
    raise KeyError(await ctx.run(step, "a"))


async def patched(ctx: Context) -> str:
    first = await ctx.run(step, "a")
    if ctx.patched("no b"):
        return first
    await ctx.sleep(3600)
    both = await asyncio.gather(ctx.run(step, "b"), ctx.run(step, "c"))
    return first + "".join(both)


def test_patched_code_matches_old_and_new_journals() -> None:
    replayed = replay([app(patched)], recording(before))
    assert replayed.end == "ended"
    assert ('patched "no b"', "no") in [(line.command, line.result) for line in replayed.lines]
    replayed = replay([app(patched)], recording(patched))
    assert replayed.end == "ended"
    assert ('patched "no b"', "yes") in [(line.command, line.result) for line in replayed.lines]


@pytest.mark.parametrize(
    ("recorded", "ends", "now", "end", "message"),
    [
        (waits, False, patched, "goes on", 'the journal ends here; next comes patched "no b", in '),
        (waits, False, goes_on, "goes on", 'next it runs "step"'),
        (before, True, differs, "differs", "recorded command 2, sleep"),
        (before, True, fails, "failed", "KeyError: 'aa'"),
    ],
)
def test_changed_code_reports_how_the_replay_ends(
    recorded: Code, ends: bool, now: Code, end: str, message: str
) -> None:
    replayed = replay([app(now)], recording(recorded, ends))
    assert replayed.end == end
    assert message in replayed.message
    assert replayed.as_recorded == (end == "goes on")
    assert ran == []


class Reversed:
    def encode(self, data: bytes) -> bytes:
        return data[::-1]

    def decode(self, data: bytes) -> bytes:
        return data[::-1]


class OtherKey(Reversed):
    def decode(self, data: bytes) -> bytes:
        raise ValueError("wrong key")


def test_a_journal_that_was_encoded_needs_its_codec() -> None:
    """A replay of ``FILE:ATTRIBUTE`` has no codec, which must not be reported as a mismatch."""
    encoded = recording(before, codec=Reversed())
    assert replay([app(before)], encoded, codec=Reversed()).end == "ended"
    without = replay([app(before)], encoded)
    assert (without.end, without.lines) == ("failed", [])
    assert "was encoded by a codec, but the replay has none" in without.message
    assert "wrong key" in replay([app(before)], encoded, codec=OtherKey()).message


@pytest.mark.parametrize(
    ("fields", "end"), [(["owner", "balance"], "failed"), (["owner"], "ended"), (["owner", "credit", "note"], "ended")]
)
def test_a_renamed_field_is_named_unlike_an_added_or_a_removed_one(fields: list[str], end: str) -> None:
    def code(names: list[str]) -> Code:
        wallet = make_dataclass("Wallet", [(name, str, field(default="")) for name in names])

        async def opens(ctx: Context) -> str:
            return (await ctx.step(type=wallet)(wallet, "Ada", "100")).owner

        return opens

    replayed = replay([app(code(fields))], recording(code(["owner", "credit"])))
    assert replayed.end == end
    assert ("`credit`" in replayed.message and "`balance`" in replayed.message) == (end == "failed")


def test_an_app_without_the_handler_is_refused() -> None:
    other = Service("other")
    other.handler(before)
    with pytest.raises(NotReplayable, match="ran app/code, and the app serves only other/before"):
        replay([other], recording(before))


def awaits_signals(*names: str, sent: tuple[str, ...] = ()) -> Code:
    async def code(ctx: Context) -> str:
        for name in sent:
            ctx.send_signal(ctx.id, name, "x")
        return "".join([await ctx.signal(name, str) for name in names])

    return code


def in_status(
    detail: admin_pb2.InvocationDetail, status: admin_pb2.InvocationStatus.ValueType, signal: str
) -> admin_pb2.InvocationDetail:
    """Return the recording as a node gives it once it has learned that the handler waits for ``signal``."""
    detail.invocation.status = status
    del detail.awaiting[:]
    detail.awaiting.add(signal=signal)
    return detail


@pytest.mark.parametrize("status", [admin_pb2.RUNNING, admin_pb2.SUSPENDED])
def test_a_renamed_signal_differs(status: admin_pb2.InvocationStatus.ValueType) -> None:
    code = awaits_signals("paid", sent=("early",))
    recorded = in_status(recording(code, ends=False), status, "paid")
    assert replay([app(code)], recorded).end == "waits"
    renamed = replay([app(awaits_signals("settled", sent=("early",)))], recorded)
    assert (renamed.end, 'signal "paid"' in renamed.message, 'signal "settled"' in renamed.message) == (
        "differs", True, True
    )  # fmt: skip


def test_a_signal_that_was_renamed_after_it_was_read_differs() -> None:
    recorded = recording(awaits_signals("paid", sent=("paid",)))
    assert replay([app(awaits_signals("settled", sent=("paid",)))], recorded).end == "differs"


def test_a_suspended_invocation_must_wait_for_the_same_signal_again() -> None:
    recorded = recording(awaits_signals("paid", "paid", sent=("paid",)), ends=False)
    in_status(recorded, admin_pb2.SUSPENDED, "paid")
    assert replay([app(awaits_signals("paid", "settled", sent=("paid",)))], recorded).end == "differs"


@pytest.mark.parametrize("status", [admin_pb2.RUNNING, admin_pb2.SUSPENDED])
def test_a_journal_may_be_ahead_of_the_reported_wait(status: admin_pb2.InvocationStatus.ValueType) -> None:
    code = awaits_signals("paid", "shipped", sent=("paid",))
    recorded = in_status(recording(code, ends=False), status, "paid")
    if status == admin_pb2.SUSPENDED:
        recorded.invocation.journal_size -= 1  # The signal arrived while the journal's pages were read.
    assert replay([app(code)], recorded).end == "waits"

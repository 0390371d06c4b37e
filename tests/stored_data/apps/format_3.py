"""A list, a step's progress, back-off and typed exception, a step that runs at most once, a job and the audit log."""

from __future__ import annotations

from typing import TYPE_CHECKING

from holdfast import (
    Context,
    ObjectContext,
    OutcomeUnknown,
    RetryPolicy,
    Service,
    VirtualObject,
    last_progress,
    record_progress,
)
from tests.stored_data.apps.ledger import HOUR, IS_SECOND_LIFE, MONTH, effect, hang

if TYPE_CHECKING:
    from tests.stored_data.round import Round

SERVICES = desk, rooms = Service("desk"), VirtualObject("rooms")


@rooms.handler
async def post(ctx: ObjectContext, text: str) -> list[str]:
    messages = ctx.state_list("messages", str)
    messages.append(text)
    messages.keep_last(3)
    return await messages.read()


@rooms.handler
async def doze(ctx: ObjectContext) -> None:
    await ctx.sleep(MONTH)


async def export(who: str) -> int:
    if not IS_SECOND_LIFE:
        await record_progress(7)
    await hang(who, "export")
    return last_progress(int, 0)


@desk.handler
async def resume(ctx: Context, who: str) -> int:
    return await ctx.run(export, who)


@desk.handler
async def once(ctx: Context, who: str) -> str:
    try:
        await ctx.step(at_most_once=True)(hang, who, "wire")
    except OutcomeUnknown:
        return "unknown"
    return "wired twice"


def connect(who: str) -> None:
    effect(who, "tries-connect")
    if not IS_SECOND_LIFE:
        raise ConnectionError("not yet")


@desk.handler
async def retry(ctx: Context, who: str) -> None:
    await ctx.step(retry=RetryPolicy(initial_interval=HOUR / 2, max_interval=HOUR / 2))(connect, who)


class Declined(Exception):
    def __init__(self, reason: str) -> None:
        super().__init__(reason)
        self.reason = reason


def decline(who: str) -> None:
    effect(who, "declines")
    raise Declined("no funds")


@desk.handler
async def typed(ctx: Context, who: str) -> str:
    try:
        await ctx.step(raises=Declined)(decline, who)
    except Declined as error:
        await ctx.sleep(HOUR)
        return error.reason
    return "accepted"


def begin(work: Round) -> None:
    who = work.name
    for text in "abcd":
        work.call(f"/rooms/{who}/post", text)
    for name in ("resume", "once", "retry", "typed"):
        work.send(name, f"/desk/{name}", who)
    for number in range(2):
        work.send(f"doze-{number}", f"/rooms/{who}-{number}/doze")
    work.holdfast("invocations", "kill", "--service", "rooms", "--handler", "doze", "--yes")
    work.wait_for("tries-export", "tries-wire", "tries-connect", "declines")


def finish(work: Round) -> None:
    assert work.call(f"/rooms/{work.name}/post", "e") == ["c", "d", "e"]
    assert [work.result(name) for name in ("resume", "once", "retry", "typed")] == [7, "unknown", None, "no funds"]
    work.expect("tries-export", "tries-connect")
    assert [work.status(f"doze-{number}") for number in range(2)] == [409, 409]
    assert "kill" in str(work.sql("SELECT * FROM audit_log")).lower()

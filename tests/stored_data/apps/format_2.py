"""Calls that share a command, a schedule, a limit's queue, attributes, a stream, a checkpoint and expiring state."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from typing import TYPE_CHECKING

from holdfast import Context, Limit, ObjectContext, Service, SharedContext, VirtualObject, emit
from tests.stored_data.apps.format_1 import gather_until_cancelled
from tests.stored_data.apps.ledger import HOUR, MONTH, effect

if TYPE_CHECKING:
    from tests.stored_data.round import Round

SERVICES = jobs, sessions = Service("jobs"), VirtualObject("sessions")
BURST = 12


@sessions.handler
async def sign_in(ctx: ObjectContext) -> None:
    ctx.set("hour", "kept", ttl=HOUR)
    ctx.set("month", "kept", ttl=MONTH)


@sessions.shared
async def read(ctx: SharedContext) -> list[str]:
    return [await ctx.get(name, str, "expired") for name in ("hour", "month")]


@jobs.handler
async def tick(ctx: Context) -> None:
    await ctx.run(effect, "tables", "tick")


jobs.schedule(tick, every="1h")


@jobs.handler
async def quick(ctx: Context, who: str, number: int) -> int:
    await ctx.run(effect, who, "quick", number)
    return 2 * number


@jobs.handler(limit=Limit(1, "gate"))
async def gated(ctx: Context, who: str, number: int) -> None:
    ctx.set_attributes(customer=f"{who}-{number}")
    await ctx.run(effect, who, "gated", number)
    if (who, number) == ("tables", 0):
        await ctx.signal("go", str)


async def say(text: str) -> None:
    for word in text.split():
        await emit(word)


@jobs.handler
async def tell(ctx: Context, who: str, is_continued: bool) -> None:
    if not is_continued:
        await ctx.run(say, "one two")
        await ctx.checkpoint(who, True)
    await ctx.emit("three")
    await ctx.run(effect, who, "told")
    await ctx.signal("go", str)
    await ctx.run(say, "four")


@jobs.handler
async def renewed(ctx: Context, who: str, is_continued: bool) -> str:
    """After its checkpoint, it runs under today's rules."""
    return await gather_until_cancelled(ctx, who, takes_checkpoint=not is_continued)


def burst(work: Round) -> list[int]:
    def call(number: int) -> int:
        return work.call("/jobs/quick", {"who": work.name, "number": number}, key=f"quick-{number}")

    with ThreadPoolExecutor(BURST) as pool:
        return list(pool.map(call, range(BURST)))


def begin(work: Round) -> None:
    who = work.name
    burst(work)
    work.call(f"/sessions/{who}/sign_in")
    work.send("gated-0", "/jobs/gated", {"who": who, "number": 0})
    work.of_round("tables").wait_for("gated")
    work.send("gated-1", "/jobs/gated", {"who": who, "number": 1})
    work.send("tell", "/jobs/tell", {"who": who, "is_continued": False})
    work.send("renewed", "/jobs/renewed", {"who": f"{who}.renewed", "is_continued": False})
    work.part("renewed").wait_for("waits")
    work.cancel("renewed")
    work.part("renewed").wait_for("returned" if work.rules == 0 else "raised")
    work.wait_for("told")


def finish(work: Round) -> None:
    who = work.name
    assert burst(work) == list(range(0, 2 * BURST, 2))
    assert work.call(f"/sessions/{who}/read") == ["expired", "kept"]

    if who == "tables":
        work.wait_for("tick")
        assert work.ids["gated-0"] in work.holdfast("invocations", "list", "--attribute", "customer=tables-0", "--json")
        work.signal("gated-0")  # The queue's order is open: a holder returns its permit while its app is absent.
    assert [work.status("gated-0"), work.status("gated-1")] == [200, 200]
    work.expect("gated", "tick" if who == "tables" else "gated")

    work.signal("tell")
    assert work.status("tell") == 200
    assert work.stream("tell")[:4] == ["one", "two", "three", "four"]

    work.signal("renewed")
    again = work.part("renewed")
    again.wait_for("waits", "waits")
    work.cancel("renewed")
    again.wait_for(*["raised"] * (1 if work.rules == 0 else 2))
    work.signal("renewed")
    assert work.result("renewed") == "raised"
    again.expect("waits", "raised")

"""An approval with a daily reminder, escalation to the boss after three days, and rejection after a week.

While the workflow waits, it uses no process's memory, and the app can be redeployed at any time.

``holdfast dev examples.approval.app:services`` serves it; ``python -m examples.approval`` shows what it does.
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass

from examples.approval.mail import Mailbox, mailbox
from holdfast import Workflow, WorkflowContext, WorkflowSharedContext, needs

DAY = 24 * 3600
BOSS_AFTER_DAYS = 3
DAYS_MAX = 7

approval = Workflow("approval")


@dataclass(frozen=True)
class Request:
    what: str
    approver: str
    boss: str


@dataclass(frozen=True)
class Decision:
    granted: bool
    by: str


@approval.main
async def ask(ctx: WorkflowContext, request: Request) -> Decision:
    """The workflow's key is the number of the request."""
    for day in range(DAYS_MAX):
        to = request.approver if day < BOSS_AFTER_DAYS else request.boss
        await ctx.run(write, to, f"{'please' if day == 0 else 'still waiting: please'} decide about {request.what}")
        try:
            async with asyncio.timeout(DAY):
                return await ctx.promise("decision", Decision)
        except TimeoutError:
            ctx.log.info("no decision on day %d", day + 1)
    return Decision(granted=False, by="the calendar")


@approval.handler
async def decide(ctx: WorkflowSharedContext, decision: Decision) -> None:
    """Record the decision; the link in the mail leads here. A second decision fails with 409."""
    await ctx.promise("decision", Decision).resolve(decision)


def write(to: str, text: str, box: Mailbox = needs(mailbox)) -> None:
    box.send(to, text)


services = [approval]

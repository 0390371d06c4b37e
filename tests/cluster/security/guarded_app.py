"""Private handlers with a public handler that starts them, and handlers that repeat a client's text."""

from __future__ import annotations

from holdfast import (
    Context,
    ObjectContext,
    RetryPolicy,
    Service,
    TerminalError,
    VirtualObject,
    Workflow,
    WorkflowContext,
    serve,
)

front, echo, payroll = Service("front"), VirtualObject("echo"), Workflow("payroll", private=True)


@payroll.main
async def run(ctx: WorkflowContext) -> str:
    return await ctx.signal("approve", str)


@front.handler(private=True)
async def audit(ctx: Context) -> str:
    return await ctx.signal("approve", str)


@front.handler
async def begin(ctx: Context, key: str) -> None:
    ctx.send(run[key])
    ctx.send(audit)


@echo.handler(retry=RetryPolicy(max_attempts=1))
async def crash(ctx: ObjectContext, text: str) -> None:
    ctx.log.warning("checking %s", text)
    raise ValueError(text)


@echo.handler
async def refuse(ctx: ObjectContext, text: str) -> None:
    raise TerminalError(text)


if __name__ == "__main__":
    serve([front, echo, payroll])

"""The commands that the node refuses, and a second app with the handlers for which they are meant."""

from __future__ import annotations

from typing import Any, NamedTuple

from holdfast import Context, Limit, ObjectContext, Service, VirtualObject, Workflow, WorkflowContext
from tests.programs.pairs.once import scenario as s

TARGETS: dict[s.Fault, str] = {
    "unknown_service": "mails/receipt",
    "unknown_handler": "desk/added",
    "unknown_workflow": "audits",
    "missing_key": "carts/empty",
    "surplus_key": "desk/file",
    "idempotency_key_for_run": "runs/main",
    "no_limit_value": "desk/report",
    "bad_priority": "desk/rush",
    "wrong_type": "desk/index",
}
"""Each fault has a callee of its own, so the node's message shows which one it has refused."""


class Callees(NamedTuple):
    services: list[Any]
    handlers: dict[str, Any]


def callees(is_complete: bool, has_codec: bool) -> Callees:
    """Return the second app. Its first version lacks a service, a handler and a workflow."""
    desk, mails, carts = Service("desk"), Service("mails"), VirtualObject("carts")
    runs, audits = Workflow("runs"), Workflow("audits")

    async def nothing(ctx: Context) -> None:
        pass

    async def main(ctx: WorkflowContext) -> None:
        pass

    @desk.handler(limit=Limit(2, "tenant:{headers.x-tenant}" if has_codec else "tenant:{input.tenant}"))
    async def report(ctx: Context, order: dict[str, str]) -> None:
        pass

    @desk.handler(debounce="1s", per="all")
    async def index(ctx: Context, page: int) -> None:
        pass

    @carts.handler
    async def empty(ctx: ObjectContext) -> None:
        pass

    desk.handler(name="file")(nothing)
    runs.main(main)
    handlers = {"desk/report": report, "desk/rush": desk.handler(name="rush")(nothing)}
    if not is_complete:
        return Callees([desk, carts, runs], handlers)
    handlers["desk/added"] = desk.handler(name="added")(nothing)
    handlers["mails/receipt"] = mails.handler(name="receipt")(nothing)
    handlers["audits/main"] = audits.main(main)
    return Callees([desk, carts, runs, mails, audits], handlers)


_STUBS = callees(is_complete=True, has_codec=False).handlers


def issue(ctx: Any, command: s.BadCommand, key: str, is_corrected: bool) -> Any:
    """Issue the command, and return its future if it is awaited. With ``is_corrected`` its data is valid.

    What only a call by name can get wrong is always sent, since the node answers such a call with an error."""
    match command.fault:
        case "unknown_workflow":
            ctx.send_signal(_STUBS["audits/main"][key], "sold")
        case "missing_key":
            ctx.send_by_name("carts", "empty", key=key if is_corrected else None)
        case "surplus_key":
            ctx.send_by_name("desk", "file", key=None if is_corrected else key)
        case "idempotency_key_for_run":
            ctx.options(idempotency_key=None if is_corrected else key).send_by_name("runs", "main", key=key + ctx.id)
        case "wrong_type":
            ctx.send_by_name("desk", "index", 7 if is_corrected else "seven")
        case fault:
            arguments, options = _typed_call(fault, is_corrected)
            if command.is_awaited:
                return ctx.options(**options).call(*arguments)
            ctx.options(**options).send(*arguments)
    return None


def _typed_call(fault: s.Fault, is_corrected: bool) -> tuple[tuple[Any, ...], dict[str, Any]]:
    """Return the handler with its arguments, and the call's options."""
    match fault:
        case "unknown_service":
            return (_STUBS["mails/receipt"],), {}
        case "unknown_handler":
            return (_STUBS["desk/added"],), {}
        case "no_limit_value":
            name = "tenant" if is_corrected else "id"
            return (_STUBS["desk/report"], {name: "7"}), {"headers": {f"x-{name}": "7"}}
    assert fault == "bad_priority"
    return (_STUBS["desk/rush"],), {"headers": {"x-holdfast-priority": "high" if is_corrected else "urgent"}}

"""The drill's app. It runs on this SDK and on the previous release's, and its steps sleep instead of using CPU.

Each step notes its beginning and its end in /shared/ledger. While the file /shared/crash-VERSION exists, each charge in
that version kills its process.
"""

import asyncio
import json
import os
import signal
import uuid
from dataclasses import dataclass, field

from holdfast import Context, ObjectContext, OutcomeUnknown, Service, VirtualObject, Workflow, WorkflowContext, serve

STEP_SECONDS = {"charge": 0.7, "book": 0.7, "notify": 0.1}
VERSION = os.environ.get("HOLDFAST_VERSION")
PROCESS = uuid.uuid4().hex
"""Process ids repeat, since each container counts its own."""

orders, accounts, carts = Service("orders"), VirtualObject("accounts"), Workflow("carts")


def note(event: str, step: str, order: str, reference: str) -> None:
    entry = {"event": event, "step": step, "order": order, "reference": reference}
    with open("/shared/ledger", "a") as ledger:
        ledger.write(json.dumps(entry | {"process": PROCESS, "version": VERSION}) + "\n")


async def act(step: str, order: str, reference: str) -> None:
    note("begin", step, order, reference)
    await asyncio.sleep(STEP_SECONDS[step])
    if step == "charge" and os.path.exists(f"/shared/crash-{VERSION}"):  # noqa: ASYNC240
        note("crash", step, order, reference)
        os.kill(os.getpid(), signal.SIGKILL)
    note("end", step, order, reference)


@orders.handler
async def place(ctx: Context, order: str, account: str) -> bool:
    """Return whether the customer is known to have been notified."""
    await ctx.step(name="charge")(act, "charge", order, str(ctx.uuid("charge")))
    await ctx.step(name="book")(act, "book", order, str(ctx.uuid("book")))
    await ctx.call(credit[account], 1)
    reference = str(ctx.uuid("notify"))
    note("reach", "notify", order, reference)  # The process may crash after the node has allowed the step to begin.
    try:
        await ctx.step(name="notify", at_most_once=True)(act, "notify", order, reference)
    except OutcomeUnknown:
        return False
    return True


@accounts.handler
async def credit(ctx: ObjectContext, points: int) -> int:
    total = await ctx.get("points", int, 0) + points
    ctx.set("points", total)
    return total


@dataclass
class Cart:
    items: list[int] = field(default_factory=list)
    is_closed: bool = False


@carts.main
async def fill(ctx: WorkflowContext) -> list[int]:
    cart = Cart()
    await ctx.handle_updates(cart, until=lambda: cart.is_closed)
    return cart.items


@carts.update
def add(ctx: WorkflowContext, cart: Cart, item: int) -> None:
    cart.items.append(item)


@carts.update
def close(ctx: WorkflowContext, cart: Cart) -> None:
    cart.is_closed = True


if __name__ == "__main__":
    serve([orders, accounts, carts])

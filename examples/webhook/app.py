"""A webhook whose events are verified, and booked exactly once however often they are delivered.

The sender signs the bytes of the body, as most do: ``x-signature: t=<seconds>,v1=<HMAC-SHA256 of "t.body">``. A handler
finds those bytes in ``ctx.body``, and the header in ``ctx.headers``.

``holdfast dev examples.webhook.app:services`` serves it; ``python -m examples.webhook`` shows what it does.
"""

from __future__ import annotations

import hashlib
import hmac
import os
from dataclasses import dataclass

from holdfast import Context, ObjectContext, Service, SharedContext, TerminalError, VirtualObject

SECRET = os.environ.get("WEBHOOK_SECRET", "not a secret").encode()
AGE_SECONDS_MAX = 300
"""The maximum age of a signature, which prevents replaying a recorded request later."""

webhooks = Service("webhooks")
account = VirtualObject("account", private=True)


@dataclass(frozen=True)
class Payment:
    id: str
    account: str
    cents: int


@webhooks.handler
async def received(ctx: Context, payment: Payment) -> None:
    """Respond as soon as the booking is certain to happen, because senders have short timeouts."""
    check(ctx.headers.get("x-signature", ""), ctx.body, ctx.now().timestamp())
    # The payment's id is the key: a payment that is reported again is the same booking.
    ctx.options(idempotency_key=payment.id).send(book[payment.account], payment)


def check(header: str, body: bytes, now: float) -> None:
    """Verify the signature, or raise TerminalError (401). This is a pure function, so it needs no step."""
    parts = dict(part.partition("=")[::2] for part in header.split(","))
    sent_at, signature = parts.get("t", ""), parts.get("v1", "")
    if not sent_at.isdecimal() or not hmac.compare_digest(sign(sent_at, body), signature):
        raise TerminalError("the signature is wrong", code=401)
    if abs(now - int(sent_at)) > AGE_SECONDS_MAX:
        raise TerminalError(f"signed more than {AGE_SECONDS_MAX} seconds ago", code=401)


def sign(sent_at: str, body: bytes) -> str:
    return hmac.new(SECRET, f"{sent_at}.".encode() + body, hashlib.sha256).hexdigest()


@account.handler
async def book(ctx: ObjectContext, payment: Payment) -> None:
    ctx.set("cents", await ctx.get("cents", int, 0) + payment.cents)


@account.shared(private=False)
async def balance(ctx: SharedContext) -> int:
    return await ctx.get("cents", int, 0)


services = [webhooks, account]

"""``python -m examples.webhook``: sends a valid event, a duplicate, a forgery, and a replayed request."""

from __future__ import annotations

import asyncio

from examples.webhook.app import Payment, balance, received, services, sign
from holdfast import TerminalError
from holdfast.testing import Engine


async def story() -> None:
    async with Engine(services) as engine:

        async def report(payment: Payment, signature: str) -> str:
            try:
                await engine.options(headers={"x-signature": signature}).call(received, payment)
            except TerminalError as error:
                return f"{error.code} {error}"
            return "200"

        payment = Payment("pay_1", "ada", 500)
        sent_at = str(int(engine.now.timestamp()))
        signature = f"t={sent_at},v1={sign(sent_at, received.encode_input(payment))}"
        print("reported:      ", await report(payment, signature))
        print("and again:     ", await report(payment, signature))
        print("forged:        ", await report(Payment("pay_2", "ada", 1_000_000), signature))
        await engine.advance("1h")
        print("an hour later: ", await report(payment, signature))
        print("balance of ada:", await engine.call(balance["ada"]))


if __name__ == "__main__":
    asyncio.run(story())

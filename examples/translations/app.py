"""Translations by a rate-limited model, shared fairly between customers even if one sends a whole book.

``holdfast dev examples.translations.app:services`` serves it; ``python -m examples.translations`` shows the order.
"""

from __future__ import annotations

from holdfast import Context, Limit, Service

model = Limit(20, "model", rate="4/m")
translations = Service("translations")
done: list[str] = []
"""The requests to the model, in order."""


@translations.handler(limit=model, fair="{input.customer}")
async def translate(ctx: Context, page: dict[str, str]) -> str:
    return await ctx.run(ask_model, page["customer"], page["text"])


async def ask_model(customer: str, text: str) -> str:
    done.append(f"{customer}: {text}")
    return text.upper()


services = [translations]

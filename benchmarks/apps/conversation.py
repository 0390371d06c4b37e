"""The app for `conversation.py`: a chat whose turns each add about 2.4 kB to the history, with answers of 1 kB."""

from __future__ import annotations

import os
from collections.abc import Sequence
from typing import Any

from holdfast import Context, emit, serve
from holdfast.agents import Approver, Conversation, Text, TurnResult, TurnRunner

WORDS = ["lorem "] * 167
METADATA = "m" * 1_330
"""A stand-in for the ids, timestamps and token counts that a framework stores with its messages."""


class PlainAgent:
    """An agent without a framework or a model server, so that the figures are Holdfast's own."""

    async def run_turn(self, ctx: Context, history: Sequence[Any], message: str, approve: Approver) -> TurnResult:
        async def model() -> str:
            for word in WORDS:
                await emit(Text(word, "0" * 12))
            return f"{len(history)} {''.join(WORDS)}"

        answer = await ctx.run(model)
        return TurnResult(answer, [{"content": message, "metadata": METADATA}, {"content": answer}])


def pydantic_ai_agent(model_url: str) -> TurnRunner:
    from pydantic_ai import Agent
    from pydantic_ai.models.openai import OpenAIChatModel
    from pydantic_ai.providers.openai import OpenAIProvider

    from holdfast.agents.pydantic_ai import durable

    return durable(Agent(OpenAIChatModel("scripted", provider=OpenAIProvider(base_url=model_url, api_key="none"))))


if __name__ == "__main__":
    url, window = os.environ.get("MODEL_URL"), os.environ.get("WINDOW")
    agent = pydantic_ai_agent(url) if url else PlainAgent()
    serve([Conversation("chat", agent, window=int(window) if window else None)])

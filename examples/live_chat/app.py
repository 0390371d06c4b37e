"""An agent that streams its answer to a page, which shows each word as it arrives.

Each sentence is a durable step that emits its words as the model generates them. After a crash, finished sentences
remain, and only the interrupted one is restarted.

``holdfast dev examples.live_chat.app:services`` serves it, and ``page.html`` beside this file is the page.
"""

from __future__ import annotations

from examples.live_chat.model import Model, keeper
from holdfast import Context, Service, emit, needs

agent = Service("live_chat")


@agent.handler
async def answer(ctx: Context, question: str) -> str:
    said: list[str] = []
    while sentence := await ctx.run(speak, question, said):
        said.append(sentence)
    return " ".join(said)


async def speak(question: str, said: list[str], model: Model = needs(keeper)) -> str:
    words: list[str] = []
    async for word in model.speak(question, said):
        await emit(word)
        words.append(word)
    return " ".join(words)


services = [agent]

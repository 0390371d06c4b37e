"""Compares a conversation with a program that passes each run all messages of the run before it."""

import asyncio

from pydantic_ai import Agent
from pydantic_ai.capabilities import ProcessHistory

from holdfast.agents import Conversation
from tests.agents.differential.chats import End, Program, calling, chat


@chat(calling(), ends=(End.SUCCESS,) * 6)
async def summaries_in_a_conversation(stage):
    summariser, messages = stage.durable(Agent(stage.model())), []

    async def summarise(history):
        if len(history) < 7:
            return history
        return [*(await summariser.run("Summarise.", message_history=history[:-1])).new_messages(), history[-1]]

    agent = Agent(stage.model(), instructions="Be brief.", capabilities=[ProcessHistory(summarise)])

    async def say(prompt):
        result = await agent.run(prompt, message_history=messages)
        messages[:] = result.all_messages()
        return result.output

    yield Program(Conversation("chat", stage.durable(agent)) if stage.is_durable else say, lambda: asyncio.sleep(0))

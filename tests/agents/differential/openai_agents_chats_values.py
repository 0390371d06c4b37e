"""The OpenAI Agents SDK shows the model the text of any result."""

from agents import Agent, Runner, function_tool

from tests.agents.differential.chats import Program, chat
from tests.agents.differential.sales import SCRIPT, query


@chat(SCRIPT)
async def tables(stage):
    @function_tool
    def sales(day: str):
        return query(stage, day)

    agent, outputs = stage.durable(Agent("analyst", model=stage.model(), tools=[sales])), {}

    async def say(prompt):
        result = await (agent.run(prompt) if stage.is_durable else Runner.run(agent, prompt))
        outputs[prompt] = result.new_items[1].output
        return result.final_output

    async def history():
        return repr(outputs)

    yield Program(say, history)

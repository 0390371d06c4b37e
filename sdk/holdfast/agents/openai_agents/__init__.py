"""Makes an agent of the OpenAI Agents SDK durable::

    from holdfast.agents.openai_agents import durable

    assistant = durable(agent)

    @travel.handler
    async def ask(ctx: Context, question: str) -> str:
        return (await assistant.run(question)).final_output

Each model call, tool call and guardrail is a step, also in the agents that it hands off to or uses as tools.

If a tool fails the run, a session keeps the calls that had finished, so that the model does not repeat them. A parallel
call that is still running is cancelled and left out, as without Holdfast. A write to the session that has begun is
finished even after a cancellation.

Two sessions are refused before the run starts. For an ``OpenAIConversationsSession``, pass its ``conversation_id``
instead. For an ``OpenAIResponsesCompactionSession``, pass the underlying session.

The SDK's tracing is off unless you pass a ``RunConfig``, because each replay would export the spans again.
"""

from holdfast_proto.frameworks import checked_framework

with checked_framework(__name__, "openai-agents"):
    from holdfast.agents.openai_agents._internals import check_names, watch_chat_streams

    check_names()
    watch_chat_streams()

    from holdfast.agents.openai_agents._durable import DurableAgent, durable
    from holdfast.agents.openai_agents._runner import DurableStream

__all__ = ["DurableAgent", "DurableStream", "durable"]

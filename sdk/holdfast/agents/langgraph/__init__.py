"""Makes a LangGraph graph durable: a compiled ``StateGraph``, an agent of ``create_agent``, or an ``@entrypoint``::

    from holdfast.agents.langgraph import durable

    assistant = durable(graph)

    @travel.handler
    async def ask(ctx: Context, question: str) -> str:
        state = await assistant.ainvoke({"messages": [("user", question)]})
        return state["messages"][-1].text

Each node, router, tool call and task is a step, and each ``interrupt`` is a request for approval.
"""

from holdfast_proto.frameworks import checked_framework

with checked_framework(__name__, "langgraph"):
    from holdfast.agents.langgraph._answers import install_answer_checks
    from holdfast.agents.langgraph._checkpoints import NestedCheckpoints
    from holdfast.agents.langgraph._internals import (
        check_names,
        install_plain_hooks,
        install_sync_durability,
        install_tool_call_hook,
    )
    from holdfast.agents.langgraph._middleware import call_plain_hook

    check_names()
    install_tool_call_hook()
    install_plain_hooks(call_plain_hook)
    install_answer_checks()
    install_sync_durability(NestedCheckpoints)

    from holdfast.agents.langgraph._durable import DurableGraph, durable
    from holdfast.agents.langgraph._options import GraphOptions

__all__ = ["DurableGraph", "GraphOptions", "durable"]

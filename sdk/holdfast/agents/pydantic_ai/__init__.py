"""Makes a Pydantic AI agent durable. Its function `durable` takes the agent and `AgentOptions`.

When a tool raises an exception, the hook ``on_tool_execute_error`` runs inside the tool's step. It can return a result,
or raise ``ModelRetry``. If it raises the exception again, Holdfast retries the tool. A ``RetryableError``, or a tool
with a retry policy, is retried without the hook. A failure that ends the step reaches the hook as a ``TerminalError``
or an ``OutcomeUnknown``, in handler code.

Each step builds a dynamic toolset anew, but its MCP sessions stay open. A step also opens a new connection to a model
that you pass to ``run`` or to a fallback as a string. Pass a model object to reuse its connection.
"""

from holdfast_proto.frameworks import checked_framework

with checked_framework(__name__, "pydantic-ai"):
    from holdfast.agents.pydantic_ai._internals import check_names

    check_names()

    from holdfast.agents.pydantic_ai._agent import DurableAgent, durable

__all__ = ["DurableAgent", "durable"]

"""Durable AI agents: the options, stream items and approvals that are the same for every framework.

Each framework has a module in this package, whose function ``durable`` takes an existing agent and `AgentOptions`::

    from holdfast.agents.pydantic_ai import durable

    assistant = durable(agent, tool_timeout="1m")

    @travel.handler
    async def ask(ctx: Context, question: str) -> str:
        return (await assistant.run(question)).output

In a handler, each model call and each tool call of the agent is a step. Anywhere else the agent runs as it did before.

Errors of agents
----------------

* A 4xx status that is not retried fails the run with that status.
* A context overflow, or truncated structured output, fails the run with the provider's status, or with 422.
* An error of the framework, such as a usage limit, fails the run with 422. You can catch it by its usual class.
* A model call's error of unknown cause gets three attempts, or the limit in ``model_retry``. Then the handler's
  ``on_max_attempts`` applies.

A retry waits at least as long as the provider asks in ``Retry-After``, or Gemini in ``retryDelay``. Unless the model
has a fallback, that delay also holds back the other calls under the same named limit.

When a tool fails the run, its framework cancels the parallel calls, and an ``async def`` tool gets ``CancelledError``.
A plain ``def`` tool can't be stopped, with or without Holdfast, and a saga lets its steps finish. A handler that
then fails waits for those calls, and for a graph's parallel nodes, and records their successes.

Plain ``def`` tools and nodes run in the worker's step threads. If one hangs, its step times out and the worker can
still exit, but the thread stays taken. The function can poll ``holdfast.step_cancelled()``, or ``replace_hung_after``
can replace the process. At least ``step_threads`` of these functions can run at once, beside the ``def`` steps. The
wait for a free thread counts towards a call's timeout. If your application sets the event loop's default executor,
LangGraph and the OpenAI Agents SDK use that instead. A worker's exit does wait for a thread that your function has
started, unless that has ``daemon=True``.

Incomplete answers
------------------

If a stream ends without the provider's finish reason, Holdfast asks for the answer again, without a stream if the
server allows that. Readers get the rest of the text, or a ``Rewind`` and the new text. The reported usage omits the
discarded request. The frameworks' fake models need no finish reason, and neither does a LangChain model with
``require_finish_signal=False``.

Some OpenAI-compatible servers never send a finish reason, so at first each answer is requested twice. After three
streams that did not turn out to be cut off, the process logs a warning, and trusts that model's streams. It still asks
again if a stream ends in the middle of a tool call. A normal server can be trusted by mistake, if all its streams since
the process started were cut off. Its first finish reason ends that trust.

If the model reaches its limit of output tokens, the last tool call may have only half of its arguments. That call runs
only if a stream has shown the end of the arguments. Without a stream it never runs, because some servers make half of
the arguments look complete. Holdfast does not repeat the request, which would reach the same limit. Your framework
treats the call as invalid: it ends the run, fails the run, or tells the model. LangGraph may end with an empty answer,
so the app logs a warning.

Results of tools
----------------

Holdfast records a tool's result with its classes, so hooks, guardrails and the run's messages get the same objects in a
replay. In LangGraph, this applies to the tool's artifact. A tool may return whatever a step may, if its framework
accepts that too. That includes dataclasses, Pydantic models, database rows, Stripe's objects, NumPy's arrays, and the
tables of pandas, Polars and Arrow.

An object that can't be recorded does not become a placeholder as in a plain step, because the framework reads the
result at once. Pydantic AI first falls back to JSON, so its hooks and messages may get such a result without its
classes.

Pydantic AI sends results to the model as JSON. So a table, an array or a database row fails the run at once, unless a
hook converts it. To pass such a value to your own code, put it into the ``metadata`` of a ``ToolReturn``.

A conversation stores its messages as JSON. If metadata or an artifact holds a value that has no JSON, later turns get
only its ``str()``. To keep a table between turns, put it into another field of the graph's state. An answer that has no
JSON fails the turn with 422.

A ``SecretStr`` in a result is masked as ``**********``. In a graph's state or an artifact, a ``SecretStr`` is refused.

Validators and default factories run in a step named ``validation``, which you can configure in the option ``tools``.

Shared objects in deps and context
----------------------------------

Holdfast records a tool's changes to collections, dataclasses, models, database rows and the attributes of ordinary
objects.

Parallel tools see each other's changes. A change that is made while several tools compute at once, or beside a busy
thread pool, stays if any of those tools succeeds. The same holds for graph nodes.

Tools get the original of whatever looks like a resource rather than data, and Holdfast does not record it:

* clients, pools and locks, which it recognizes by methods such as ``connect``, ``acquire`` and ``__del__``;
* objects of other packages that can be closed or that hold more than plain data, and database rows of an open session;
* iterators, arrays, queues, loggers and similar objects of the standard library;
* functions and bound methods.

MCP sessions
------------

Handoffs and sub-agents that have the same server object use their run's session. Over stdio, each session is a process.

In a handler's ``async with server:`` block, requests such as ``server.get_prompt("style")`` are steps too. Holdfast
connects a shallow copy of your server object, so an attribute that a subclass assigns in its methods belongs to that
session. With the Agents SDK's ``cache_tools_list=True``, the tools are listed once for each run, unless a function
filters them.

A session stays open through retries, suspensions and approvals. It is idle while its invocation runs no step in that
process, and closes after 15 idle minutes. A process keeps at most 100 idle sessions, and closes those that have idled
longest. It closes all of them when it stops. ``Engine`` does the same, but counts real time, and keeps its sessions
through a simulated crash.

With several workers, a run that has waited returns to the worker that has its session. It goes to another one if that
worker is stopping or does not respond, or if calls are queuing for your workers. An app behind an HTTP load balancer
can't be chosen in this way.

If a session that had earlier calls is lost, the next tool call logs a warning with the invocation, and its step gets
the detail ``mcp_session_lost``.
"""

from holdfast.agents._conversation import Conversation, RunningTurn, Turn, TurnPage
from holdfast.agents._files import File
from holdfast.agents._items import AgentItem, ApprovalDecided, ApprovalPending, Text, ToolEnded, ToolStarted
from holdfast.agents._options import AgentOptions, ToolOptions
from holdfast.agents._turn import ApprovalRequest, Approver, Decision, TurnResult, TurnRunner

__all__ = [
    "AgentItem",
    "AgentOptions",
    "ApprovalDecided",
    "ApprovalPending",
    "ApprovalRequest",
    "Approver",
    "Conversation",
    "Decision",
    "File",
    "RunningTurn",
    "Text",
    "ToolEnded",
    "ToolOptions",
    "ToolStarted",
    "Turn",
    "TurnPage",
    "TurnResult",
    "TurnRunner",
]

"""The entry points of a durable agent."""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Generic, TypeVar, Unpack, cast

from agents import (
    Agent,
    FunctionTool,
    Handoff,
    MultiProvider,
    Runner,
    RunResult,
    RunResultStreaming,
    TResponseInputItem,
)
from agents.run_config import RunOptions

import holdfast.agents.openai_agents._internals as private
from holdfast import Context, DefinitionError, UsageError
from holdfast.adapters import current_context, skip_frames
from holdfast.agents._calls.validation import VALIDATION
from holdfast.agents._files import PDF, File, Message, base64_of
from holdfast.agents._nesting import check_nesting
from holdfast.agents._options import AgentOptions, check_options, check_tool_names
from holdfast.agents._recording.json_values import json_answer, json_value
from holdfast.agents._steps import AgentSteps
from holdfast.agents._turn import Approver, TurnResult, TurnRunner
from holdfast.agents._turns.turn_arguments import TurnsWithArguments
from holdfast.agents._turns.unanswered import UnansweredTurn
from holdfast.agents.openai_agents._agents import agent_problem, reachable_agents
from holdfast.agents.openai_agents._mcp import patch_servers
from holdfast.agents.openai_agents._run import AgentRun
from holdfast.agents.openai_agents._runner import DurableRunner, DurableStream
from holdfast.agents.openai_agents._tools import function_name, is_hosted, original_of

TContext = TypeVar("TContext")

skip_frames("agents")
patch_servers()


def durable(agent: Agent[TContext], **options: Unpack[AgentOptions]) -> DurableAgent[TContext]:
    """Return a durable version of an agent, which itself is not changed. `AgentOptions` lists the options.

    Raises DefinitionError for an invalid option, and for a tool or setting that can't be made durable.
    """
    return DurableAgent(agent, options)


class DurableAgent(Generic[TContext]):
    """An agent whose calls are steps when a handler runs it. Outside of handlers it runs unchanged."""

    takes_files = True

    def __init__(self, agent: Agent[TContext], options: AgentOptions) -> None:
        if not isinstance(cast("object", agent), Agent):
            raise DefinitionError(f"durable takes an Agent of the OpenAI Agents SDK, got {type(agent).__name__}")
        check_options(options)
        self.agent: Agent[TContext] = original_of(agent)
        """The original agent."""
        self._options = options
        self._provider = MultiProvider()
        reachable = list(reachable_agents(self.agent))
        for each in reachable:
            if problem := agent_problem(each):
                raise DefinitionError(problem)
        tools = {tool.name for each in reachable for tool in each.tools if _is_step(tool)}
        is_complete = all(map(_has_fixed_tools, reachable))
        self._has_tools = bool(tools) or not is_complete
        if is_complete:
            behaviors = {
                function_name(each.tool_use_behavior) for each in reachable if callable(each.tool_use_behavior)
            }
            check_tool_names(options, tools | behaviors, also=[VALIDATION])

    async def run(self, input: str | list[TResponseInputItem], **options: Unpack[RunOptions[TContext]]) -> RunResult:
        """Run the agent to its end, through all its approvals. The options are those of ``Runner.run``."""
        if (ctx := current_context()) is None:
            check_nesting(self._options, self._has_tools)
            return await Runner.run(self.agent, input, **options)
        return await self._runner(ctx, None).run(self.agent, input, **_checked(options))

    def run_streamed(
        self, input: str | list[TResponseInputItem], **options: Unpack[RunOptions[TContext]]
    ) -> RunResultStreaming | DurableStream:
        """Start the agent like ``Runner.run_streamed``. Read the result's ``stream_events()`` to their end."""
        if (ctx := current_context()) is None:
            check_nesting(self._options, self._has_tools)
            return Runner.run_streamed(self.agent, input, **options)
        return self._runner(ctx, None).run_streamed(self.agent, input, **_checked(options))

    def unanswered_items(self, turn: UnansweredTurn) -> list[Any]:
        """Return the messages that a conversation stores for a stopped or failed turn."""
        items = [{"role": "user", "content": turn.message}]
        for call in turn.calls:
            arguments = json.dumps(call.arguments, ensure_ascii=False)
            items.append({"type": "function_call", "call_id": call.id, "name": call.tool, "arguments": arguments})
            items.append({"type": "function_call_output", "call_id": call.id, "output": call.result})
        return [*items, {"role": "assistant", "content": turn.closing}]

    def turns(self, arguments: Callable[[Any], Mapping[str, Any]]) -> TurnRunner:
        """Return a runner for a conversation that passes further arguments to ``run``::

            Conversation("chat", assistant.turns(lambda ctx: {"context": Customer(ctx.key)}))

        ``arguments`` is handler code, and receives the context of the turn.
        """
        return TurnsWithArguments(self.run_turn, arguments, self.unanswered_items)

    async def run_turn(
        self, ctx: Context, history: Sequence[Any], message: Message, approve: Approver, **arguments: Any
    ) -> TurnResult:
        """Run a turn of a conversation. Each turn starts at this agent, whatever the previous one has handed off to."""
        if stored := [name for name in ("session", "conversation_id", "previous_response_id") if arguments.get(name)]:
            raise UsageError(f"a conversation stores the history itself, so its turns take no {stored[0]}")
        content = message if isinstance(message, str) else [_content(part) for part in message]
        question = {"role": "user", "content": content}
        result = await self._runner(ctx, approve).run(self.agent, [*history, question], **_checked(arguments))
        added = [item.to_input_item() for item in result.new_items if item.type != "tool_approval_item"]
        return TurnResult(json_answer(result.final_output), json_value([question, *added]))

    def _runner(self, ctx: Context, approve: Approver | None) -> DurableRunner:
        return DurableRunner(AgentRun(AgentSteps(ctx, self._options, approve), self._provider))


def _content(part: str | File) -> dict[str, str]:
    if isinstance(part, str):
        return {"type": "input_text", "text": part}
    url = f"data:{part.media_type};base64,{base64_of(part)}"
    if part.media_type == PDF:
        return {"type": "input_file", "file_data": url, "filename": part.name}
    return {"type": "input_image", "image_url": url, "detail": "auto"}


def _checked(options: Mapping[str, Any]) -> dict[str, Any]:
    """Raise UsageError for an unknown option, which the SDK's inner runner would ignore."""
    known = RunOptions.__annotations__
    if unknown := [name for name in options if name not in known]:
        raise UsageError(f"a run has no option {unknown[0]!r}; its options are {', '.join(known)}")
    return dict(options)


def _has_fixed_tools(agent: Agent[Any]) -> bool:
    """Return whether no MCP server or hand-built handoff can add tools at run time."""
    handoffs = [each for each in agent.handoffs if isinstance(each, Handoff)]
    return not agent.mcp_servers and all(private.target_of(each) is not None for each in handoffs)


def _is_step(tool: Any) -> bool:
    return not is_hosted(tool) and not (isinstance(tool, FunctionTool) and private.agent_of_tool(tool) is not None)

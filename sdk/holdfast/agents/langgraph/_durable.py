"""The entry points of a durable graph."""

# LangGraph's annotations leave out many type arguments, and some of its packages are not marked as typed.
# pyright: reportMissingTypeStubs=false, reportUnknownArgumentType=false, reportUnknownLambdaType=false
# pyright: reportUnknownMemberType=false, reportUnknownVariableType=false

from __future__ import annotations

import asyncio
import sys
from collections.abc import AsyncGenerator, Callable, Generator, Mapping, Sequence
from contextlib import AsyncExitStack, aclosing, contextmanager
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Unpack, cast

from langchain_core.messages import (
    AIMessage,
    BaseMessage,
    HumanMessage,
    ToolMessage,
    convert_to_messages,
    messages_from_dict,
)
from langchain_core.runnables import RunnableConfig
from langchain_core.runnables.config import ensure_config, merge_configs
from langgraph.channels import LastValue
from langgraph.checkpoint.base import BaseCheckpointSaver
from langgraph.pregel import Pregel
from langgraph.types import Command, GraphOutput

import holdfast.agents.langgraph._internals as private
from holdfast import (
    Cancelled,
    Context,
    DefinitionError,
    InvalidValue,
    NotDurable,
    RetryableError,
    TerminalError,
    UsageError,
)
from holdfast.adapters import (
    before_handler_ends,
    began_on_earlier_sdk,
    current_context,
    draw_id,
    inline_executor,
    skip_frames,
)
from holdfast.agents._calls.validation import VALIDATION
from holdfast.agents._files import PDF, File, Message, base64_of
from holdfast.agents._nesting import check_nesting
from holdfast.agents._options import check_tool_names
from holdfast.agents._recording.errors import terminal_errors
from holdfast.agents._recording.json_values import json_answer, json_value
from holdfast.agents._steps import AgentSteps
from holdfast.agents._turn import Approver, TurnResult, TurnRunner
from holdfast.agents._turns.revisions import HISTORY_RULES, RevisingResult
from holdfast.agents._turns.turn_arguments import TurnsWithArguments
from holdfast.agents._turns.unanswered import UnansweredTurn, has_started_tools, note_progress
from holdfast.agents.langgraph._checkpoints import NestedCheckpoints
from holdfast.agents.langgraph._execution import breakpoints_refused
from holdfast.agents.langgraph._graph import Graph, GraphBuilder
from holdfast.agents.langgraph._mcp import patch_adapter
from holdfast.agents.langgraph._messages import name_input, with_stable_ids
from holdfast.agents.langgraph._options import GraphOptions, check_graph_options, check_node_names
from holdfast.agents.langgraph._run import RUN, GraphRun, node_tasks
from holdfast.agents.langgraph._states import deferred, validated
from holdfast.agents.langgraph._thread import ThreadCheckpoints
from holdfast.agents.langgraph._turn_state import TurnState, kept_channels
from holdfast.errors import FinalError

STREAM_MODES = ("values", "updates", "messages", "custom")
"""The modes whose items can be produced again on replay."""
_END: Any = object()
_FINAL = (FinalError, asyncio.CancelledError)
"""The errors that end a run in every replay. After any other, and after a suspension, the run goes on later."""
_OUTPUT = "(output)"
"""Takes the place of a node's name when the state is validated for the caller."""

patch_adapter()
skip_frames("langgraph", "langchain_core")


def durable(graph: Pregel[Any, Any, Any, Any], **options: Unpack[GraphOptions]) -> DurableGraph:
    """Return a durable version of a compiled graph, which itself is not changed. `GraphOptions` lists the options.

    Raises DefinitionError for an invalid option, and for a graph with a cache or with static breakpoints.
    """
    return DurableGraph(graph, options)


class DurableGraph:
    """A graph whose nodes are steps when a handler runs it. Outside of handlers it runs unchanged."""

    takes_files = True

    def __init__(self, graph: Graph, options: GraphOptions) -> None:
        if not isinstance(cast("object", graph), Pregel):
            hint = ": call its compile()" if hasattr(graph, "compile") else ""
            raise DefinitionError(f"durable takes a compiled graph or an entrypoint, got {type(graph).__name__}{hint}")
        check_graph_options(options)
        self.graph = graph
        """The original graph."""
        self._options = options
        builder = GraphBuilder()
        self._twin: Any = builder.build(graph)
        private.defer_output(self._twin, deferred)
        if builder.nodes is not None:
            check_node_names(options, builder.nodes)
        if builder.tools is not None:
            check_tool_names(options, builder.tools, also=[VALIDATION])
        self._has_tools = builder.tools is None or bool(builder.tools)
        self._has_stateful_subgraph = builder.has_stateful_subgraph
        self.keeps_state = bool(kept_channels(graph))
        """Whether a conversation carries state other than ``messages`` from turn to turn."""

    if not TYPE_CHECKING:

        def __getattr__(self, name):
            raise AttributeError(
                f"a durable graph has no {name}: in an `async def` handler use ainvoke or astream, and in a step or "
                "outside of handlers use its attribute `graph`"
            )

    async def ainvoke(self, input: Any, config: RunnableConfig | None = None, **kwargs: Any) -> Any:
        """Run the graph to its end, through all its interrupts. The arguments are those of LangGraph's ``ainvoke``."""
        if (ctx := current_context()) is None:
            self._check_nesting()
            return await self.graph.ainvoke(input, config, **kwargs)
        return await self._invoke(
            _Call(self.graph, AgentSteps(ctx, self._options), input=input, config=config, kwargs=kwargs)
        )

    async def astream(self, input: Any, config: RunnableConfig | None = None, **kwargs: Any) -> AsyncGenerator[Any]:
        """Run the graph like `ainvoke`, and yield what LangGraph's ``astream`` yields, also on replay.

        A node's messages and custom items arrive whole, when its step ends. Its tokens go to the invocation's stream.
        """
        if (ctx := current_context()) is None:
            self._check_nesting()
            async with aclosing(cast("AsyncGenerator[Any]", self.graph.astream(input, config, **kwargs))) as items:
                async for item in items:
                    yield item
            return
        call = _Call(self.graph, AgentSteps(ctx, self._options), input=input, config=config, kwargs=kwargs)
        handled, stream = sys.exception(), AsyncExitStack()
        item = _END
        try:
            async with call.keeping_late_changes(), stream:
                inner = stream.enter_context(node_tasks(self._twin, call.config))
                items = self._twin.astream(call.input, inner, **call.kwargs)
                stream.push_async_callback(items.aclose)
                while (item := await call.next_item(items)) is not _END:
                    withdraw = call.end_with_handler(stream)  # The caller may drop this generator.
                    try:
                        yield item
                    except GeneratorExit:
                        break
                    finally:
                        if not withdraw():  # This task has outlived the handler.
                            raise asyncio.CancelledError
            if item is _END:
                call.run.failures.check()
        except _FINAL:
            await call.end_early()
            raise
        if item is _END:
            await call.finish()
        elif (cause := sys.exception()) is handled or isinstance(cause, (*_FINAL, GeneratorExit)):
            await call.end_early()  # The caller has closed the stream, and not because of an error that is retried.
        else:
            call.end_with_handler(stream)  # The handler may yet catch that error.

    def unanswered_items(self, turn: UnansweredTurn) -> list[Any]:
        """Return the messages that a conversation stores for a stopped or failed turn."""
        messages: list[BaseMessage] = [HumanMessage(turn.message)]
        for call in turn.calls:
            messages.append(AIMessage("", tool_calls=[{"name": call.tool, "args": call.arguments, "id": call.id}]))
            messages.append(ToolMessage(call.result, tool_call_id=call.id, name=call.tool))
        messages.append(AIMessage(turn.closing))
        for number, message in enumerate(messages):
            message.id = f"{turn.id}-{number}"
        return [_history_item(each) for each in messages]

    def turns(self, arguments: Callable[[Any], Mapping[str, Any]]) -> TurnRunner:
        """Return a runner for a conversation that passes further arguments to ``ainvoke``::

            Conversation("chat", assistant.turns(lambda ctx: {"context": Customer(ctx.key)}))

        ``arguments`` is handler code, and receives the context of the turn.
        """
        return TurnsWithArguments(self.run_turn, arguments, self.unanswered_items, self.keeps_state)

    async def run_turn(
        self,
        ctx: Context,
        history: Sequence[Any],
        message: Message,
        approve: Approver,
        state: bytes | None = None,
        **arguments: Any,
    ) -> TurnResult:
        """Run a turn of a conversation, whose history and state take the place of the graph's checkpointer."""
        if "messages" not in self.graph.channels:
            raise UsageError(f"a conversation needs a graph whose state has messages, but {self.graph.name} has none")
        if self._has_stateful_subgraph and not began_on_earlier_sdk():
            raise UsageError(
                f"a conversation can't keep the state of a subgraph with checkpointer=True, which {self.graph.name} "
                "has: move that state into the outer graph"
            )
        content: Any = message if isinstance(message, str) else [_content_block(part) for part in message]
        question = HumanMessage(content, id=str(draw_id(ctx)))
        given = [*messages_from_dict(history), question]
        steps = AgentSteps(ctx, self._options, approve)
        config = arguments.pop("config", None)
        call = _Call(self.graph, steps, input={"messages": given}, config=config, kwargs=arguments, uses_thread=False)
        kept = None if state is None else TurnState(self.graph, state)
        if kept is not None:
            call.config, call.kwargs = kept.configure(call.config, call.kwargs)
        final: dict[str, Any] = {}
        try:
            await self._follow_state(call, final)
            known = {each.id for each in given}
            added: list[BaseMessage] = [each for each in final["messages"] if each.id not in known]
            output = final.get("structured_response")
            if output is None:
                output = str(added[-1].text) if added else ""
            output = json_answer(output)
        except FinalError as error:
            if final and not began_on_earlier_sdk(HISTORY_RULES):
                _keep_progress(ctx, error, final, kept, history=history, question=question)
            raise
        state = None if kept is None else kept.dump(final)
        ids = [each.id for each in final["messages"]]
        # Without a reducer, a node that returns only its answer does not mean to remove the history.
        is_only_answer = question.id not in ids and isinstance(self.graph.channels["messages"], LastValue)
        if is_only_answer or began_on_earlier_sdk(HISTORY_RULES):
            return TurnResult(output, [_history_item(each) for each in (question, *added)], state)
        earlier = set(ids[: ids.index(question.id)] if question.id in ids else ())  # A summary is among those.
        items = [_history_item(each) for each in (question, *added) if each.id not in earlier]
        left = list(map(_history_item, final["messages"]))
        return RevisingResult(output, items, state, history=left, identity=_id_of)

    async def _follow_state(self, call: _Call, state: dict[str, Any]) -> None:
        """Run a graph without a thread. However it ends, ``state`` has the values of its last checkpoint."""
        form = {"stream_mode": "values", "version": "v1", "subgraphs": False}
        arguments = {"output_keys": self._twin.output_channels} | call.kwargs | form
        async with call.keeping_late_changes():
            with node_tasks(self._twin, call.config) as config, _in_handler(call.run):
                async for values in self._twin.astream(call.input, config, **arguments):
                    state.clear()
                    state.update(values)
        call.run.failures.check()

    def _check_nesting(self) -> None:
        """In a step of another graph, the finished nodes of this one are that step's progress."""
        saver = ensure_config().get("configurable", {}).get(private.CHECKPOINTER)
        check_nesting(self._options, self._has_tools and not isinstance(saver, NestedCheckpoints))

    async def _invoke(self, call: _Call) -> Any:
        try:
            async with call.keeping_late_changes():
                with node_tasks(self._twin, call.config) as config, _in_handler(call.run):
                    result = await self._twin.ainvoke(call.input, config, **call.kwargs)
                    if isinstance(result, GraphOutput):
                        result = replace(result, value=await validated(call.run, _OUTPUT, result.value))
                    elif call.kwargs.get("version") == "v2":  # It is a list of the stream's items.
                        for item in result:
                            item["data"] = await validated(call.run, _OUTPUT, item["data"])
            call.run.failures.check()
        except _FINAL:
            await call.end_early()
            raise
        await call.finish()
        return result


class _Call:
    """The checked arguments with which a handler runs the copy of the graph."""

    def __init__(
        self,
        graph: Graph,
        steps: AgentSteps,
        input: Any,
        config: RunnableConfig | None,
        kwargs: dict[str, Any],
        uses_thread: bool = True,
    ) -> None:
        modes = _check_arguments(input, kwargs)
        self.run = GraphRun(steps, records_custom="custom" in modes)
        self.keeping_late_changes = self.run.failures.run.keeping_late_changes
        self._thread: ThreadCheckpoints | None = None
        config = config or {}
        configurable = config.get("configurable", {})
        self.kwargs = kwargs
        if uses_thread and isinstance(graph.checkpointer, BaseCheckpointSaver):
            if "thread_id" not in merge_configs(graph.config, ensure_config(config)).get("configurable", {}):
                raise UsageError(
                    f"the graph {graph.name} has a checkpointer, so it needs a thread, as in "
                    '{"configurable": {"thread_id": ctx.id}}; a durable graph also works without a checkpointer'
                )
            self._thread = ThreadCheckpoints(graph, steps, input, self.run.leftovers, self.run.id)
            self.kwargs = kwargs | {"durability": "exit"}
            self.run.waiting = self._thread.waiting
            steps.before_approval.append(self._thread.save_waiting)
        own = {RUN: self.run, private.CHECKPOINTER: self._thread}
        self.config: RunnableConfig = {**config, "configurable": configurable | own}
        with _in_handler(self.run):
            self.input = name_input(steps.ctx, graph.channels, with_stable_ids(steps.ctx, input))

    async def next_item(self, items: AsyncGenerator[Any]) -> Any:
        with _in_handler(self.run):  # The caller's code between two items is not part of the graph.
            item = await anext(items, _END)
            if item is not _END and self.kwargs.get("version") == "v2":
                item["data"] = await validated(self.run, _OUTPUT, item["data"])
        return item

    def end_with_handler(self, stream: AsyncExitStack) -> Callable[[], bool]:
        """Close the stream and save its thread when the handler ends. The result is that of `before_handler_ends`."""

        async def end() -> None:
            await stream.aclose()
            await self.end_early()

        return before_handler_ends(end) if self._thread is not None and self._thread.keeps_unfinished else lambda: True

    async def end_early(self) -> None:
        """Complete a run that has failed for good, was cancelled, or whose stream was closed."""
        if self._thread is None or not self._thread.keeps_unfinished:
            return
        try:
            while self.run.tasks:  # A cancelled subgraph writes its checkpoint as it ends.
                await asyncio.wait(list(self.run.tasks))
        except asyncio.CancelledError:
            await self._thread.save_unfinished()
            raise
        await self._thread.save_unfinished()

    async def finish(self) -> None:
        """Complete a run that the graph has ended without an error."""
        if self._thread is not None:
            await self._thread.save()


def _check_arguments(input: Any, kwargs: dict[str, Any]) -> Sequence[str]:
    """Raise UsageError for arguments that a durable run can't honour. Return the stream modes."""
    if isinstance(input, Command) and input.resume is not None:
        raise UsageError("a durable graph is not resumed with a Command: it waits, so resolve the pending approval")
    if kwargs.get("interrupt_before") or kwargs.get("interrupt_after"):
        raise breakpoints_refused("this run of the graph", UsageError)
    if kwargs.get("durability") not in (None, "exit"):
        raise UsageError("a durable graph takes no durability: each node is recorded, and a thread is saved at the end")
    if kwargs.get("control") is not None:
        raise UsageError("a durable graph takes no control, which a replay could not follow: cancel the invocation")
    given: str | Sequence[str] = kwargs.get("stream_mode") or ()
    modes = [given] if isinstance(given, str) else given
    if unknown := [mode for mode in modes if mode not in STREAM_MODES]:
        raise UsageError(f"a durable graph has no stream mode {unknown[0]!r}; its modes are {', '.join(STREAM_MODES)}")
    return modes


@contextmanager
def _in_handler(run: GraphRun) -> Generator[None]:
    """Run code of the graph. All its IO is in steps, so each replay would repeat any error that it raises."""
    with run.failures.run.entered(), inline_executor():
        try:
            yield
        except (UsageError, NotDurable, InvalidValue, RetryableError):
            raise
        except Exception:
            with terminal_errors(Exception):
                raise


def _keep_progress(
    ctx: Context,
    error: FinalError,
    values: dict[str, Any],
    kept: TurnState | None,
    history: Sequence[Any],
    question: HumanMessage,
) -> None:
    """Give the conversation what the finished nodes of a stopped or failed turn have written."""
    is_from_outside = isinstance(error, Cancelled) or "error" in error.metadata  # See `as_terminal`.
    if not (is_from_outside or has_started_tools()):  # The node might reject this state in each later turn too.
        if kept is not None:
            ctx.log.warning("a node has failed before any tool ran, so later turns get the state from before this turn")
        return
    messages = values.get("messages", [])
    ids = [getattr(each, "id", None) for each in messages]
    if question.id in ids:  # Otherwise a summary has taken in this turn, and perhaps the cause of its failure.
        history = list(map(_history_item, convert_to_messages(messages[: ids.index(question.id)])))
    state = None
    try:
        state = None if kept is None else kept.dump(values)
    except TerminalError as refusal:
        ctx.log.warning("later turns get the state from before this turn: %s", refusal.message)
    note_progress(RevisingResult(None, [], state, history=history, identity=_id_of))


def _id_of(item: Any) -> Any:
    return item["data"].get("id")


def _content_block(part: str | File) -> dict[str, Any]:
    if isinstance(part, str):
        return {"type": "text", "text": part}
    block = {"base64": base64_of(part), "mime_type": part.media_type}
    if part.media_type == PDF:
        return {"type": "file", **block, "extras": {"filename": part.name}}
    return {"type": "image", **block}


def _history_item(message: BaseMessage) -> dict[str, Any]:
    """Return a message in the format of LangChain's ``message_to_dict``, without its empty fields."""
    try:
        fields = message.model_dump(exclude_defaults=True)
    except (ValueError, TypeError):  # A table or an array can't be compared with a default.
        fields = dict(message)
    kind = "ai" if isinstance(message, AIMessage) else message.type
    return {"type": kind, "data": json_value(fields | {"content": message.content})}

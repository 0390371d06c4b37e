"""One run of a durable graph in a handler: it issues the steps, and applies their outcomes."""

# LangGraph's annotations leave out many type arguments, and some of its packages are not marked as typed.
# pyright: reportMissingTypeStubs=false, reportUnknownArgumentType=false, reportUnknownLambdaType=false
# pyright: reportUnknownMemberType=false, reportUnknownVariableType=false

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Generator
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from hashlib import sha1
from typing import Any, cast
from uuid import UUID

from langchain_core.messages import BaseMessage
from langchain_core.runnables import Runnable, RunnableConfig
from langchain_core.runnables.config import var_child_runnable_config
from langgraph.errors import GraphInterrupt, ParentCommand
from langgraph.store.base import BaseStore

import holdfast.agents.langgraph._internals as private
from holdfast import ExceptionType, UsageError
from holdfast.adapters import began_on_earlier_sdk, draw_id
from holdfast.agents._calls.failures import FailureLatch
from holdfast.agents._calls.validation import VALIDATION
from holdfast.agents._options import AgentOptions, is_handler_code, tool_options
from holdfast.agents._recording.values import AGENT_RULES, decode
from holdfast.agents._shared_data.late_changes import with_late_changes
from holdfast.agents._shared_data.shared import Shared
from holdfast.agents._steps import AgentSteps, call_identity
from holdfast.agents._turns.revisions import HISTORY_RULES
from holdfast.agents._turns.unanswered import NotedCall, note_call
from holdfast.agents.langgraph._arguments import Arguments, validated_in_step
from holdfast.agents.langgraph._callbacks import TextEmitter, UsageReporter
from holdfast.agents.langgraph._caught import Catches, rebuild
from holdfast.agents.langgraph._checkpoints import STEP_NAMESPACE
from holdfast.agents.langgraph._execution import Function, ToolCall, Work
from holdfast.agents.langgraph._interrupts import Answers
from holdfast.agents.langgraph._leftovers import Leftovers
from holdfast.agents.langgraph._messages import apply_edits
from holdfast.agents.langgraph._nested_progress import after_outcome
from holdfast.agents.langgraph._options import GraphOptions, NodePolicy
from holdfast.agents.langgraph._waiting import WaitingState

RUN = "__holdfast_run"
"""The key under which the config of each node holds its `GraphRun`."""
OPAQUE = (BaseMessage, Runnable, BaseStore)
"""The classes whose instances are not copied for a step."""


class InHandler(Runnable[Any, Any]):
    """Takes the place of a node's or router's runnable."""

    def __init__(self, name: str, function: Function) -> None:
        self.name = name
        self._function = function

    def invoke(self, input: Any, config: RunnableConfig | None = None, **kwargs: Any) -> Any:
        raise UsageError(f"LangGraph called {self.name} synchronously, so it can't run as a step")

    async def ainvoke(self, input: Any, config: RunnableConfig | None = None, **kwargs: Any) -> Any:
        assert config is not None
        try:
            return await self._function(input, config)
        except ParentCommand as bubble:  # LangGraph would apply a command for this node by calling routers directly.
            namespace = config.get("configurable", {})["checkpoint_ns"]
            if bubble.args[0].graph not in (namespace, private.recast_checkpoint_ns(namespace), self.name):
                raise
            return replace(bubble.args[0], graph=None)


class GraphRun:
    """The handler's side of the steps of one run, including those of its subgraphs."""

    def __init__(self, steps: AgentSteps, records_custom: bool) -> None:
        self.steps = steps
        self._options = cast("GraphOptions", steps.options)
        self._raises = self._options.get("raises", ())
        self._records_custom = records_custom
        self._context: Shared | None = None
        self.failures = FailureLatch()
        self.leftovers = Leftovers()
        self.waiting: WaitingState | None = None
        """None unless the run saves a thread before its approvals."""
        self.tasks: dict[asyncio.Task[Any], None] = {}
        """The tasks of the nodes that have not ended, including those of subgraphs."""
        self.id = None if began_on_earlier_sdk() else draw_id(steps.ctx).bytes
        self._places: Counter[str] = Counter()  # how many steps have had each place

    def is_handler_code(self, node: str) -> bool:
        return self._options.get("nodes", {}).get(node, {}).get("durable") is False

    async def node(
        self,
        name: str,
        function: Function,
        value: Any,
        config: RunnableConfig,
        policy: NodePolicy,
        is_router: bool,
        catches: Catches = (),
    ) -> Any:
        """Run a node, router or task as a step."""
        if self.is_handler_code(name):
            return await self._delegate(name, identity="", function=function, value=value, config=config)
        own = policy.step_options(self._options.get("model_retry")) | self._options.get("nodes", {}).get(name, {})
        unlimited = {"model_limit": None, "token_limit": None} if is_router or "limit" in own else {}
        steps = self._steps_with(unlimited | {f"model_{option}": each for option, each in own.items()})
        observer = TextEmitter if self.steps.streams and not is_router else UsageReporter
        work = self._work(
            name, identity="", function=function, value=value, config=config, policy=policy, observer=observer
        )
        work.catches = catches
        arguments = value if type(value) is tuple else None  # A task's, which the handler computes.
        size = len(str(value)) if steps.counts_tokens else 0
        return await self._complete(
            work,
            value,
            lambda: steps.model(name, work.execute, raises=self._raises, prompt_characters=size, arguments=arguments),
        )

    async def tool(
        self,
        name: str,
        call: Any,
        arguments: Callable[[Any, RunnableConfig], Arguments],
        function: Function,
        state: Any,
        config: RunnableConfig,
        policy: NodePolicy,
        node: str,
        catches: Catches,
    ) -> Any:
        """Run a tool call as a step. The options of its ``node`` apply unless the tool has its own."""
        own = policy.step_options(self._options.get("tool_retry")) | self._options.get("nodes", {}).get(node, {})
        options: dict[str, Any] = {f"tool_{key}": each for key, each in own.items() if key in ("retry", "timeout")}
        if "limit" in own:
            tools = self._options.get("tools", {})
            options["tools"] = {**tools, name: {"limit": own["limit"], **tools.get(name, {})}}
        steps = self._steps_with(options)
        call_id = call["id"] or ""
        identity = call_identity(call_id, name, call["args"])
        noted = note_call(name, call_id, call["args"])
        self.leftovers.start_call(noted)
        if is_handler_code(self._options, name):
            hooks: dict[str, Any] = {private.TOOL_CALL_HOOK: None, private.ARGUMENTS_HOOK: None}
            if not (began_on_earlier_sdk(AGENT_RULES) or is_handler_code(self._options, VALIDATION)):
                with self.failures.watching():
                    hooks[private.ARGUMENTS_HOOK] = await validated_in_step(steps, arguments(state, config))
            config = {**config, "configurable": config.get("configurable", {}) | hooks}
            async with steps.tool_items(name, call_id, call["args"]):
                result = await self._delegate(name, identity=identity, function=function, value=state, config=config)
                noted.finish()
                self.leftovers.finish_call(noted, result)
                return result
        work = self._work(
            name, identity=identity, function=function, value=state, config=config, policy=policy, observer=None
        )
        work.catches = catches
        work.tool_call = ToolCall(call_id, tool_options(self._options, name).get("at_most_once", False), arguments)
        async with steps.tool_items(name, call_id, call["args"]):
            start = partial(steps.tool_step, name, identity, work.execute, raises=self._raises)
            result = await self._complete(work, state, start, noted)
            self.leftovers.finish_call(noted, result)
            return result

    async def _delegate(self, name: str, identity: str, function: Function, value: Any, config: RunnableConfig) -> Any:
        """Run a node or a tool call as handler code, which starts again after each of its own interrupts."""
        outer, answers = config.get("configurable", {}), Answers(self.steps, name, identity)
        with self.failures.watching(), self.steps.delegating(identity):
            while True:
                scratchpad = private.scratchpad(outer[private.SCRATCHPAD], answers.next_answer)
                own: RunnableConfig = {**config, "configurable": outer | {private.SCRATCHPAD: scratchpad}}
                var_child_runnable_config.set(own)
                try:
                    return await function(value, own)
                except GraphInterrupt as bubble:
                    await answers.ask(bubble.args[0])

    def _steps_with(self, options: dict[str, Any]) -> AgentSteps:
        return AgentSteps(self.steps.ctx, cast("AgentOptions", self._options | options)) if options else self.steps

    def _work(
        self,
        name: str,
        identity: str,
        function: Function,
        value: Any,
        config: RunnableConfig,
        policy: NodePolicy,
        observer: type[UsageReporter] | None,
    ) -> Work:
        if self._context is None:  # LangGraph builds the context from a dict, so only a node's config has it.
            self._context = Shared.of(config.get("configurable", {})[private.RUNTIME].context, OPAQUE)
        return Work(
            name=name,
            function=function,
            input=Shared.of(value, OPAQUE).lend("state", name),
            context=self._context.lend("context", name),
            config=config,
            policy=policy,
            answers=Answers(self.steps, name, identity),
            task_id=self._task_id(name, identity, config),
            raises=tuple(each.kind if isinstance(each, ExceptionType) else each for each in self._raises),
            observer=observer,
            records_custom=self._records_custom,
            options=self._options,
        )

    def _task_id(self, name: str, identity: str, config: RunnableConfig) -> str:
        """Derive the id from the step's place in the graph, because a random value would add an entry to the journal
        for each task. In a subgraph, the place does not tell parallel runs apart."""
        metadata = config.get("metadata", {})
        if self.id is None or "|" in config.get("configurable", {})["checkpoint_ns"]:
            return str(draw_id(self.steps.ctx))
        place = ascii([metadata["langgraph_step"], metadata["langgraph_path"], name, identity])
        self._places[place] += 1
        digest = sha1(self.id + f"{place} {self._places[place]}".encode(), usedforsecurity=False).digest()
        return str(UUID(bytes=digest[:16], version=4))

    async def _complete(
        self, work: Work, value: Any, start_step: Callable[[], Awaitable[bytes]], noted: NotedCall | None = None
    ) -> Any:
        """Execute the work until it has no further interrupt, and return its result.

        The graph never sees the interrupts, so it needs no checkpointer, and its other branches continue meanwhile.
        ``noted`` is given for a tool call.
        """
        configurable = work.config.get("configurable", {})
        if not self.leftovers.start_work(work):
            self.steps.ctx.log.warning(
                "%s runs again, and so do any graphs and tasks inside it, because the thread lacks their progress",
                work.name,
            )
        with self.failures.watching(), work.input, work.context:
            while True:
                work.is_in_step, work.executed = True, None
                outcome: dict[str, Any] = decode(await with_late_changes(work.context, _context_changes, start_step()))
                work.is_in_step = False
                if "arguments" in outcome:
                    work.validated = outcome["arguments"]
                    continue
                for item in outcome.get("custom", ()):
                    configurable[private.RUNTIME].stream_writer(item)
                work.nested = after_outcome(work.nested, outcome)
                if "interrupts" not in outcome and "invalid" not in outcome:
                    break
                await _ask(work, outcome, noted)
            self.leftovers.finish_work(work)
            if noted is not None and "error" not in outcome:
                noted.finish()
            work.context.apply(outcome.get("context", []))
            work.input.apply(outcome.get("state", []))
        apply_edits(value, outcome.get("messages", []))
        configurable[private.SEND](outcome.get("writes", ()))
        if (command := outcome.get("command")) is not None:
            is_for_node = command.graph == STEP_NAMESPACE
            raise ParentCommand(replace(command, graph=configurable["checkpoint_ns"]) if is_for_node else command)
        if "error" in outcome:
            raise rebuild(outcome["error"], work.catches)
        return outcome["result"]


def _context_changes(outcome: bytes) -> Any:
    """The changes to the state are left out, since the graph drops the writes of a node that it has cancelled."""
    return decode(outcome).get("context", [])


async def _ask(work: Work, outcome: dict[str, Any], noted: NotedCall | None) -> None:
    """Wait for the answers to an outcome's interrupts."""
    if noted is not None:  # A graph that the tool has called may have finished some nodes.
        noted.awaits_approval = not work.nested
    if "interrupts" in outcome:
        await work.answers.ask(outcome["interrupts"], outcome.get("route"))
    else:
        await work.answers.ask_again(*outcome["invalid"])
    if noted is not None:
        noted.awaits_approval = False


class NodeTasks:
    """Starts the asyncio tasks of a graph's nodes. From Python 3.12 on, LangGraph creates them past the handler's event
    loop, which could then neither order them deterministically nor end them when the handler is suspended."""

    def __init__(self, run: GraphRun, concurrency_max: int | None) -> None:
        self._run = run
        self._permits = asyncio.Semaphore(concurrency_max) if concurrency_max else None
        self._tasks: dict[asyncio.Task[Any], None] = {}

    def submit(self, function: Callable[..., Awaitable[Any]], *args: Any, **options: Any) -> asyncio.Task[Any]:
        kwargs = {name: value for name, value in options.items() if not name.startswith("__")}

        async def run() -> Any:
            if self._permits is None:
                return await function(*args, **kwargs)
            async with self._permits:
                return await function(*args, **kwargs)

        task = asyncio.create_task(run())
        self._tasks[task] = self._run.tasks[task] = None
        task.add_done_callback(self._forget)
        return task

    def _forget(self, task: asyncio.Task[Any]) -> None:
        del self._tasks[task], self._run.tasks[task]

    def cancel(self) -> None:
        for task in self._tasks:
            # A second cancellation would keep a subgraph from writing its checkpoint.
            if not task.cancelling() or began_on_earlier_sdk(HISTORY_RULES):
                task.cancel()


@contextmanager
def node_tasks(graph: Any, config: RunnableConfig) -> Generator[RunnableConfig]:
    """Provide the config for one run of a graph or subgraph, and cancel the nodes that outlive it."""
    tasks = NodeTasks(run_of(config), config.get("max_concurrency") or (graph.config or {}).get("max_concurrency"))
    try:
        yield {**config, "configurable": {**config.get("configurable", {}), private.SUBMIT: lambda: tasks.submit}}
    finally:
        tasks.cancel()


def run_of(config: RunnableConfig) -> GraphRun:
    return cast("GraphRun", config.get("configurable", {})[RUN])

"""What a run that ends early leaves in its thread, beside LangGraph's checkpoint.

The checkpoint may end with tool calls that have no result. A run that continues the thread executes those. A run with
new input drops them, and providers refuse such a history, so that run first gives each call a result. Doing so when
the thread is saved would leave nothing to continue.
"""

# LangGraph's annotations leave out many type arguments, and some of its packages are not marked as typed.
# pyright: reportMissingTypeStubs=false, reportUnknownArgumentType=false, reportUnknownLambdaType=false
# pyright: reportUnknownMemberType=false, reportUnknownVariableType=false

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from langchain_core.messages import AIMessage, ToolMessage
from langgraph.channels import LastValue
from langgraph.prebuilt import ToolNode

from holdfast.agents._turns.unanswered import MAY_HAVE_RUN, NotedCall
from holdfast.agents.langgraph._execution import Work
from holdfast.agents.langgraph._messages import messages_in

LEFTOVERS = "__holdfast_leftovers"
"""The channel of the pending write that holds `Leftovers.dump`. No task has its id, so LangGraph ignores it."""
NOT_APPROVED = "This call was stopped while it waited for an approval."
SENT_FOR_APPROVAL = "This call was held for an approval. Its outcome is not known, so check before you repeat it."
STARTED = "This call was started. It may have had its effect, so check before you repeat it."
"""These two close the calls of a waiting run. They must stay true, because a killed run never replaces them."""


class Leftovers:
    """Collects a run's tool results and unfinished steps in memory, and holds those of the thread's earlier runs."""

    def __init__(self) -> None:
        self._number = 0  # of the runs that have ended early at the loaded checkpoint
        self._calls: dict[str, NotedCall] = {}
        self._of_superstep: set[str] = set()  # the calls since `start_superstep`
        self._results: dict[str, ToolMessage] = {}
        self._unfinished: dict[str, Work] = {}
        self._nested: dict[str, bytes | None] = {}  # the inner graphs of earlier runs' steps; None if unknown
        self._started: list[str] | None = None  # the calls that the earlier run has started; None if unknown

    def load(self, pending_writes: Iterable[tuple[str, str, Any]]) -> bool:
        """Return whether a run has ended early at this checkpoint, and take over what it has left."""
        dumps = [value for _, channel, value in pending_writes if channel == LEFTOVERS]
        if dumps:
            last = max(dumps, key=lambda each: each["number"])
            self._number, self._results, self._nested = last["number"], dict(last["results"]), dict(last["nested"])
            self._started = last.get("started")
        return bool(dumps)

    def dump(self, saved: Mapping[str, Any]) -> dict[str, Any]:
        """``saved`` has the values of the checkpoint, whose messages need no second copy."""
        known = {message.id for message in messages_in(saved)}
        results = {key: each for key, each in self._results.items() if each.id not in known}
        for key, call in self._calls.items():
            if call.awaits_approval:
                results[key] = ToolMessage(NOT_APPROVED, tool_call_id=key, name=call.tool, status="error")
        nested = self._nested | {place: work.latest_nested() for place, work in self._unfinished.items()}
        # A node that was running may have executed calls itself. One that waits for an approval has only asked.
        only_asks = bool(self._unfinished) and not any(w.is_in_step or w.nested for w in self._unfinished.values())
        started = list(self._calls) if only_asks else None
        return {"number": self._number + 1, "results": results, "nested": nested, "started": started}

    def may_have_acted(self, call_ids: set[str]) -> bool:
        """Return whether one of these open calls has started, apart from a single one that only asks for approval."""
        started = [self._calls[each] for each in call_ids & self._of_superstep]
        return len(started) > 1 or not all(each.awaits_approval for each in started)

    def result_so_far(self, call: Any) -> ToolMessage:
        """Return the result of an open call of a waiting run, or a placeholder."""
        key = call["id"]
        if key not in self._of_superstep or self._calls[key].awaits_approval:
            return ToolMessage(SENT_FOR_APPROVAL, tool_call_id=key, name=call["name"])
        return self._results.get(key) or ToolMessage(STARTED, tool_call_id=key, name=call["name"])

    def start_superstep(self) -> None:
        self._of_superstep.clear()

    def start_call(self, call: NotedCall) -> None:
        self._of_superstep.add(call.id)
        self._calls[call.id] = call
        self._results.pop(call.id, None)  # Some models reuse ids.

    def finish_call(self, call: NotedCall, result: Any) -> None:
        for part in result if isinstance(result, list) else [result]:
            for message in messages_in(part):
                if isinstance(message, ToolMessage) and message.tool_call_id == call.id:
                    self._results[call.id] = message

    def start_work(self, work: Work) -> bool:
        """Let a step continue its inner graphs from an earlier run. Return False if their progress is unknown."""
        self._unfinished[work.place] = work
        nested = self._nested.pop(work.place, b"")
        work.nested = nested or b""
        return nested is not None

    def finish_work(self, work: Work) -> None:
        self._unfinished.pop(work.place, None)

    def close_calls(self, graph: Any, channels: Mapping[str, Any], input: Any, unique: str) -> list[tuple[str, Any]]:
        """Return the writes that answer the open calls of the earlier run, unless the new ``input`` answers them."""
        writes: list[tuple[str, Any]] = []
        for name, channel in channels.items():
            if channel.is_available() and (closing := self.closing(graph, channel.get(), input, unique)):
                writes.append((name, channel.get() + closing if isinstance(channel, LastValue) else closing))
        self._results, self._nested = {}, {}
        return writes

    def closing(self, graph: Any, value: Any, input: Any, unique: str) -> list[ToolMessage]:
        """Return a result for each open call in a channel's value."""
        closing: list[ToolMessage] = []
        for number, call in enumerate(open_calls(value, input)):
            text = NOT_APPROVED if self._never_started(graph, call) else MAY_HAVE_RUN
            unknown = ToolMessage(text, tool_call_id=call["id"], name=call["name"], status="error")
            closing.append(self._results.get(call["id"], unknown).model_copy(update={"id": f"{unique}-{number}"}))
        return closing

    def _never_started(self, graph: Any, call: Any) -> bool:
        """That is known only for the tools of a ``ToolNode``, whose calls pass through `start_call`."""
        if self._started is None or call["id"] in self._started:
            return False
        nodes = [node.bound for node in graph.nodes.values()]
        return any(isinstance(node, ToolNode) and call["name"] in node.tools_by_name for node in nodes)


def with_closed_calls(
    graph: Any, state: dict[str, Any], pending_writes: Iterable[tuple[str, str, Any]], unique: str
) -> dict[str, Any]:
    """Return the state of a checkpoint as new input would find it."""
    leftovers = Leftovers()
    leftovers.load(pending_writes)
    closing = {name: leftovers.closing(graph, value, None, unique) for name, value in state.items()}
    return state | {name: state[name] + results for name, results in closing.items() if results}


def is_placeholder(result: ToolMessage) -> bool:
    """Return whether a message only closes a call whose result was unknown."""
    return result.content in (MAY_HAVE_RUN, NOT_APPROVED, SENT_FOR_APPROVAL, STARTED)


def _given_messages(input: Any) -> list[Any]:
    """Return the messages of an input, including the results of tools that are written as dicts."""
    fields = input.values() if isinstance(input, dict) else [input]
    written = [each for field in fields if isinstance(field, list) for each in field if isinstance(each, dict)]
    results = [ToolMessage("", tool_call_id=each["tool_call_id"]) for each in written if each.get("tool_call_id")]
    return [*messages_in(input), *results]


def open_calls(value: Any, input: Any = None) -> list[Any]:
    """Return the calls at the end of a channel's value that have no result there or in ``input``."""
    if not isinstance(value, list):
        return []
    given = _given_messages(input)
    answered = {each.tool_call_id for each in given if isinstance(each, ToolMessage)}
    for message in reversed(value):
        if not isinstance(message, ToolMessage):
            is_kept = isinstance(message, AIMessage) and all(
                each.id != message.id for each in given if each.type == "remove"
            )
            return [call for call in message.tool_calls if call["id"] and call["id"] not in answered] if is_kept else []
        answered.add(message.tool_call_id)
    return []

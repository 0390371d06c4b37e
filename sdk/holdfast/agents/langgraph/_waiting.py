"""Finds the state that a thread's later turns see of a run that waits for an approval.

LangGraph does not know that the run waits, and makes no checkpoint. So the state is read through a node's config. It is
that of the outermost graph at the start of the superstep, which can't end before the approval does.
"""

from __future__ import annotations

from typing import Any

from langchain_core.messages import ToolMessage
from langchain_core.runnables import RunnableConfig

import holdfast.agents.langgraph._internals as private
from holdfast.agents.langgraph._leftovers import Leftovers, open_calls
from holdfast.agents.langgraph._messages import messages_in


class WaitingState:
    """Follows the supersteps of one run."""

    def __init__(self, channels: list[str], leftovers: Leftovers) -> None:
        self.superstep = -1
        """LangGraph's number of the latest superstep. No node runs in a negative one."""
        self._channels = channels
        self._leftovers = leftovers
        self._state: dict[str, Any] = {}
        self._given_results: set[str | None] | None = None  # the ids of the tool results that the first node found
        self._has_own_result = False  # It stays true if a summary replaces that result.

    def note_node(self, config: RunnableConfig) -> None:
        """In the handler: take the config of a node that starts."""
        configurable, superstep = config.get("configurable", {}), config.get("metadata", {})["langgraph_step"]
        if "|" in configurable["checkpoint_ns"] or superstep == self.superstep:
            return
        self.superstep, self._state = superstep, configurable[private.READ](self._channels)
        self._leftovers.start_superstep()
        if not self._has_own_result:
            results = {each.id for each in messages_in(self._state) if each.type == "tool"}
            if self._given_results is None:
                self._given_results = results
            self._has_own_result = bool(results - self._given_results)

    def shown(self, run_id: str) -> dict[str, Any] | None:
        """Return the state with a result for each open call, or None if it shows no work that a turn could repeat."""
        calls = {name: found for name, value in self._state.items() if (found := open_calls(value))}
        ids = {call["id"] for found in calls.values() for call in found}
        if not (self._has_own_result or self._leftovers.may_have_acted(ids)):
            return None

        def result(number: int, call: Any) -> ToolMessage:
            return self._leftovers.result_so_far(call).model_copy(update={"id": f"{run_id}-{self.superstep}-{number}"})

        closing = {name: [result(*each) for each in enumerate(found)] for name, found in calls.items()}
        return self._state | {name: self._state[name] + results for name, results in closing.items()}

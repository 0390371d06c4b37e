"""Carries a graph's state, other than its messages, from one turn of a conversation to the next."""

# Some of LangGraph's packages are not marked as typed.
# pyright: reportMissingTypeStubs=false

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from langchain_core.runnables import RunnableConfig
from langgraph.channels import EphemeralValue, UntrackedValue
from langgraph.channels.base import BaseChannel
from langgraph.checkpoint.base import BaseCheckpointSaver, CheckpointTuple, empty_checkpoint

from holdfast import InvalidValue, TerminalError
from holdfast.agents._recording.errors import FRAMEWORK_ERROR_CODE
from holdfast.agents._recording.values import decode, encode
from holdfast.agents.langgraph._internals import CHECKPOINTER

_OF_ONE_TURN = ("messages", "structured_response")


def kept_channels(graph: Any) -> list[str]:
    """Return the names of the fields of the state that a checkpointer would keep, including private ones."""
    channels = {name: graph.channels[name] for name in graph.stream_channels_list if name not in _OF_ONE_TURN}
    lasting = {name for name, each in channels.items() if not isinstance(each, EphemeralValue | UntrackedValue)}
    return [name for name, each in channels.items() if name in lasting and isinstance(each, BaseChannel)]


class TurnState(BaseCheckpointSaver[int]):
    """The checkpointer of one turn. An input could not restore the state, because it passes the schema and reducers."""

    def __init__(self, graph: Any, content: bytes) -> None:
        super().__init__()
        self._graph = graph
        self._names = kept_channels(graph)
        stored: dict[str, Any] = decode(content) if content else {}
        self._values = {name: value for name, value in stored.items() if name in self._names}

    def configure(self, config: RunnableConfig, arguments: dict[str, Any]) -> tuple[RunnableConfig, dict[str, Any]]:
        """Return the config and the arguments of a run that starts with the state, and returns all of it."""
        configurable = {"thread_id": "conversation", **config.get("configurable", {}), CHECKPOINTER: self}
        keys = [name for name in _OF_ONE_TURN if name in self._graph.channels] + self._names
        return {**config, "configurable": configurable}, arguments | {"durability": "exit", "output_keys": keys}

    def dump(self, final: Mapping[str, Any]) -> bytes:
        try:
            return encode({name: final[name] for name in self._names if name in final})
        except InvalidValue as error:
            raise TerminalError(f"the graph's state can't be kept: {error}", code=FRAMEWORK_ERROR_CODE) from error

    async def aget_tuple(self, config: RunnableConfig) -> CheckpointTuple | None:
        if not self._values or config.get("configurable", {}).get("checkpoint_ns"):
            return None
        checkpoint = empty_checkpoint()
        checkpoint["channel_values"] = self._values
        checkpoint["channel_versions"] = dict.fromkeys(self._values, 1)
        address: RunnableConfig = {"configurable": {"checkpoint_ns": "", "checkpoint_id": checkpoint["id"]}}
        return CheckpointTuple(
            config=address, checkpoint=checkpoint, metadata={"step": -2}, parent_config=None, pending_writes=[]
        )

    async def aget_delta_channel_history(self, *, config: RunnableConfig, channels: Sequence[str]) -> Mapping[str, Any]:
        return {channel: {"writes": []} for channel in channels}

    async def aput(self, config: RunnableConfig, *_: Any, **__: Any) -> RunnableConfig:
        """Store nothing, because the run returns its state."""
        return config

    async def aput_writes(self, *_: Any, **__: Any) -> None:
        """Store nothing, because a turn is never resumed from a checkpoint."""

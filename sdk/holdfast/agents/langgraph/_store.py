"""Calls a graph's own checkpointer. All of this runs in steps."""

# LangGraph's annotations leave out many type arguments, and some of its packages are not marked as typed.
# pyright: reportMissingTypeStubs=false, reportUnknownArgumentType=false, reportUnknownLambdaType=false
# pyright: reportUnknownMemberType=false, reportUnknownVariableType=false

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from typing import Any, NamedTuple

from langchain_core.messages import BaseMessage
from langchain_core.runnables import RunnableConfig
from langgraph.checkpoint.base import BaseCheckpointSaver, CheckpointTuple


class Put(NamedTuple):
    """The arguments of a checkpointer's ``put``."""

    config: RunnableConfig
    checkpoint: Any
    metadata: Any
    new_versions: Any


class PutWrites(NamedTuple):
    """The arguments of a checkpointer's ``put_writes``."""

    config: RunnableConfig
    writes: list[tuple[str, Any]]
    task_id: str
    task_path: str = ""


Write = Put | PutWrites


class Store:
    """Gives async methods to any checkpointer. Some, such as SqliteSaver, have only blocking ones."""

    def __init__(self, saver: BaseCheckpointSaver[Any]) -> None:
        self.saver = saver

    async def get(self, config: RunnableConfig) -> CheckpointTuple | None:
        saved: CheckpointTuple | None = await self._call("get_tuple", config)
        return saved

    async def history(self, config: RunnableConfig | None, **selection: Any) -> list[CheckpointTuple]:
        try:
            return [each async for each in self.saver.alist(config, **selection)]
        except NotImplementedError:
            return await asyncio.to_thread(lambda: list(self.saver.list(config, **selection)))

    async def aget_delta_channel_history(self, **selection: Any) -> Any:
        return await self._call("get_delta_channel_history", **selection)

    async def aget_transcript(self, **selection: Any) -> Any:
        return await self._call("get_transcript", **selection)

    async def write(self, writes: Iterable[Write]) -> None:
        for write in writes:
            await self._call("put" if isinstance(write, Put) else "put_writes", *write)

    def as_loaded(self, state: dict[str, Any]) -> dict[str, Any]:
        """Return a state as the checkpointer would give it back, for example with lists in place of tuples."""
        serde = self.saver.serde
        return {name: serde.loads_typed(serde.dumps_typed(value)) for name, value in state.items()}

    def without_refused(self, writes: list[Write], error: Exception) -> list[Write] | None:
        """Return the writes with None for each value that the serialiser refuses, or None if that is not the error."""
        refusals: list[type[Exception]] = []

        def cleaned(value: Any) -> Any:
            try:
                self.saver.serde.dumps_typed(value)
            except OSError:  # A serialiser that encrypts may depend on a server.
                raise
            except Exception as refusal:  # noqa: BLE001 - each serialiser has its own classes
                if isinstance(value, BaseMessage):
                    return value.model_copy(update=cleaned(dict(value)))
                if isinstance(value, dict):
                    return {cleaned(key): cleaned(each) for key, each in value.items()}
                if isinstance(value, list | tuple):
                    plain = list if isinstance(value, list) else tuple
                    return getattr(value, "_make", plain)(map(cleaned, value))
                refusals.append(type(refusal))
                return None
            return value

        rest = [type(write)(write.config, *map(cleaned, write[1:])) for write in writes]
        return rest if type(error) in refusals else None

    async def _call(self, method: str, *args: Any, **kwargs: Any) -> Any:
        try:
            return await getattr(self.saver, f"a{method}")(*args, **kwargs)
        except NotImplementedError:
            return await asyncio.to_thread(getattr(self.saver, method), *args, **kwargs)


def at_checkpoint(config: RunnableConfig, checkpoint_id: str | None) -> RunnableConfig:
    """Return the config for another checkpoint of the same namespace. None selects the latest."""
    configurable = {key: each for key, each in config.get("configurable", {}).items() if key != "checkpoint_id"}
    return {**config, "configurable": configurable | ({"checkpoint_id": checkpoint_id} if checkpoint_id else {})}

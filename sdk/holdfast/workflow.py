"""Workflows: a main handler that runs once for each key, and handlers that interact with it while it runs."""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from typing import Any, Concatenate, ParamSpec, TypeVar, Unpack, overload

from holdfast._handler.registration import KeyedDecorator, ServiceBase
from holdfast.context import WorkflowContext, WorkflowSharedContext
from holdfast.handler import HandlerOptions, HandlerType, Keyed, ServiceType
from holdfast.serde import Serde

P = ParamSpec("P")
R = TypeVar("R")


class Workflow(ServiceBase):
    """A process whose main handler runs once for each key, however often it is called::

        publish = Workflow("publish")

        @publish.main
        async def run(ctx: WorkflowContext, episode: Episode) -> Report:
            text = await ctx.run(transcribe, episode.url)
            who = await ctx.promise("approved", str)
            ...

        @publish.handler
        async def approve(ctx: WorkflowSharedContext, by: str) -> None:
            await ctx.promise("approved", str).resolve(by)

    The other handlers run alongside the main one, and communicate with it through promises.
    """

    def __init__(self, name: str, *, documentation: str = "", **options: Unpack[HandlerOptions]) -> None:
        super().__init__(name, ServiceType.WORKFLOW, documentation, options)

    @overload
    def main(self, function: Callable[Concatenate[WorkflowContext, P], Coroutine[Any, Any, R]], /) -> Keyed[P, R]: ...
    @overload
    def main(self, function: Callable[Concatenate[WorkflowContext, P], R], /) -> Keyed[P, R]: ...
    @overload
    def main(
        self,
        /,
        *,
        name: str | None = None,
        input_serde: Serde[Any] | None = None,
        output_serde: Serde[Any] | None = None,
        **options: Unpack[HandlerOptions],
    ) -> KeyedDecorator[WorkflowContext]: ...

    def main(
        self,
        function: Callable[..., Any] | None = None,
        /,
        *,
        name: str | None = None,
        input_serde: Serde[Any] | None = None,
        output_serde: Serde[Any] | None = None,
        **options: Unpack[HandlerOptions],
    ) -> Any:
        """Make a function the main handler, which runs once for each key. A workflow has exactly one."""
        return self._decorate(HandlerType.WORKFLOW_RUN, function, name, (input_serde, output_serde), options)

    @overload
    def handler(
        self, function: Callable[Concatenate[WorkflowSharedContext, P], Coroutine[Any, Any, R]], /
    ) -> Keyed[P, R]: ...
    @overload
    def handler(self, function: Callable[Concatenate[WorkflowSharedContext, P], R], /) -> Keyed[P, R]: ...
    @overload
    def handler(
        self,
        /,
        *,
        name: str | None = None,
        input_serde: Serde[Any] | None = None,
        output_serde: Serde[Any] | None = None,
        **options: Unpack[HandlerOptions],
    ) -> KeyedDecorator[WorkflowSharedContext]: ...

    def handler(
        self,
        function: Callable[..., Any] | None = None,
        /,
        *,
        name: str | None = None,
        input_serde: Serde[Any] | None = None,
        output_serde: Serde[Any] | None = None,
        **options: Unpack[HandlerOptions],
    ) -> Any:
        """Make a function a handler that runs alongside the main one: it reads state, and resolves promises."""
        return self._decorate(HandlerType.SHARED, function, name, (input_serde, output_serde), options)

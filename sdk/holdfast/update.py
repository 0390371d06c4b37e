"""Updates: typed messages that a workflow's run validates, applies to its own variables and answers."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Coroutine, Sequence
from typing import Any, Concatenate, Generic, ParamSpec, Protocol, TypedDict, TypeVar, overload

from holdfast._values.annotations import signature_of
from holdfast.context import WorkflowContext
from holdfast.errors import DefinitionError
from holdfast.handler import InterceptorLike, Keyed
from holdfast.retry_policy import Duration

P = ParamSpec("P")
R = TypeVar("R")
R_co = TypeVar("R_co", covariant=True)
V = TypeVar("V")


class UpdateOptions(TypedDict, total=False):
    """The options of `Workflow.update`, as in `HandlerOptions`. The others concern attempts, which are the run's."""

    private: bool
    mcp: bool | dict[str, bool]
    idempotency_retention: Duration
    journal_retention: Duration
    metadata: dict[str, str]
    interceptors: Sequence[InterceptorLike]


class Update(Keyed[P, R_co], Generic[V, P, R_co]):
    """An update of a workflow. Index it with a key to get a call target: ``add["cart-7"]``."""

    __slots__ = ()

    def validator(self, function: Callable[Concatenate[V, P], object], /) -> Callable[Concatenate[V, P], object]:
        """Make a function the check that precedes the update. It takes the same parameters, without the context::

            @add.validator
            def check_item(cart: Cart, item: str) -> None:
                if len(cart.items) == 10:
                    raise ValueError("the cart is full")

        If it raises an error or returns False, the update is not applied. The caller gets a TerminalError as it is, and
        any other error with code 400. A validator only reads, and is not called on replay.

        An update meets its validator as soon as the updates before it have ended, and again if it has had to wait for
        its turn. The first time, the validator gets the latest variables of `WorkflowContext.handle_updates` that have
        the type in its hint. If there are none, the update just waits. Updates that were queued before a stage began
        let the run go on to its next wait first, which may be a later stage.

        An update behind a waiting one may depend on that one, so it waits even if its validator refuses it. It is
        rejected if the next stage alone makes it valid.

        A checkpoint keeps those fields or items of the latest variables that fit into 64 KiB of JSON, and are equal
        when read back. A local class must be named in a type hint. If the validator needs anything else, only a repeat
        of one of the latest 100 accepted updates can be refused until the next stage opens. For that, the validator is
        asked about those again before each checkpoint.

        It runs before the update's interceptors. Holdfast discards a validator's changes to the variables, but notices
        them only while the variables are smaller than 64 KiB.
        """
        update = self.definition
        if update.validator is not None:
            raise DefinitionError(f"update {update.path} has a validator already")
        if inspect.iscoroutinefunction(function):
            raise DefinitionError(f"the validator of {update.path} must be a plain `def`: it can't wait for anything")
        wanted, given = list(signature_of(update.function).parameters.values())[1:], signature_of(function)
        try:
            given.bind(
                *(each.name for each in wanted if each.kind is not each.KEYWORD_ONLY),
                **{each.name: None for each in wanted if each.kind is each.KEYWORD_ONLY},
            )
        except TypeError:
            names = ", ".join(each.name for each in wanted)
            raise DefinitionError(f"the validator of {update.path} must take ({names}), without the context") from None
        update.validator = function
        return function


class UpdateDecorator(Protocol):
    """A decorator that registers a function as an update."""

    @overload
    def __call__(
        self, function: Callable[Concatenate[WorkflowContext, V, P], Coroutine[Any, Any, R]], /
    ) -> Update[V, P, R]: ...
    @overload
    def __call__(self, function: Callable[Concatenate[WorkflowContext, V, P], R], /) -> Update[V, P, R]: ...

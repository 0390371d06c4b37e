"""Turns a user's function into one that ``ctx.run`` can run like any other, and that commits exactly once."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Coroutine
from contextlib import AbstractAsyncContextManager
from functools import partial, update_wrapper
from typing import Any

from holdfast._handler.attempt.invocation import current
from holdfast._handler.capacity.threads import describe
from holdfast._handler.diagnostics.location import caller
from holdfast._handler.features.sagas.pair import SEALER, Sealer
from holdfast._handler.steps.model.references import STEP_DRAWS, StepDraws, StepOrigin
from holdfast._handler.steps.results.result_format import format_of
from holdfast._transactions.calls import IdentityOption
from holdfast._transactions.drivers import Driver
from holdfast._transactions.once import Observed, Transaction
from holdfast._transactions.placement import Placement
from holdfast._transactions.unrecorded import EAGER_CALLS, UnrecordedCalls
from holdfast._values.annotations import plain_function, signature_of
from holdfast.errors import DefinitionError, UsageError
from holdfast.resources import Needed

Open = Callable[[Any, bool, bool], AbstractAsyncContextManager[Driver]]
"""Takes what the decorator was given, whether the function is async, and whether another step calls it directly."""
_SOURCE = "holdfast_connect"
"""The keyword under which a step gets the resource, if the decorator was given ``needs(provider)``."""
_Parameter = inspect.Parameter


def wrap(
    function: Callable[..., Any],
    open_driver: Open,
    source: Any,
    *,
    identity: Any,
    takes_connection: bool,
    find_unrecorded: Callable[[], UnrecordedCalls | None] = lambda: None,
) -> Any:
    """``find_unrecorded`` is asked about a call outside an invocation. Raises DefinitionError."""
    name, is_async = describe(function), inspect.iscoroutinefunction(function)
    if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
        raise DefinitionError(f"the transaction step {name!r} must not be a generator")
    signature = _signature_for_callers(function, source, takes_connection)
    resources = {key: each.default for key, each in signature.parameters.items() if isinstance(each.default, Needed)}
    observed = Observed()
    passed = signature.replace(parameters=[each for key, each in signature.parameters.items() if key not in resources])
    option = None if identity is None else IdentityOption(identity, name, passed)

    def begin(
        args: tuple[Any, ...], kwargs: dict[str, Any], sealed: StepOrigin | None = None
    ) -> Coroutine[Any, Any, Any]:
        (invocation, is_handler), draws = current(), STEP_DRAWS.get()
        unrecorded = find_unrecorded() if invocation is None else None
        if draws is None and not is_handler:
            unrecorded = unrecorded or EAGER_CALLS.get()
        if unrecorded is None and (invocation is None or is_handler or draws is None):
            raise UsageError(f"{name} is a transaction step, so run it with ctx.run({name}, ...), in {caller()}")
        try:
            given = signature.bind(*args, **kwargs).arguments
        except TypeError as error:
            raise UsageError(f"step {name!r} can't be called with these arguments: {error}") from error
        connect = kwargs.pop(_SOURCE, source)
        if isinstance(connect, Needed):
            raise UsageError(f"the transaction step {name!r} needs a resource, so pass it to ctx.run itself")
        data = {key: value for key, value in given.items() if key not in resources}

        def call(connection: Any) -> Any:
            return function(connection, *args, **kwargs) if takes_connection else function(*args, **kwargs)

        if unrecorded is not None:
            return unrecorded.run(partial(open_driver, connect, is_async, True), call, function, data, option)
        assert invocation is not None
        assert draws is not None
        if sealed is not None:
            draws = StepDraws(sealed, wrapper, draws.result)
        is_the_step = plain_function(draws.function) is wrapper
        result = draws.result if is_the_step else format_of(function)
        place = partial(Placement, invocation, draws, name, function, data, option, is_direct=not is_the_step)
        transaction = Transaction(invocation, draws, name, result, is_async, observed, place)
        connected = partial(open_driver, connect, is_async, not is_the_step)
        if sealed is not None:
            return transaction.seal(connected)
        return transaction.run(connected, call)

    async def run_async(*args: Any, **kwargs: Any) -> Any:
        return await begin(args, kwargs)

    def run_blocking(*args: Any, **kwargs: Any) -> Any:
        return _run_here(begin(args, kwargs))

    wrapper: Any = update_wrapper(run_async if is_async else run_blocking, function)
    wrapper.__signature__, wrapper.__kwdefaults__ = signature, resources or None  # Steps look for resources there.
    setattr(wrapper, SEALER, Sealer(wrapper, partial(_sealing, begin, source, is_async)))
    return wrapper


def _sealing(
    begin: Callable[..., Coroutine[Any, Any, Any]],
    source: Any,
    is_async: bool,
    origin: StepOrigin,
    args: tuple[Any, ...],
    kwargs: dict[str, Any],
) -> Callable[..., Any]:
    """See `Sealer.function_for`. If ``source`` is a resource, the step gets it in place of the default."""

    def seal(connect: Any) -> Coroutine[Any, Any, Any]:
        return begin(args, {_SOURCE: connect, **kwargs} if isinstance(source, Needed) else kwargs, origin)

    async def seal_async(*, connect: Any = source) -> Any:
        return await seal(connect)

    def seal_blocking(*, connect: Any = source) -> Any:
        return _run_here(seal(connect))

    return seal_async if is_async else seal_blocking


def _signature_for_callers(function: Callable[..., Any], source: Any, takes_connection: bool) -> inspect.Signature:
    signature = signature_of(function)
    parameters = list(signature.parameters.values())
    if takes_connection:
        if not parameters or parameters[0].kind > _Parameter.POSITIONAL_OR_KEYWORD:
            raise DefinitionError(
                f"the transaction step {describe(function)!r} needs a first parameter for its connection or session"
            )
        del parameters[0]
    if isinstance(source, Needed):
        parameters.append(_Parameter(_SOURCE, _Parameter.KEYWORD_ONLY, default=source))
    return signature.replace(parameters=sorted(parameters, key=lambda each: each.kind))


def _run_here(coroutine: Coroutine[Any, Any, Any]) -> Any:
    """Run a coroutine that uses only a blocking connection, and therefore never suspends."""
    try:
        coroutine.send(None)
    except StopIteration as ended:
        return ended.value
    coroutine.close()
    raise UsageError("a transaction step that is a plain `def` needs a blocking connection or session")

"""The targets of calls and attaches. An invocation is named by its id, its workflow run, or its idempotency key."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from holdfast.handler import Handler, HandlerDefinition, HandlerType, Keyed
from holdfast.serde import Serde, as_serde
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.features.workflow_messages import START_HEADER, start_text

ResultTarget = str | pb.WorkflowTarget | pb.IdempotentRequestTarget
"""An invocation id, or the coordinates from which a node derives one."""


def result_target(invocation: Any, type: Any, idempotency_key: str | None) -> tuple[ResultTarget, Serde[Any]]:
    """Return the invocation that the arguments name, and the serde of its result. Raises TypeError if it
    is ambiguous."""
    if isinstance(invocation, str):
        if idempotency_key is not None:
            raise TypeError("pass either an invocation id, or a handler with an idempotency key")
        return invocation, as_serde(type)
    definition = checked_handler(invocation)
    if definition.type is HandlerType.WORKFLOW_RUN:
        return pb.WorkflowTarget(workflow_name=definition.service, workflow_key=invocation.key), definition.output
    if not idempotency_key:
        raise TypeError(f"to identify a call of {definition.path}, pass its idempotency_key, or an invocation id")
    request = pb.IdempotentRequestTarget(
        service_name=definition.service,
        service_key=invocation.key,
        handler_name=definition.name,
        idempotency_key=idempotency_key,
    )
    return request, definition.output


def describe(target: ResultTarget) -> str:
    """Describe a target for error messages."""
    match target:
        case str():
            return f"invocation {target}"
        case pb.WorkflowTarget():
            return f"workflow {target.workflow_name}/{target.workflow_key}"
        case _:
            return f"{target.service_name}/{target.handler_name} with idempotency key {target.idempotency_key!r}"


SEND_OPTION_NAMES = frozenset(("cancel_abandoned", "deadline", "delay", "headers", "idempotency_key", "rerun_failed"))


def split_options(handler: Any, kwargs: dict[str, Any], names: frozenset[str]) -> dict[str, Any]:
    """Remove the options from ``kwargs`` and return them. A handler's parameter wins over an option of the
    same name."""
    given = names & kwargs.keys()
    if not given or not isinstance(handler, Handler):
        return {}
    own = handler.definition.parameters.signature.parameters
    return {name: kwargs.pop(name) for name in sorted(given - own.keys())}


def with_start(handler: Handler[..., Any], headers: Mapping[str, str] | None) -> dict[str, str]:
    """Return ``headers`` with the one that starts the run of a target from `Handler.or_start`."""
    assert handler.start is not None, "the target starts its run"
    return {**(headers or {}), START_HEADER: start_text(handler.start)}


def checked_run(handler: Any) -> HandlerDefinition:
    """Return the definition of a workflow's run that is the target of a signal. Raises TypeError."""
    definition = checked_handler(handler, HandlerType.WORKFLOW_RUN)
    if definition.type is not HandlerType.WORKFLOW_RUN:
        raise TypeError(f"a signal goes to an invocation id or a workflow's main handler, not to {definition.path}")
    return definition


def checked_handler(handler: Any, may_start: HandlerType | None = None) -> HandlerDefinition:
    """Return the definition of a call target. Raises TypeError, with the remedy, if ``handler`` is not one.

    ``may_start`` is the type of handler, if any, for which the caller passes `Handler.start` on.
    """
    if isinstance(handler, Keyed):
        raise TypeError(f"{handler.definition.path} needs a key, as in {handler.definition.name}['key']")
    if not isinstance(handler, Handler):
        advice = "; put @service.handler above its other decorators" if hasattr(handler, "__wrapped__") else ""
        raise TypeError(f"expected a handler made by @service.handler, got {handler!r}{advice}")
    if handler.start is not None and handler.definition.type is not may_start:
        raise TypeError(
            f"or_start has no effect on {handler.definition.path} here: it is for a signal, or for a call or a send "
            "of an update, by a client or a handler"
        )
    return handler.definition

"""Checks that the handlers which ``on_failure`` names can take the input of those that name them.

A node checks the rest when the app registers: that such a handler exists, and can be called with the same key.
"""

from __future__ import annotations

import json
from collections.abc import Mapping

from holdfast._calls.parameters import Parameters
from holdfast._calls.task_definition import TaskDefinition
from holdfast._registration import ServiceBase
from holdfast.errors import DefinitionError
from holdfast.handler import HandlerDefinition, failure_handler_path


def check_failure_handlers(services: Mapping[str, ServiceBase]) -> None:
    """Raise DefinitionError for a failure handler that could not decode its call. ``services`` are by name."""
    for service in services.values():
        for handler in service.handlers.values():
            called = _failure_handler(services, service, handler)
            if (
                called is not None
                and called.path != handler.path
                and not _accepts(called.parameters, handler.parameters)
            ):
                if isinstance(called, TaskDefinition):
                    raise DefinitionError(
                        f"{called.path} is the on_failure of {handler.path}, but can't take its input: give it the "
                        "same parameters and type hints, or none, and add the keyword-only `error: TerminalError`"
                    )
                wanted = "".join(f"{each}, " for each in handler.parameters.signature.parameters.values())
                raise DefinitionError(
                    f"{called.path} is the on_failure of {handler.path}, but can't take its input: declare it as "
                    f"{called.name}(ctx, {wanted}error: TerminalError), with `input: Any = None` for any JSON, or with "
                    "`input: bytes` for any handler"
                )


def share_passed_headers(services: Mapping[str, ServiceBase]) -> None:
    """Let a failure handler pass on the same headers as the handlers that name it."""
    for service in services.values():
        for handler in service.handlers.values():
            if handler.passed_headers and (called := _failure_handler(services, service, handler)) is not None:
                called.passed_headers = tuple(dict.fromkeys((*called.passed_headers, *handler.passed_headers)))


def _failure_handler(
    services: Mapping[str, ServiceBase], service: ServiceBase, handler: HandlerDefinition
) -> HandlerDefinition | None:
    """Return the definition of the handler's failure handler, if it has one and this process knows it."""
    given = handler.options.get("on_failure", service.options.get("on_failure"))
    if given is None:
        return None
    if not isinstance(given, str):
        return given.definition
    owner, _, name = failure_handler_path(given, service.name).partition("/")
    return services[owner].handlers.get(name) if owner in services else None


def _accepts(called: Parameters, failed: Parameters) -> bool:
    if not called.content_type:  # With only the error as its parameter, it ignores the input.
        return called.error_name is not None or not failed.content_type
    if called.accepts == "*/*":
        return True
    if not failed.content_type:
        return not called.required
    if called.content_type != failed.content_type or (called.required and not failed.required):
        return False
    expected, given = (json.loads(each.schema() or "{}") for each in (called, failed))
    return not expected or expected == given or (expected == {"type": "object"} and _is_object(given))


def _is_object(schema: Mapping[str, object]) -> bool:
    return schema.get("type") == "object" or "$ref" in schema

"""Reads and validates the options of services and handlers, as declared by endpoints or set by operators."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from typing import Any

from holdfast_partition_processor.catalog.catalog import RETENTION_MS_MAX, SHOWN_CHARACTERS_MAX
from holdfast_partition_processor.model.command import HandlerOptions, HandlerType, ServiceType
from holdfast_partition_processor.model.frame_body import STATE_KEY_BYTES_MAX
from holdfast_proto import endpoint_pb2 as ep

YEAR_MS = 365 * 86_400_000
OPTION_LIMITS: dict[str, tuple[float, float]] = {
    "inactivity_timeout_ms": (0, YEAR_MS),
    "abort_timeout_ms": (0, YEAR_MS),
    "journal_retention_ms": (0, RETENTION_MS_MAX),
    "idempotency_retention_ms": (0, RETENTION_MS_MAX),
    "workflow_completion_retention_ms": (0, RETENTION_MS_MAX),
    "retry_initial_interval_ms": (1, YEAR_MS),
    "retry_max_interval_ms": (1, YEAR_MS),
    "retry_factor": (1.0, 1_000.0),
    "retry_max_attempts": (1, 1_000_000_000),
}
EAGER_STATE_NAMES_MAX = 100
"""Maximum number of keys in `eager_state`. Each one is read for every attempt."""
HANDLER_TYPES = {
    ServiceType.SERVICE: frozenset({HandlerType.SERVICE}),
    ServiceType.VIRTUAL_OBJECT: frozenset({HandlerType.EXCLUSIVE, HandlerType.SHARED}),
    ServiceType.WORKFLOW: frozenset(
        {HandlerType.WORKFLOW_RUN, HandlerType.WORKFLOW_SHARED, HandlerType.WORKFLOW_UPDATE}
    ),
}
"""The handler types that each type of service can have."""
_STATEFUL_TYPES = frozenset(HandlerType) - {HandlerType.SERVICE}
_PURPOSES: dict[str, tuple[frozenset[HandlerType], str]] = {
    "enable_lazy_state": (_STATEFUL_TYPES, "the state of virtual objects and workflows"),
    "eager_state": (_STATEFUL_TYPES, "the state of virtual objects and workflows"),
    "workflow_completion_retention_ms": (
        frozenset({HandlerType.WORKFLOW_RUN}),
        "workflows and their main handlers; other handlers have idempotency_retention",
    ),
    "idempotency_retention_ms": (
        frozenset(HandlerType) - {HandlerType.WORKFLOW_RUN},
        "calls with an idempotency key; a workflow's main handler has workflow_completion_retention",
    ),
}
"""The options that affect only some handler types: those types, and the option's purpose for messages."""
_ON_MAX_ATTEMPTS = {ep.ON_MAX_ATTEMPTS_UNSPECIFIED: None, ep.PAUSE: "pause", ep.KILL: "kill", ep.FAIL: "fail"}


class OptionRefused(Exception):
    """An option is out of range. The message names the option, its value and the allowed range."""


def read_options(where: str, options: ep.Options) -> HandlerOptions:
    """Validate and convert options, or raise OptionRefused. ``where`` names the service or handler in messages."""
    given: dict[str, Any] = {field.name: value for field, value in options.ListFields()}
    for name, (least, most) in OPTION_LIMITS.items():
        value = given.get(name)
        if isinstance(value, int | float) and not least <= value <= most:  # NaN fails this check too.
            raise OptionRefused(f"{name} of {where} must be between {least:.0f} and {most:.0f}, got {value}")
    if options.retry_on_max_attempts not in _ON_MAX_ATTEMPTS:
        raise OptionRefused(
            f"retry_on_max_attempts of {where} must be 1 (PAUSE), 2 (KILL) or 3 (FAIL), "
            f"got {options.retry_on_max_attempts}"
        )
    given["retry_on_max_attempts"] = _ON_MAX_ATTEMPTS[options.retry_on_max_attempts]
    if options.eager_state:
        given["eager_state"] = _state_names(where, options.eager_state)
    return HandlerOptions(**given)


def affects(option: str, types: Collection[HandlerType]) -> bool:
    """Return whether ``option`` affects a handler of any of these types."""
    return option not in _PURPOSES or not _PURPOSES[option][0].isdisjoint(types)


def ineffective_options(where: str, options: HandlerOptions, types: Collection[HandlerType]) -> Iterator[str]:
    """Yield a warning for each option that is set but affects no handler of these types."""
    for name, (_, purpose) in _PURPOSES.items():
        if getattr(options, name) is not None and not affects(name, types):
            shown = name.removeprefix("enable_").removesuffix("_ms")
            yield f"{where}: {shown} does nothing here, it is for {purpose}"


def _state_names(where: str, names: Collection[str]) -> tuple[str, ...]:
    if len(names) > EAGER_STATE_NAMES_MAX:
        raise OptionRefused(f"eager_state of {where} has {len(names)} names, the limit is {EAGER_STATE_NAMES_MAX}")
    for name in names:
        if (size := len(name.encode())) > STATE_KEY_BYTES_MAX:
            shown = f"{name[:SHOWN_CHARACTERS_MAX]!r}..."
            raise OptionRefused(f"eager_state of {where}: {shown} has {size} bytes, the limit is {STATE_KEY_BYTES_MAX}")
    return tuple(dict.fromkeys(names))

"""The options of `serve` that concern its processes. Environment variables override the arguments."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from math import inf
from typing import Generic, TypeVar

from holdfast._serving.process import health
from holdfast.errors import DefinitionError
from holdfast.retry_policy import Duration, to_ms
from holdfast_proto.notation import text
from holdfast_proto.notation.quantity import BadQuantity, parse_size, plain_digits

T = TypeVar("T")

PROCESSES_MAX = 256
"""Each process holds a session with every node, so a mistyped count would also burden the cluster."""
CONCURRENCY_MAX = 1_000_000
"""Far more handlers than one process can hold."""


@dataclass(frozen=True, slots=True)
class ProcessOptions:
    count: int | None = None
    memory_bytes_max: int | None = None
    calls_max: int | None = None
    hung_seconds: float | None = None

    @property
    def needs_supervisor(self) -> bool:
        return self.count is not None or self.memory_bytes_max is not None or self.calls_max is not None


def process_options(
    processes: int | None,
    memory_max: int | str | None,
    calls_max: int | None,
    environment: Mapping[str, str],
    replace_hung_after: Duration | None = None,
) -> ProcessOptions:
    """Validate the arguments of `serve`. Raises DefinitionError."""
    return ProcessOptions(
        _count(_option("processes", processes, environment), PROCESSES_MAX),
        _size(_option("memory_max", memory_max, environment)),
        _count(_option("calls_max", calls_max, environment)),
        _seconds(_option("replace_hung_after", replace_hung_after, environment)),
    )


def process_variables(environment: Mapping[str, str]) -> list[str]:
    """Return the variables that are set, among those that an app which is served over HTTP does not follow."""
    names = (
        "HOLDFAST_PROCESSES",
        "HOLDFAST_MEMORY_MAX",
        "HOLDFAST_CALLS_MAX",
        "HOLDFAST_REPLACE_HUNG_AFTER",
        "HOLDFAST_SHUTDOWN_DEADLINE",
        health.VARIABLE,
    )
    return [name for name in names if text.strip_input(environment.get(name, ""))]


def concurrency_option(concurrency: int | None, environment: Mapping[str, str]) -> int | None:
    """Validate ``concurrency``. Raises DefinitionError."""
    return _count(_option("concurrency", concurrency, environment), CONCURRENCY_MAX)


def shutdown_seconds(deadline: Duration | None, environment: Mapping[str, str]) -> float:
    """Return ``shutdown_deadline``, or infinity. Raises DefinitionError for the variable, or else like `to_ms`."""
    option = _option("shutdown_deadline", deadline, environment)
    if option.given is None:
        return inf
    return (_milliseconds(option) if option.is_variable else to_ms(option.given, "shutdown_deadline")) / 1000


@dataclass(frozen=True, slots=True)
class _Option(Generic[T]):
    name: str
    given: T | str | None
    is_variable: bool
    """An error never quotes a variable's value, since a secret may have been assigned to the wrong name."""


def _option(name: str, argument: T | None, environment: Mapping[str, str]) -> _Option[T]:
    variable = f"HOLDFAST_{name.upper()}"
    value = text.strip_input(environment.get(variable, ""))
    return _Option(f"{name} ({variable})", value or argument, is_variable=bool(value))


def _count(option: _Option[T], limit: int | None = None) -> int | None:
    if option.given is None:
        return None
    digits = plain_digits(text.strip_input(str(option.given)))
    if not (digits.isascii() and digits.isdecimal() and len(digits) < 20 and int(digits) > 0):
        got = "" if option.is_variable else f", got {option.given!r}"
        raise DefinitionError(f"{option.name} must be a positive integer{got}")
    count = int(digits)
    if limit is not None and count > limit:
        raise DefinitionError(
            f"{option.name} is {'too large' if option.is_variable else count}, and the limit is {limit}"
        )
    return count


def _milliseconds(option: _Option[Duration]) -> int:
    assert option.given is not None
    try:
        return to_ms(option.given, "it")
    except (TypeError, ValueError) as error:
        why = "it must be a duration, as in 90s or 15m" if option.is_variable else error
        raise DefinitionError(f"{option.name}: {why}") from None


def _seconds(option: _Option[Duration]) -> float | None:
    if option.given is None:
        return None
    if not (milliseconds := _milliseconds(option)):  # It could mean "at once" as well as "never".
        raise DefinitionError(f"{option.name} must be longer than 0; leave it out to have no hard time limit")
    return milliseconds / 1000


def _size(option: _Option[int | str]) -> int | None:
    if not isinstance(option.given, str):
        return _count(option)
    try:
        return _count(replace(option, given=parse_size(option.given)))
    except BadQuantity as error:
        why = "it must be a size, as in 512MiB or 2GiB" if option.is_variable else error
        raise DefinitionError(f"{option.name}: {why}") from None

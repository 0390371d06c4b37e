"""The options of `serve` that concern its processes. Environment variables override the arguments."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import TypeVar

from holdfast._serving.process import health
from holdfast.errors import DefinitionError
from holdfast.retry_policy import Duration, to_ms
from holdfast_proto import text
from holdfast_proto.quantity import BadQuantity, parse_size, plain_digits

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

    def chosen(argument: T, name: str) -> tuple[T | str, str]:
        variable = f"HOLDFAST_{name.upper()}"
        return text.strip_input(environment.get(variable, "")) or argument, f"{name} ({variable})"

    count = _count(*chosen(processes, "processes"))
    if count is not None and count > PROCESSES_MAX:
        raise DefinitionError(f"processes (HOLDFAST_PROCESSES) is {count}, and the limit is {PROCESSES_MAX}")
    return ProcessOptions(
        count,
        _size(*chosen(memory_max, "memory_max")),
        _count(*chosen(calls_max, "calls_max")),
        _seconds(*chosen(replace_hung_after, "replace_hung_after")),
    )


def process_variables(environment: Mapping[str, str]) -> list[str]:
    """Return the variables that are set, among those that only `serve` follows."""
    names = (
        "HOLDFAST_PROCESSES",
        "HOLDFAST_MEMORY_MAX",
        "HOLDFAST_CALLS_MAX",
        "HOLDFAST_REPLACE_HUNG_AFTER",
        health.VARIABLE,
    )
    return [name for name in names if text.strip_input(environment.get(name, ""))]


def concurrency_option(concurrency: int | None, environment: Mapping[str, str]) -> int | None:
    """Validate ``concurrency``. Raises DefinitionError."""
    name = "concurrency (HOLDFAST_CONCURRENCY)"
    count = _count(text.strip_input(environment.get("HOLDFAST_CONCURRENCY", "")) or concurrency, name)
    if count is not None and count > CONCURRENCY_MAX:
        raise DefinitionError(f"{name} is {count}, and the limit is {CONCURRENCY_MAX}")
    return count


def _count(given: object, name: str) -> int | None:
    if given is None:
        return None
    digits = plain_digits(text.strip_input(str(given)))
    if not (digits.isascii() and digits.isdecimal() and len(digits) < 20 and int(digits) > 0):
        raise DefinitionError(f"{name} must be a positive integer, got {given!r}")
    return int(digits)


def _seconds(given: Duration | None, name: str) -> float | None:
    if given is None:
        return None
    try:
        milliseconds = to_ms(given, "it")
    except (TypeError, ValueError) as error:
        raise DefinitionError(f"{name}: {error}") from None
    if not milliseconds:  # It could mean "at once" as well as "never".
        raise DefinitionError(f"{name} must be longer than 0; leave it out to have no hard time limit")
    return milliseconds / 1000


def _size(given: int | str | None, name: str) -> int | None:
    if not isinstance(given, str):
        return _count(given, name)
    try:
        return _count(parse_size(given), name)
    except BadQuantity as error:
        raise DefinitionError(f"{name}: {error}") from None

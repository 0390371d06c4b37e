"""What simulated handlers do, as data: a program is the input of its invocation."""

from __future__ import annotations

from typing import TypeAlias

import msgspec

from holdfast_partition_processor.catalog.catalog import Catalog, Settings
from holdfast_partition_processor.model.command import (
    Deployment,
    Handler,
    HandlerType,
    PayloadRule,
    Service,
    ServiceType,
)
from holdfast_partition_processor.model.command import Target as CommandTarget

COUNTER = "counter"
GREETER = "greeter"
ADDRESS = "endpoint:9080"
QUIET = "quiet "
"""Steps whose names begin so emit nothing."""


class Read(msgspec.Struct, frozen=True, omit_defaults=True, tag="read"):
    """Look at the object's number."""


class Write(msgspec.Struct, frozen=True, omit_defaults=True, tag="write"):
    """Make it ``amount`` more than what was read."""

    amount: int


class Run(msgspec.Struct, frozen=True, omit_defaults=True, tag="run"):
    """A durable step."""

    name: str


class Sleep(msgspec.Struct, frozen=True, omit_defaults=True, tag="sleep"):
    ms: int


class Call(msgspec.Struct, frozen=True, omit_defaults=True, tag="call"):
    """Another invocation, whose result is waited for. Without ``key`` it is of the service without keys."""

    program: Program
    key: str | None = None


class Send(msgspec.Struct, frozen=True, omit_defaults=True, tag="send"):
    """The same, not waited for; begun after ``delay_ms``."""

    program: Program
    key: str | None = None
    delay_ms: int = 0


class Fail(msgspec.Struct, frozen=True, omit_defaults=True, tag="fail"):
    """The first attempts, so many, end here with an error."""

    times: int


Step: TypeAlias = Read | Write | Run | Sleep | Call | Send | Fail


class Program(msgspec.Struct, frozen=True):
    steps: tuple[Step, ...]


class Output(msgspec.Struct, frozen=True):
    """The result of every program. ``before`` and ``after``: the object's number, of programs that read and write."""

    before: int | None = None
    after: int | None = None
    seen: tuple[str, ...] = ()
    """What steps and calls returned, in order."""
    edited: int = 0
    """The number of the operator's edit that a program has read; 0: none."""


encode_program = msgspec.json.Encoder().encode
decode_program = msgspec.json.Decoder(Program).decode
encode_output = msgspec.json.Encoder().encode
decode_output = msgspec.json.Decoder(Output).decode


def target_of(key: str | None) -> CommandTarget:
    if key is None:
        return CommandTarget(GREETER, "run", None, HandlerType.SERVICE)
    return CommandTarget(COUNTER, "run", key, HandlerType.EXCLUSIVE)


def catalog(settings: Settings) -> Catalog:
    """One deployment that offers both services."""
    services = tuple(
        Service(name, kind, (Handler("run", handler, PayloadRule(), PayloadRule()),))
        for name, kind, handler in (
            (COUNTER, ServiceType.VIRTUAL_OBJECT, HandlerType.EXCLUSIVE),
            (GREETER, ServiceType.SERVICE, HandlerType.SERVICE),
        )
    )
    deployment = Deployment("dp_1", ADDRESS, 0, "simulation", 6, 6, services, (1, 1))
    return Catalog.of([deployment], settings)

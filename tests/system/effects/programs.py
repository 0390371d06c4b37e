"""Random programs whose steps take time, fail, time out and compete for threads and limits."""

from __future__ import annotations

from random import Random

import msgspec


class Step(msgspec.Struct, tag=True):
    name: str
    form: str  # "def", "async" or "closure"
    seconds: float
    failures: int = 0  # how many of its first executions raise
    at_most_once: bool = False
    timeout: float | None = None
    max_attempts: int | None = None
    limit: str = ""  # "process" or "cluster"


class Sleep(msgspec.Struct, tag=True):
    seconds: float


class Stumble(msgspec.Struct, tag=True):
    """After a sleep the handler's own code raises, once, while the other items of the stage may run."""

    name: str
    seconds: float


class Call(msgspec.Struct, tag=True):
    stages: list[list[Step | Sleep | Stumble | Call]]


Stages = list[list[Step | Sleep | Stumble | Call]]
"""The stages run in order, and the items of one stage concurrently."""


def draw_program(source: Random, name: str, depth: int = 1) -> Stages:
    return [
        [_draw_item(source, f"{name}/{stage}.{item}", depth) for item in range(source.choice((1, 1, 1, 2, 3)))]
        for stage in range(source.randint(1, 3))
    ]


def _draw_item(source: Random, name: str, depth: int) -> Step | Sleep | Stumble | Call:
    chance = source.random()
    if chance < 0.1:
        return Sleep(source.uniform(0, 1))
    if chance > 0.92:
        return Stumble(name, source.uniform(0, 0.5))
    if chance < 0.2 and depth:
        return Call(draw_program(source, name, depth - 1))
    step = Step(name, source.choice(("def", "def", "async", "closure")), source.choice((0, 0.1, 0.3, 0.6, 1.5)))
    step.failures = source.choice((0, 0, 0, 0, 1, 2))
    step.limit = source.choice(("", "", "", "", "process", "cluster"))
    step.at_most_once = source.random() < 0.3
    if not step.at_most_once and source.random() < 0.5:
        step.max_attempts = source.randint(1, 3)
    if source.random() < 0.4:
        step.timeout = 2 * step.seconds + 1  # shorter than the wait for a thread
    elif step.seconds > 1 and (step.at_most_once or step.max_attempts) and source.random() < 0.3:
        step.timeout = step.seconds / 3
    return step

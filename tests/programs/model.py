"""Generates random programs, and predicts their results and final state without journals, attempts or time."""

from __future__ import annotations

from collections import Counter
from random import Random
from typing import Any

from tests.programs.interpreter import CALLS, COMBINATORS, INCARNATIONS, LAYERS, LEAVES, REPEATABLE, Command, Program
from tests.programs.trees import draw

LENGTH_MAX = 5
NUMBER_MAX = 50
TREE_DEPTH = 1
"""The depth at which a tree starts. Small trees suffice, because there are many."""


class Failed(Exception):
    """A program ends with a terminal error."""


class World:
    """The reference model. ``counts`` holds the final value of each object, by layer and key."""

    def __init__(self) -> None:
        self.counts: Counter[tuple[int, str]] = Counter()
        self._tenants = ["nobody"] * LAYERS  # Of the running invocation in each layer; a callee inherits none.

    def outcome(self, layer: int, key: str, program: Program) -> Any:
        """Return the program's result, or the message of its terminal error."""
        try:
            return self.run(layer, key, program)
        except Failed as error:
            return str(error)

    def run(self, layer: int, key: str, program: Program) -> list[Any]:
        results: list[Any] = []
        pending: list[Any] = []
        for command in program:
            if command[0] == "begin":
                pending.append(self.outcome(layer + 1, *command[2:]))
            else:
                results.append(self.command(layer, key, command))
        return results + pending

    def command(self, layer: int, key: str, command: Command) -> Any:
        match command:
            case ["add", n]:
                self.counts[layer, key] += n
                return n
            case ["rewrite", _]:
                return [None, [], ["count"]]
            case ["step" | "flaky_step", n]:
                return 2 * n
            case ["step_in_thread" | "change", n]:
                return 3 * n
            case ["fail", n]:
                raise Failed(f"{400 + n} failed {n}")
            case ["fail_in_step", n]:
                raise Failed(f"{400 + n} broke {n}")
            case ["sleep" | "tree", _]:
                return True
            case ["too_late", _]:
                return "too late"
            case ["awakeable", n]:
                return answer(n)
            case ["signals" | "client_signals" | "events", _, values]:
                return values
            case ["live_thrice", n]:
                return expected_incarnation_results(n)
            case ["state_ttl", n]:
                return {"long": n}
            case ["workflow", n]:
                return workflow(n)
            case ["call", _, other, program]:
                return self.outcome(layer + 1, other, program)
            case ["call_unguarded", _, other, program]:
                return self.run(layer + 1, other, program)
            case ["send", _, other, program, _]:
                self.outcome(layer + 1, other, program)
                return True
            case ["call_twice", _, other, program]:
                return [self.outcome(layer + 1, other, program)] * 4
            case ["attach", _, other, program] | ["restart", _, other, program, _]:
                return [self.outcome(layer + 1, other, program)] * 2
            case ["cancel", other, n]:
                return self.held(layer, other, 11 * n, "cancelled")
            case ["kill", other, n]:
                return self.held(layer, other, n, "killed")
            case ["together", *parts]:
                return [self.attempt(layer, key, part) for part in parts]
            case ["in_any_order", *parts]:
                return sorted([repr(self.attempt(layer, key, part)) for part in parts])
            case ["first", part]:
                return [self.attempt(layer, key, part)]
            case ["in_time", part]:
                return self.attempt(layer, key, part)
            case ["tenants"]:
                return [*[self._tenants[layer]] * 5, "nobody", *["visitor"] * 3]
            case ["as_tenant", name, part]:
                outer, self._tenants[layer] = self._tenants[layer], name
                try:
                    return [self.command(layer, key, part), self.command(layer, key, ["tenants"])]
                finally:
                    self._tenants[layer] = outer
            case ["in_saga", part]:
                return [self.command(layer, key, part), self._tenants[layer]]
        raise AssertionError(f"the model does not know {command[0]}")

    def attempt(self, layer: int, key: str, command: Command) -> Any:
        try:
            return self.command(layer, key, command)
        except Failed as error:
            return str(error)

    def held(self, layer: int, key: str, n: int, how: str) -> str:
        for below in range(layer + 1, LAYERS):
            self.counts[below, key] += n
        return f"409 {how}"


def answer(n: int) -> Any:
    return n if n % 3 else f"403 no {n}"


def expected_incarnation_results(n: int) -> list[Any]:
    total, emitted = 0, list[Any]()
    for taken, left in enumerate(range(INCARNATIONS, 0, -1)):
        total += n + taken
        emitted += [[left, "begins"], *([left, number] for number in range(n % 4)), [left, total]]
    return [total, emitted]


def workflow(n: int) -> list[Any]:
    decided = 2 * n if n % 3 else answer(n)
    again = "409 the promise was already completed"
    return [None, None, None, again, decided, decided, answer(n), "409 the workflow method was already invoked"]


class ProgramGenerator:
    """Generates programs that use up to ``keys`` objects in each layer, whose keys start with ``prefix``."""

    uses_events = True

    def __init__(self, rng: Random, keys: int, prefix: str = "k") -> None:
        self._rng = rng
        self._keys = keys
        self._prefix = prefix
        self._signals = 0

    def key(self) -> str:
        return f"{self._prefix}{self._rng.randrange(self._keys)}"

    def program(self, layer: int = 0) -> Program:
        return [self._command(layer) for _ in range(self._rng.randint(1, LENGTH_MAX - layer))]

    def _command(self, layer: int) -> Command:
        match self._rng.randrange(10):
            case 0 | 1:
                return ["add", self._number()]
            case 2:
                return ["rewrite", self._rng.random() < 0.5]
            case 3 if self._rng.random() < 0.3:
                return ["fail", self._number()]
            case 4 if layer + 1 < LAYERS:
                return ["begin", *self._callee(layer)]
            case 5:
                return self._combinator(layer)
            case _:
                return self._part(layer)

    def _combinator(self, layer: int) -> Command:
        name = self._rng.choice(COMBINATORS).__name__
        parts = 1 if name in ("first", "in_time") else self._rng.randint(1, 3)
        return [name, *(self._part(layer) for _ in range(parts))]

    def _part(self, layer: int) -> Command:
        """Return a command that may run concurrently with others."""
        if layer + 1 == LAYERS or self._rng.random() < 0.5:
            return self._leaf(self._rng.choice(LEAVES).__name__)
        match self._rng.choice(CALLS).__name__:
            case "cancel" | "kill" as name:
                return [name, self.key(), self._number()]
            case "restart":
                parts = [self._leaf(self._rng.choice(REPEATABLE).__name__) for _ in range(self._rng.randint(1, 4))]
                program = parts if self._rng.random() < 0.5 else [["together", *parts]]
                return ["restart", self._rng.random() < 0.3, self.key(), program, self._rng.random()]
            case "send":
                return ["send", *self._callee(layer), self._rng.choice((0, self._number()))]
            case name:
                return [name, *self._callee(layer)]

    def _leaf(self, name: str) -> Command:
        if name == "tree":
            return [name, draw(self._rng, TREE_DEPTH)]
        if name not in ("signals", "client_signals"):
            return [name, self._number()]
        self._signals += 1
        values = [self._number() for _ in range(self._rng.randint(1, 3))]
        return ["events" if self.uses_events and values[0] % 3 == 0 else name, f"s{self._signals}", values]

    def _callee(self, layer: int) -> list[Any]:
        return [self._rng.random() < 0.3, self.key(), self.program(layer + 1)]

    def _number(self) -> int:
        return self._rng.randrange(1, NUMBER_MAX)


class GeneratorWithVariables(ProgramGenerator):
    """Adds commands that set and read context variables, each of which may follow any kind of wait."""

    def program(self, layer: int = 0) -> Program:
        program = super().program(layer)
        wait = self._leaf(self._rng.choice(("signals", "client_signals", "awakeable", "sleep", "step_in_thread")))
        at = self._rng.randint(0, len(program))
        return [*program[:at], wait, self._with_variables(self._leaf("step")), *program[at:]]

    def _part(self, layer: int) -> Command:
        part = super()._part(layer)
        return self._with_variables(part) if self._rng.random() < 0.3 else part

    def _with_variables(self, part: Command) -> Command:
        as_tenant = ["as_tenant", f"tenant {self._number()}"]
        return self._rng.choice((["tenants"], [*as_tenant, part], ["in_saga", part], [*as_tenant, ["in_saga", part]]))

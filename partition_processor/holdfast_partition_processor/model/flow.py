"""What an invocation needs before it may run: room under limits, by name.

A limit says how many may run at once, how many may begin in a time, or both. Its name says what it is for: a service
(``greeter``), a handler (``greeter/greet``), a scope (``@acme``), or whatever else calls have in common
(``tenant:42``). The numbers come from `LimitRules`, which the limit's partition reads when it grants a permit; see
`machine.limit_rules`.
"""

from __future__ import annotations

import msgspec

PRIORITY_FIRST, PRIORITY_DEFAULT, PRIORITY_LAST = 1, 3, 5
PRIORITY_RESUMED = 0
"""Before all priorities: what ran already and goes on."""
LOW_PRIORITY_INTERVAL = 10
"""One in this many permits goes to a lower priority, so that no call starves."""
AT_ONCE_MAX = RATE_MAX = 1_000_000_000
PERIOD_MS_MAX = 31 * 86_400_000
UNLIMITED_AT_ONCE, UNLIMITED_RATE = AT_ONCE_MAX, (RATE_MAX, 1)
"""The concurrency, and the rate with its period, by which an operator's rule lifts what the code declares."""
UNLIMITED = "unlimited"
"""How operators write either of those."""
NAME_CHARACTERS_MAX = 256
"""Longer names of limits are cut."""
SCOPE = "@"
"""Prefix of the names of scopes and their limit keys: ``@acme``, ``@acme/api/user42``."""
PLACEHOLDER = "{}"
"""Stands for each field of a template in `LimitRules.declared`."""
ALL_STEPS = 0
"""In place of a step's completion id: every step of the invocation."""


class Limit(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """``at_once`` None: any number; 0: nothing begins. ``rate`` 0: as many as come, else so many in ``period_ms``, and
    no more than ``burst`` of them in one go, if that is not 0."""

    at_once: int | None = None
    rate: int = 0
    period_ms: int = 0
    burst: int = 0

    @property
    def has_rate(self) -> bool:
        """A log may hold any numbers."""
        return 0 < self.rate <= RATE_MAX and 0 < self.period_ms <= PERIOD_MS_MAX

    @property
    def is_none(self) -> bool:
        return self.at_once is None and not self.has_rate

    def overridden_by(self, rule: Limit) -> Limit:
        """Return this limit with the parts that an operator's rule sets. A rule that sets nothing lifts the limit."""
        if rule.is_none:
            return rule
        at_once = self.at_once if rule.at_once is None else rule.at_once
        if at_once == UNLIMITED_AT_ONCE:
            at_once = None
        paced = rule if rule.has_rate else self
        if (paced.rate, paced.period_ms) == UNLIMITED_RATE:
            return Limit(at_once)
        return Limit(at_once, paced.rate, paced.period_ms, paced.burst)


NO_LIMIT = Limit()


class LimitRule(msgspec.Struct, frozen=True, array_like=True):
    """What operators set for a limit, or for all whose names fit a pattern. ``version`` counts its changes."""

    limit: Limit
    description: str = ""
    disabled: bool = False
    version: int = 1
    modified_ms: int = 0


class LimitRules(msgspec.Struct, frozen=True, array_like=True):
    """Everything that the catalog says about limits after entry ``version`` of partition 0. See `RuleBook`."""

    version: int
    overrides: tuple[tuple[str, Limit], ...] = ()
    """The operators' enabled rules, by name or pattern."""
    declared: tuple[tuple[str, Limit], ...] = ()
    """The numbers in the latest code, by name or by template."""
    handlers: tuple[tuple[str, tuple[str, ...]], ...] = ()
    """For every ``service/handler``, the names and templates of the limits that its code puts it under."""


class StepDeclaration(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The numbers that a step gave a limit most recently."""

    limit: Limit
    declared_ms: int


class Use(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A limit that an invocation comes under, with its numbers at the time when the invocation arrived."""

    name: str
    declared: Limit = Limit()  # by the code
    rule: Limit | None = None  # `declared` as changed by operators; None: no rule matches
    version: int = 0  # entry of partition 0 after which that was so; 0: the numbers replace no others

    @property
    def limit(self) -> Limit:
        return self.declared if self.rule is None else self.rule


class Flow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """``uses`` are taken in this order, which is the same for all: so nobody waits in a circle."""

    uses: tuple[Use, ...] = ()
    priority: int = PRIORITY_DEFAULT  # among those that wait for the same limit; the smallest goes first
    key: str = ""  # those with the same take turns with all others
    expires_ms: int = 0  # if it has not begun after so long, it ends without; 0: it waits
    scope: str = ""  # that it was called in
    limit_key: str = ""  # within the scope


class StepPermit(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """What a step that runs under a limit of its own has there, see `step_limits`."""

    step: int  # its completion id
    name: str  # of the limit
    waits_since_ms: int = 0  # 0: it has room


class LimitState(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A limit where it is kept: who has room, and how many wait."""

    name: str
    declared: Limit
    rule: Limit | None
    version: int
    used: int = 0
    waiting: int = 0
    last: int = 0  # number given out last to one that waits
    rounds: tuple[int, ...] = ()  # by priority: the round in which one was served last
    starts: tuple[tuple[int, int], ...] = ()  # see `pace`
    paced_us: int = 0
    wake_ms: int = 0  # a timer is set for then; 0: none

    @property
    def limit(self) -> Limit:
        return self.declared if self.rule is None else self.rule


class Waiter(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """An invocation in the queue of a limit."""

    id: bytes
    since_ms: int
    key: bytes  # of its row in LIMIT_TURNS
    counts: bool  # for the rate: it begins, or tries again
    step: int = 0  # that wants to run, if it is not the invocation itself


class FairShare(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Of one fairness key: how many wait, and in which round the last of them is served."""

    waiting: int
    last: int

"""A scenario as plain data: code versions, schedules, and a timeline of what clients and operators do.

`drawing` makes scenarios, `handlers` interprets the calls in them, and `run` carries out the timeline. Times and
durations are whole seconds of virtual time, so that many things fall into the same instant.
"""

from __future__ import annotations

from typing import Any, Literal

from msgspec import Struct

START_MS = 1_800_000_000_000
"""The wall clock at the start of a scenario. Every schedule's interval divides it."""

# The limits that handlers and steps name.
BANK, DB, API, TENANT, OWN, SCOPE = "bank", "db", "api", "tenant:", "jobs/own", "@"
FIXED_AT_ONCE = {DB: 1, API: 2, TENANT: 1}
"""Sizes that are the same in every version of the code."""
API_STARTS, API_PERIOD_SECONDS = 3, 10
EXPIRES_SECONDS = 6
"""The expiry that the handler ``expiring`` declares."""
DEADLINE_SECONDS = 3
"""The deadline that the handler ``hurried`` declares."""
LATE_TIMEOUT_SECONDS = 1.5
FATAL = 422
END = "end"
"""The last signal that a call receives."""
GIVE_UP = "give up"
"""A signal for calls that still wait for `END` after the timeline, so that they don't hold up the others."""

JOBS, ACCOUNTS, BATCHES = "jobs", "accounts", "batches"
"""A service, a virtual object and a workflow."""


# ------------------------------------------------------------ what a handler does


class Operation(Struct, frozen=True, tag=True, omit_defaults=True, repr_omit_defaults=True):
    pass


class Work(Operation):
    """Run a step. Its first ``failures`` executions fail: they raise, or with ``times_out`` exceed their timeout."""

    seconds: int
    limit: str = ""
    limit_by_name: bool = False  # limit="bank" instead of limit=Limit(n, "bank")
    failures: int = 0
    times_out: bool = False
    attempts_max: int | None = None  # with it, every execution fails
    items: int = 0  # the number that each execution emits
    in_thread: bool = False
    beside_next: bool = False  # it runs concurrently with the next operation, which is a step or a sleep
    at_most_once: bool = False
    polls: bool = False  # its thread asks `step_cancelled` each second, and returns early
    late: Literal["", "retried", "last"] = ""  # it succeeds after its timeout; "last" allows no retry
    is_fatal: bool = False  # it fails for good, and the handler lets that through

    @property
    def timeout(self) -> float | None:
        if self.late:
            return LATE_TIMEOUT_SECONDS
        return self.seconds + 1 if self.times_out else None


class Sleep(Operation):
    seconds: int


class Emit(Operation):
    pass


class Set(Operation):
    state: str
    ttl: int | None = None


class Get(Operation):
    state: str


class Checkpoint(Operation):
    pass


class Poll(Operation):
    """Wait for a signal. If none comes in time, do ``idle`` and set a checkpoint without looking again."""

    seconds: int
    idle: Work


class Drain(Operation):
    """Receive signals until `END`."""


class Invoke(Operation):
    """Call another handler and wait for its result. The callee's name is completed with that of its caller."""

    callee: ScriptedCall
    is_shared: bool = False  # it also sends the call under the same key, so its cancellation must spare the callee


AnyOperation = Work | Sleep | Emit | Set | Get | Checkpoint | Poll | Drain | Invoke


class ScriptedCall(Struct, frozen=True, omit_defaults=True, repr_omit_defaults=True):
    """A call and its program. This is also the handler's input, and the argument of its checkpoints."""

    name: str
    service: str
    handler: str
    operations: tuple[AnyOperation, ...]
    key: str | None = None
    scope: str = ""
    idempotency_key: str = ""
    tenant: str = ""
    priority: str = "normal"
    expires: int | None = None
    deadline: int | None = None
    extra_limit: str = ""
    delay: int = 0
    secret: str = ""
    results: tuple[Any, ...] = ()  # the results of the operations before the last checkpoint

    @property
    def limits(self) -> tuple[str, ...]:
        """The names of the limits that the call needs a permit of."""
        declared = {
            "declares": (BANK,),
            "by_name": (BANK,),
            "expiring": (BANK,),
            "main": (BANK,),
            "tenant": (TENANT + self.tenant,),
            "both": (TENANT + self.tenant, BANK),
            "paced": (API,),
            "own": (OWN,),
            "free": (),
            "hurried": (),
        }[self.handler]
        return (*declared, *filter(None, (self.extra_limit, self.scope and SCOPE + self.scope)))

    @property
    def expires_seconds(self) -> int | None:
        return self.expires or (EXPIRES_SECONDS if self.handler == "expiring" else None)

    @property
    def deadline_seconds(self) -> int | None:
        return min(filter(None, (self.deadline, self.handler == "hurried" and DEADLINE_SECONDS)), default=None)

    @property
    def object(self) -> tuple[str, str] | None:
        """The scope and key of the virtual object, if the call has one."""
        return (self.scope, self.key or "") if self.service == ACCOUNTS else None


def secret(kind: str, name: str) -> str:
    """A user's value of this kind, marked so that it can be searched for on the disk."""
    return f"secret-{kind}:{name};"


# ------------------------------------------------------------ what is deployed


class Version(Struct, frozen=True):
    """The sizes that a version of the code declares for `BANK` and `OWN`."""

    bank: int
    own: int


class Schedule(Struct, frozen=True):
    """``call.name`` is the schedule's name."""

    call: ScriptedCall
    every: int
    count: int
    overlap: Literal["skip", "queue", "cancel", "parallel"]
    missed: Literal["once", "all", "none"]
    in_code: bool

    @property
    def due(self) -> range:
        return range(self.every, self.every * self.count + 1, self.every)


# ------------------------------------------------------------ what clients and operators do


class Send(Struct, frozen=True):
    call: ScriptedCall


class Signal(Struct, frozen=True):
    name: str
    value: str


class Cancel(Struct, frozen=True):
    name: str
    kill: bool = False


class CancelAny(Struct, frozen=True):
    """Cancel one of the callees and scheduled runs that are unfinished then; ``share`` picks it."""

    share: float


class PauseAll(Struct, frozen=True):
    """Pause all invocations, or resume them."""

    paused: bool


class PauseSchedule(Struct, frozen=True):
    schedule: str
    paused: bool


class SetLimit(Struct, frozen=True):
    """``holdfast limits set PATTERN --at-once N``, or with None ``holdfast limits reset PATTERN``."""

    pattern: str
    at_once: int | None


class Deploy(Struct, frozen=True):
    """With ``take_over`` the new code replaces the old in place. A deployment ends the app's absence."""

    version: int
    take_over: bool


class AppAway(Struct, frozen=True):
    """The app is killed, and is unreachable for ``seconds``."""

    seconds: int


class NodeDown(Struct, frozen=True):
    """The node is killed, and restarts after ``seconds``. The rest of the timeline is delayed by that."""

    seconds: int


class Backfill(Struct, frozen=True):
    """Make up for ``count`` due times before the scenario's start, and with ``until_now`` for all since then."""

    schedule: str
    count: int
    until_now: bool


Action = (
    Send | Signal | Cancel | CancelAny | PauseAll | PauseSchedule | SetLimit | Deploy | AppAway | NodeDown | Backfill
)


class Planned(Struct, frozen=True):
    second: int
    iterations: int  # loop iterations into that second, so that the action interrupts other work
    action: Action


class Scenario(Struct, frozen=True):
    seed: int
    partitions: int
    sync_seconds: float  # the time that a write takes to reach the disk; until then a crash loses it
    has_codec: bool
    inactivity_seconds: int  # 0: every await is a replay
    scope_at_once: int
    versions: tuple[Version, ...]
    schedules: tuple[Schedule, ...]
    timeline: tuple[Planned, ...]

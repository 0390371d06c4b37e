"""Draws scenarios.

Each scenario uses a random subset of the ingredients. A few ingredients used often meet more intensely than all of
them used rarely, and a fault in one does not hide the faults in the others.
"""

from __future__ import annotations

from random import Random

from msgspec.structs import replace

from tests.programs.pairs import scenario as s

INGREDIENTS = (
    "by_name", "tenant", "paced", "own", "step_limits", "rules", "backlog", "expires", "threads", "calls", "schedules",
    "backfill", "streams", "checkpoints", "signals", "state", "scopes", "retries", "cancel", "deploy", "app_away",
    "node_down", "concurrency", "delays", "pause",
)  # fmt: skip
SLOW_INGREDIENTS = ("slow_threads", "deadlines", "fatal_steps")
"""These have a random source of their own, so that they change nothing else in a scenario."""
SECONDS = 60
"""The timeline's length."""
CALLS = 16
ITERATIONS_MAX = 12
KEYS, SCOPES, TENANTS, STATES = ("ada", "bob"), ("", "acme", "zenith"), ("t0", "t1", "t2"), ("a", "b")


def draw(seed: int) -> s.Scenario:
    return _Drawing(seed).scenario()


class _Drawing:
    def __init__(self, seed: int) -> None:
        self._seed = seed
        self._rng = rng = Random(seed)
        share = rng.choice((0.3, 0.6, 0.9))
        self._uses = {name for name in INGREDIENTS if rng.random() < share}
        self._rare = Random(f"{seed} at most once")  # Its own source, so that it changes nothing else in a scenario.
        self._sharing = Random(f"{seed} shared")
        self._slow = Random(f"{seed} slow")
        self._uses |= {name for name in SLOW_INGREDIENTS if self._slow.random() < share}
        self._timeline: list[s.Planned] = []
        self._calls = 0

    def scenario(self) -> s.Scenario:
        rng = self._rng
        versions = [s.Version(rng.randint(1, 4), rng.randint(1, 3)) for _ in range(1 + self._count("deploy", 3))]
        schedules = [self._schedule(f"plan{number}") for number in range(self._count("schedules", 3))]
        for _ in range(CALLS):
            self._send(self._second(), self._call())
        for _ in range(self._count("backlog", 1)):
            self._backlog()
        self._operate(len(versions), schedules)
        return s.Scenario(
            seed=self._seed,
            partitions=rng.choice((1, 4)),
            sync_seconds=rng.choice((0.0, 0.0001)),
            has_codec=rng.random() < 0.5,
            inactivity_seconds=rng.choice((0, 3, 60)),
            scope_at_once=rng.randint(1, 2),
            versions=tuple(versions),
            schedules=tuple(schedules),
            timeline=tuple(sorted(self._timeline, key=lambda planned: planned.second)),
        )

    def _sometimes(self, ingredient: str, chance: float) -> bool:
        return ingredient in self._uses and self._rng.random() < chance

    def _slowly(self, ingredient: str, chance: float) -> bool:
        return ingredient in self._uses and self._slow.random() < chance

    def _count(self, ingredient: str, most: int) -> int:
        return self._rng.randint(1, most) if ingredient in self._uses else 0

    def _second(self) -> int:
        return self._rng.randrange(1, SECONDS)

    def _plan(self, second: int, action: s.Action) -> None:
        self._timeline.append(s.Planned(second, self._rng.randrange(ITERATIONS_MAX), action))

    # ------------------------------------------------------------ clients

    def _send(self, second: int, call: s.ScriptedCall) -> None:
        rng, name = self._rng, f"call{self._calls}"
        self._calls += 1
        call = replace(call, name=name, secret=s.secret("input", name))
        if call.service == s.BATCHES:
            call = replace(call, key=name)
        elif rng.random() < 0.5:
            call = replace(call, idempotency_key=name)
        if self._sometimes("scopes", 0.6):
            call = replace(call, scope=rng.choice(SCOPES))
        if self._sometimes("delays", 0.15):
            call = replace(call, delay=rng.randint(1, 6))
        if self._slowly("deadlines", 0.25):
            call = replace(call, deadline=self._slow.randint(1, self._slow.choice((5, 20))))
        if self._sometimes("signals", 0.3):
            call = self._with_signals(second, call)
        else:
            self._plan(second, s.Send(call))
        if call.scope and call.service != s.BATCHES and call.idempotency_key and rng.random() < 0.3:
            twin = f"{name}-twin"  # the same keys outside the scope belong to another call
            operations = tuple(each for each in call.operations if not isinstance(each, s.Poll | s.Drain))
            other = replace(call, name=twin, scope="", operations=operations, secret=s.secret("input", twin))
            self._plan(second, s.Send(other))
        if self._sometimes("cancel", 0.35):
            self._plan(second + rng.randrange(rng.choice((4, 16))), s.Cancel(name, kill=rng.random() < 0.2))

    def _with_signals(self, second: int, call: s.ScriptedCall) -> s.ScriptedCall:
        rng = self._rng
        polls = [s.Poll(rng.randint(1, 2), self._work()) for _ in range(self._count("checkpoints", 3))]
        call = replace(call, operations=(*polls, *call.operations, s.Drain()))
        self._plan(second, s.Send(call))
        for number in range(rng.randint(1, 3)):
            second += rng.randrange(6)
            self._plan(second, s.Signal(call.name, s.secret("signal", f"{call.name}#{number}")))
        self._plan(second + rng.randrange(3), s.Signal(call.name, s.END))
        return call

    def _backlog(self) -> None:
        """Many calls of one tenant queue for one limit. Then come a few that are more urgent, or another tenant's."""
        rng, second = self._rng, self._second()
        if self._sometimes("step_limits", 0.6):
            call = s.ScriptedCall("", s.JOBS, "free", (s.Work(1, limit=rng.choice((s.BANK, s.DB))),))
        else:
            call = s.ScriptedCall("", s.JOBS, rng.choice(("declares", "own")), (s.Work(rng.randint(1, 3)),))
        call = replace(call, priority=rng.choice(("low", "normal")), tenant="t0")
        for _ in range(rng.randint(8, 14)):
            self._send(second, call)
        self._send(second + 1, replace(call, priority="high"))
        self._send(second + 1, replace(call, tenant="t1"))

    # ------------------------------------------------------------ programs

    def _call(self, service: str = "", *, is_callee: bool = False) -> s.ScriptedCall:
        rng = self._rng
        service = service or rng.choice((s.JOBS, s.JOBS, s.ACCOUNTS, s.ACCOUNTS, s.BATCHES))
        handler = "main" if service == s.BATCHES else self._handler(service)
        operations = [each for _ in range(rng.randint(1, 4)) for each in self._operations(service, is_callee)]
        return s.ScriptedCall(
            "",
            service,
            handler,
            tuple(operations),
            key=rng.choice(KEYS) if service == s.ACCOUNTS else None,
            tenant=rng.choice(TENANTS),
            priority=rng.choice(("high", "normal", "normal", "low")),
            expires=rng.randint(2, 20) if self._sometimes("expires", 0.3) else None,
            extra_limit=s.BANK if handler == "free" and self._sometimes("by_name", 0.2) else "",
        )

    def _handler(self, service: str) -> str:
        needs = {"by_name": "by_name", "tenant": "tenant", "both": "tenant", "paced": "paced", "expiring": "expires"}
        if service == s.JOBS:
            needs["own"] = "own"
        return self._rng.choice(["free", "free", "declares", *(name for name in needs if needs[name] in self._uses)])

    def _operations(self, service: str, is_callee: bool) -> list[s.AnyOperation]:
        rng = self._rng
        if service == s.ACCOUNTS and self._sometimes("state", 0.6):
            state = rng.choice(STATES)
            write, sleep = s.Set(state, rng.choice((None, 1, 2, 3, 8))), s.Sleep(rng.randint(1, 4))
            read, wait = s.Get(state), rng.choice((sleep, sleep, self._work()))
            return rng.choice(([write], [read], [read, write], [wait, read], [write, wait, read, sleep]))
        if self._sometimes("checkpoints", 0.2):
            return [s.Checkpoint()]
        if self._sometimes("streams", 0.2):
            return [s.Emit()]
        if not is_callee and self._sometimes("calls", 0.2):
            # Objects call only services, and callees call nothing, so no calls wait for each other in a cycle.
            callee = s.JOBS if service == s.ACCOUNTS else rng.choice((s.JOBS, s.ACCOUNTS))
            return [s.Invoke(self._call(callee, is_callee=True), is_shared=self._sharing.random() < 0.4)]
        last = s.Sleep(rng.randint(1, 5)) if rng.random() < 0.3 else self._work()
        if self._sometimes("concurrency", 0.3):
            # Concurrent steps share the count of failures in a row, so neither has a policy that ends.
            last = replace(last, attempts_max=None) if isinstance(last, s.Work) else last
            return [replace(self._work(), attempts_max=None, beside_next=True), last]
        if isinstance(last, s.Work) and self._slowly("fatal_steps", 0.1):
            fatal = s.Work(1, in_thread=self._slow.random() < 0.5, is_fatal=True)
            first, second = self._slow.sample([fatal, replace(last, attempts_max=None)], 2)
            return [replace(first, beside_next=True), second]
        return [last]

    def _work(self) -> s.Work:
        rng = self._rng
        work = s.Work(rng.randint(1, 2), in_thread=self._sometimes("threads", 0.4))
        if self._sometimes("step_limits", 0.5):
            limit = rng.choice((s.BANK, s.DB))
            work = replace(work, limit=limit, limit_by_name=limit == s.BANK and self._sometimes("by_name", 0.5))
        if self._sometimes("retries", 0.35):
            work = replace(work, failures=rng.randint(1, 2), times_out=rng.random() < 0.3)
            if rng.random() < 0.2:
                work = replace(work, attempts_max=rng.randint(1, 3))
        if not work.in_thread and self._sometimes("streams", 0.5):
            work = replace(work, items=rng.randint(1, 2))
        if not work.failures and self._rare.random() < 0.2:
            work = replace(work, at_most_once=True)
        return self._slowed(work) if self._slowly("slow_threads", 0.3) else work

    def _slowed(self, work: s.Work) -> s.Work:
        """Return a thread that is likely to outlast a timeout, a cancellation or a deadline."""
        rng = self._slow
        work = replace(work, seconds=rng.randint(3, 6), in_thread=True, items=0)
        if not (work.failures or work.at_most_once) and rng.random() < 0.4:
            return replace(work, late=rng.choice(("retried", "last")))
        return replace(work, polls=rng.random() < 0.5)

    # ------------------------------------------------------------ schedules and operators

    def _schedule(self, name: str) -> s.Schedule:
        """A schedule sets no headers, so its runs have the defaults."""
        rng = self._rng
        drawn = self._call(rng.choice((s.JOBS, s.ACCOUNTS, s.BATCHES)))
        handler = {"tenant": "declares", "both": "declares"}.get(drawn.handler, drawn.handler)
        if drawn.service != s.BATCHES and self._slowly("deadlines", 0.3):
            handler = "hurried"
        call = s.ScriptedCall(
            name, drawn.service, handler, drawn.operations, drawn.key, secret=s.secret("schedule", name)
        )
        every = rng.choice((5, 10, 20))
        return s.Schedule(
            call,
            every,
            count=rng.randint(2, 6 if every == 20 else 8),
            overlap=rng.choice(("skip", "skip", "queue", "cancel", "parallel")),
            missed=rng.choice(("once", "all", "none")),
            in_code=rng.random() < 0.5,
        )

    def _operate(self, versions: int, schedules: list[s.Schedule]) -> None:
        rng = self._rng
        for version, second in enumerate(sorted(self._second() for _ in range(1, versions)), 1):
            self._plan(second, s.Deploy(version, take_over=rng.random() < 0.3))
        for _ in range(self._count("rules", 4)):
            pattern = rng.choice((s.BANK, s.BANK, s.API, s.DB, s.OWN, f"{s.TENANT}*", f"{s.SCOPE}*"))
            second = self._second()
            self._plan(second, s.SetLimit(pattern, rng.choice((0, 0, 1, 2, 5))))
            if rng.random() < 0.7:
                self._plan(second + rng.randint(3, 20), s.SetLimit(pattern, 2 if s.SCOPE in pattern else None))
        for _ in range(self._count("app_away", 2)):
            self._plan(self._second(), s.AppAway(rng.choice((0, 3, 10, 10, 45))))
        for _ in range(self._count("node_down", 2)):
            self._plan(self._second(), s.NodeDown(rng.choice((0, 0, 7, 23, 87))))
        for _ in range(self._count("cancel", 3)):
            self._plan(self._second(), s.CancelAny(rng.random()))
        for _ in range(self._count("pause", 1)):
            second = self._second()
            self._plan(second, s.PauseAll(True))
            self._plan(second + rng.randint(1, 15), s.PauseAll(False))
        for schedule in schedules:
            if self._sometimes("pause", 0.4):
                second = self._second()
                self._plan(second, s.PauseSchedule(schedule.call.name, True))
                self._plan(second + rng.randint(1, 25), s.PauseSchedule(schedule.call.name, False))
            if self._sometimes("backfill", 0.5):
                self._plan(self._second(), s.Backfill(schedule.call.name, rng.randint(1, 4), rng.random() < 0.3))

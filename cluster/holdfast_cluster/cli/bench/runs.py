"""Runs the loads that ``holdfast bench`` has planned, each with an observer beside it."""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any, Protocol

import grpc.aio

from holdfast_cluster.cli.bench.interrupts import Interrupts
from holdfast_cluster.cli.common.connection import Access, access_to
from holdfast_cluster.cli.common.failure import FAILED, NOT_FOUND, CommandFailed
from holdfast_cluster.cli.common.output import Progress
from holdfast_cluster.programs.bench.confirmation import Confirmation, confirm
from holdfast_cluster.programs.bench.grpc_caller import GrpcCaller
from holdfast_cluster.programs.bench.load import DRAIN_SECONDS_MAX, InFlight, Load, Phase, Rate
from holdfast_cluster.programs.bench.observer import Observer
from holdfast_cluster.programs.bench.result import Result
from holdfast_cluster.programs.bench.search import TRIALS_MAX, Goal, highest_passed, highest_rate, lowest_failed
from holdfast_cluster.programs.bench.templates import RequestTemplate
from holdfast_cluster.programs.bench.trial import Trial
from holdfast_cluster.programs.bench.verdict import Facts
from holdfast_cluster.programs.event_loop import run_on_fastest_loop
from holdfast_proto.admin_pb2_grpc import AdminStub
from holdfast_proto.names.namespaces import parse_namespace

POLL_SECONDS = 0.1
LOGGED_PROGRESS_SECONDS = 5.0
"""The time between two lines of progress, where stderr is no terminal."""
INTERRUPTED_DRAIN_SECONDS = 2.0
WARM_UP_CALLS, WARM_UP_IN_FLIGHT, WARM_UP_SECONDS_MAX = 32, 8, 5.0
"""Only the built-in worker, which has just started, is warmed up. A user's handler gets no uncounted calls."""
HOPELESS = {"refused 403": FAILED, "refused 404": NOT_FOUND, "permission_denied": FAILED, "unauthenticated": FAILED}
"""The exit code for each kind of error that ends the command if no call has succeeded."""


@dataclass(frozen=True, kw_only=True)
class Plan:
    in_flight: int
    per_second: float | None
    goal: Goal | None
    """Set for a search, whose trials take their rates and lengths from it."""
    seconds: float
    calls: int | None

    def describe(self) -> str:
        if (goal := self.goal) is not None:
            ceiling = f" up to {self.per_second:,g} a second" if self.per_second else ""
            longest = f" to {goal.seconds_max:g}" if goal.seconds_max > goal.seconds_min else ""
            trials = f"at most {TRIALS_MAX} trials, each for {goal.seconds_min:g}{longest} s"
            return f"at rising rates{ceiling} until a p99 of {goal.p99_seconds * 1000:,g} ms, in {trials}"
        length = f"for {self.seconds:g} s" + (f" or {self.calls:,} calls" if self.calls else "")
        if self.per_second is not None:
            return f"at {self.per_second:,g} a second {length}"
        return f"with {self.in_flight:,} in flight {length}"


def duration_note(goal: Goal, targets: int) -> str:
    """Return the sentences that say how long the searches for this many targets may take."""
    minutes = math.ceil(targets * goal.search_seconds_max / 60)
    bound = f"{minutes} minutes" if minutes <= 120 else f"{math.ceil(minutes / 60):,} hours"
    scope = f" for each of {targets} workloads" if targets > 1 else ""
    worst = f"up to {TRIALS_MAX} trials{scope} take at most {bound}, with their pauses and queued calls"
    if goal.seconds_max > goal.seconds_min:
        usual = "a search takes about 5 minutes for a fast handler, and 10 to 40 with slow calls or a rate limit"
        return f"{usual}; {worst}. --duration shortens the trials, and Ctrl-C prints the results so far"
    return f"{worst}. Ctrl-C prints the results so far"


@dataclass(frozen=True)
class Run:
    """What was measured for one target. After a search, ``result`` is of the highest rate that passed, and ``facts``
    are of the lowest that did not, since that shows what keeps the rate from being higher."""

    name: str
    pace: InFlight | Rate
    result: Result
    facts: Facts
    trials: list[Trial] = field(default_factory=list)

    @property
    def problem(self) -> str:
        if self.trials:
            return "" if highest_passed(self.trials) else "no rate was shown to keep up and meet the p99"
        counts = ((self.result.failed, "failed"), (self.result.unsent, "could not be sent"))
        return ", ".join(f"{count:,} calls {what}" for count, what in counts if count)


class Reporter(Protocol):
    def add(self, run: Run) -> None: ...

    def finish(self, *, is_interrupted: bool) -> None: ...


def run_all(
    address: str,
    templates: Mapping[str, RequestTemplate],
    plan: Plan,
    interrupts: Interrupts,
    report: Reporter,
    worker_pid: int | None = None,
) -> None:
    """Load each target in turn, until the command is interrupted. Raises CommandFailed."""

    async def run(access: Access) -> None:
        async with access.channel(grpc.aio) as channel:
            authorized: Any = access.authorized(channel)
            namespace = access.namespace and parse_namespace(access.namespace)
            for name, template in templates.items():
                if interrupts.count:
                    return
                caller = GrpcCaller([channel], template.encoded(), metadata=authorized.metadata, namespace=namespace)
                async with caller:
                    runner = _Runner(
                        name=name,
                        template=template,
                        plan=plan,
                        caller=caller,
                        admin=AdminStub(authorized),
                        interrupts=interrupts,
                        worker_pid=worker_pid,
                    )
                    report.add(await runner.run())

    run_on_fastest_loop(run(access_to(address)))
    report.finish(is_interrupted=interrupts.count > 0)


@dataclass(kw_only=True)
class _Runner:
    name: str
    template: RequestTemplate
    plan: Plan
    caller: GrpcCaller
    admin: AdminStub
    interrupts: Interrupts
    worker_pid: int | None
    _logged_at: float = field(default_factory=time.monotonic)

    async def run(self) -> Run:
        plan = self.plan
        if self.worker_pid is not None:
            pace = InFlight(WARM_UP_IN_FLIGHT)
            await self._follow(Load(self.caller, pace, seconds=WARM_UP_SECONDS_MAX, calls=WARM_UP_CALLS))
        if plan.goal is not None:
            return await self._search(plan.goal)
        return await self._measure(
            Rate(plan.per_second, plan.in_flight) if plan.per_second else InFlight(plan.in_flight), plan.seconds
        )

    async def _search(self, goal: Goal) -> Run:
        runs: list[Run] = []

        async def trial(per_second: float, seconds: float) -> Result | None:
            if runs and self.interrupts.count:
                return None
            pace = Rate(per_second, self.plan.in_flight)
            runs.append(await self._measure(pace, seconds, goal.drain_seconds(seconds)))
            return None if self.interrupts.count else runs[-1].result  # Half a trial proves nothing.

        async def confirming_trial(planned: Confirmation) -> Result | None:
            await self._rest(planned.rest_seconds)
            if self.interrupts.count:
                return None
            pace = Rate(planned.per_second, min(planned.outstanding_max, self.plan.in_flight))
            run = await self._measure(pace, planned.seconds, goal.drain_seconds(planned.seconds))
            if pace.outstanding_max < self.plan.in_flight:  # The verdict must not blame --in-flight.
                run = replace(run, facts=replace(run.facts, held_back=0))
            runs.append(run)
            return None if self.interrupts.count else run.result

        trials = await confirm(confirming_trial, goal, await highest_rate(trial, goal, self._rest))
        if not trials:
            return runs[0]
        passed, failed = highest_passed(trials), lowest_failed(trials)
        shown, limiting = passed or failed or trials[-1], failed or passed or trials[-1]
        return replace(runs[trials.index(shown)], facts=runs[trials.index(limiting)].facts, trials=trials)

    async def _rest(self, seconds: float) -> None:
        until = time.monotonic() + seconds
        with Progress() as progress:
            while not self.interrupts.count and (left := until - time.monotonic()) > 0:
                self._report(progress, f"pausing for {left:.0f} s before the next trial")
                await asyncio.sleep(POLL_SECONDS)

    async def _measure(self, pace: InFlight | Rate, seconds: float, drain_seconds: float = DRAIN_SECONDS_MAX) -> Run:
        load = Load(self.caller, pace, seconds=seconds, calls=self.plan.calls, drain_seconds=drain_seconds)
        observer = Observer(self.admin, load, self.template.request.target, self.worker_pid)
        await observer.begin()
        self.caller.answered.clear()
        watching = asyncio.create_task(observer.watch(self.caller.answered.ids))
        try:
            result = await self._follow(load)
            failed = {kind: errors.count for kind, errors in result.errors.items()}
            return Run(self.name, pace, result, replace(await watching, succeeded=result.succeeded, failed=failed))
        finally:
            watching.cancel()

    async def _follow(self, load: Load) -> Result:
        """Run a load, show its progress, and stop it when the user asks for that or no call can succeed."""
        running = asyncio.create_task(load.run())
        try:
            with Progress() as progress:
                while not running.done():
                    if self.interrupts.count:
                        load.stop(INTERRUPTED_DRAIN_SECONDS if self.interrupts.count == 1 else 0.0)
                    await asyncio.wait([running], timeout=POLL_SECONDS)
                    _check_hope(load)
                    self._show(progress, load)
            return running.result()
        finally:
            running.cancel()

    def _show(self, progress: Progress, load: Load) -> None:
        result, pace = load.result, load.pace
        rate = f" at {round(pace.per_second, 2):,g}/s" if isinstance(pace, Rate) else ""
        state = "finishing" if load.phase is Phase.DRAINING else f"{result.seconds:.0f}/{load.seconds:g} s"
        p99 = f", p99 {result.latencies.percentile(99) * 1000:,.1f} ms" if result.succeeded else ""
        counts = f"{result.succeeded:,} done, {result.failed:,} failed, {load.outstanding:,} open"
        self._report(progress, f"{state}{rate}: {counts}, {result.per_second:,.0f}/s{p99}")

    def _report(self, progress: Progress, text: str) -> None:
        progress.show(text)
        if time.monotonic() - self._logged_at >= LOGGED_PROGRESS_SECONDS:
            self._logged_at = time.monotonic()
            progress.log(f"{self.name}, {text}")


def _check_hope(load: Load) -> None:
    for kind, errors in load.result.errors.items():
        if kind in HOPELESS and not load.succeeded:
            raise CommandFailed(errors.example, HOPELESS[kind])

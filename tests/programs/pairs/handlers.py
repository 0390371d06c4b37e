"""The app of a scenario: handlers that interpret the operations of a `ScriptedCall`, and record a history."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from datetime import UTC, datetime
from typing import Any

from msgspec.structs import replace

from holdfast import (
    Cancelled,
    Context,
    Limit,
    ObjectContext,
    OutcomeUnknown,
    RetryPolicy,
    Service,
    TerminalError,
    VirtualObject,
    Workflow,
    WorkflowContext,
    emit,
    last_progress,
    record_progress,
    step_cancelled,
)
from tests.programs.pairs import scenario as s
from tests.programs.pairs.history import Attempt, Execution, History, Visit

BACKOFF_SECONDS, BACKOFF_SECONDS_MAX = 1, 2
RETRY = RetryPolicy(initial_interval=BACKOFF_SECONDS, max_interval=BACKOFF_SECONDS_MAX, max_attempts=12)
"""An absence of 45 s would use up these attempts, if attempts that reach no app counted."""
OVERRUN_SECONDS = 5
"""By how much an execution that times out exceeds its usual duration."""
NAME_HEADER, TENANT_HEADER = "x-call", "x-tenant"
EXHAUSTED, UNKNOWN = "exhausted", "unknown"


def name_in(headers: Mapping[str, str]) -> str:
    """The name of the invocation that has these headers."""
    if NAME_HEADER in headers:
        return headers[NAME_HEADER]
    due = datetime.fromisoformat(headers["holdfast-due"]).timestamp() - s.START_MS / 1000
    return f"{headers['holdfast-schedule'].rpartition('/')[2]}@{due:g}"


def headers_of(name: str, call: s.ScriptedCall) -> dict[str, str]:
    headers = {
        NAME_HEADER: name,
        TENANT_HEADER: call.tenant,
        "x-holdfast-fair": call.tenant,
        "x-holdfast-priority": call.priority,
        "x-holdfast-expires": f"{call.expires}s" if call.expires else "",
        "x-holdfast-deadline": f"{call.deadline}s" if call.deadline else "",
        "x-holdfast-limit": call.extra_limit,
    }
    return {header: value for header, value in headers.items() if value}


def schedule_options(schedule: s.Schedule) -> dict[str, Any]:
    end = datetime.fromtimestamp(s.START_MS / 1000 + schedule.due[-1], UTC)
    options = {"every": schedule.every, "end": end, "overlap": schedule.overlap, "missed": schedule.missed}
    return {"input": schedule.call, **options}


class App:
    """One version of the code. ``sleep_in_thread`` blocks a step's thread for virtual seconds."""

    def __init__(
        self, history: History, version: int, now: Callable[[], float], sleep_in_thread: Callable[[float], None]
    ) -> None:
        self._history = history
        self._version = version
        self._now = now
        self._sleep_in_thread = sleep_in_thread
        self._handlers: dict[tuple[str, str], Any] = {}
        sizes = history.scenario.versions[version]
        self._limits = {s.BANK: Limit(sizes.bank, s.BANK), s.DB: Limit(s.FIXED_AT_ONCE[s.DB], s.DB)}
        self.services = self._define(sizes)
        for schedule in history.scenario.schedules:
            if schedule.in_code:
                [service] = [each for each in self.services if each.name == schedule.call.service]
                service.schedule(self.handler(schedule.call), name=schedule.call.name, **schedule_options(schedule))

    def handler(self, call: s.ScriptedCall) -> Any:
        handler = self._handlers[call.service, call.handler]
        return handler if call.key is None else handler[call.key]

    def _define(self, sizes: s.Version) -> list[Any]:
        async def of_service(ctx: Context, call: s.ScriptedCall) -> list[Any]:
            return await self._interpret(ctx, call)

        async def of_object(ctx: ObjectContext, call: s.ScriptedCall) -> list[Any]:
            return await self._interpret(ctx, call)

        async def main(ctx: WorkflowContext, call: s.ScriptedCall) -> list[Any]:
            return await self._interpret(ctx, call)

        shared: dict[str, Any] = {"retry": RETRY, "inactivity_timeout": self._history.scenario.inactivity_seconds}
        jobs, batches = Service(s.JOBS, **shared), Workflow(s.BATCHES, **shared)
        accounts = VirtualObject(s.ACCOUNTS, **shared)
        bank = self._limits[s.BANK]
        source = f"headers.{TENANT_HEADER}" if self._history.scenario.has_codec else "input.tenant"
        tenant = Limit(s.FIXED_AT_ONCE[s.TENANT], f"{s.TENANT}{{{source}}}")
        api = Limit(s.FIXED_AT_ONCE[s.API], s.API, rate=f"{s.API_STARTS}/{s.API_PERIOD_SECONDS}s")
        kinds: dict[str, dict[str, Any]] = {
            "free": {},
            "hurried": {"deadline": s.DEADLINE_SECONDS},
            "declares": {"limit": bank},
            "by_name": {"limit": s.BANK, "lazy_state": True},
            "expiring": {"limit": bank, "expires": s.EXPIRES_SECONDS},
            "tenant": {"limit": tenant},
            "both": {"limit": [bank, tenant]},
            "paced": {"limit": api},
        }
        for name, options in kinds.items():
            self._handlers[s.ACCOUNTS, name] = accounts.handler(name=name, **options)(of_object)
            options.pop("lazy_state", None)
            self._handlers[s.JOBS, name] = jobs.handler(name=name, **options)(of_service)
        self._handlers[s.JOBS, "own"] = jobs.handler(name="own", limit=sizes.own)(of_service)
        self._handlers[s.BATCHES, "main"] = batches.main(limit=bank)(main)
        return [jobs, accounts, batches]

    # ------------------------------------------------------------ the handler

    async def _interpret(self, ctx: Any, call: s.ScriptedCall) -> list[Any]:
        """Return the name in the input and a result for each operation."""
        name, results = name_in(ctx.headers), list(call.results)
        invocation = self._history.invocations[name]
        invocation.ids.add(ctx.id)
        self._history.attempts_started += 1
        sequence = self._history.attempts_started
        attempt = Attempt(self._now(), sequence=sequence, version=self._version, life=len(results))
        invocation.attempts.append(attempt)

        async def visit(index: int) -> Any:
            record = Visit(self._now(), index=index, attempt=attempt)
            invocation.visits.append(record)
            try:
                record.result = await self._perform(ctx, name, index, call.operations[index], s.END in results)
                record.is_complete = True
                return record.result
            finally:
                record.end = self._now()

        try:
            while (index := len(results)) < len(call.operations):
                operation = call.operations[index]
                if isinstance(operation, s.Work) and operation.beside_next:
                    results += await asyncio.gather(visit(index), visit(index + 1))
                else:
                    results.append(await visit(index))
                if isinstance(operation, s.Checkpoint | s.Poll) and results[-1] is None:
                    await ctx.checkpoint(replace(call, results=tuple(results), secret=s.secret("checkpoint", name)))
            return [s.secret("result", call.name), *results]
        except Cancelled:
            attempt.saw_cancellation = True
            await ctx.run(self._undo, name)
            raise
        finally:
            attempt.end = self._now()

    async def _perform(self, ctx: Any, name: str, index: int, operation: s.AnyOperation, has_last_signal: bool) -> Any:
        match operation:
            case s.Work():
                return await self._step(ctx, name, index, operation)
            case s.Sleep(seconds):
                await ctx.sleep(seconds)
            case s.Emit():
                await ctx.emit([s.secret("item", name), index])
            case s.Set(state, ttl):
                ctx.set(state, s.secret("state", f"{name}#{index}"), ttl=ttl)
            case s.Get(state):
                return await ctx.get(state, str)
            case s.Poll(seconds, idle):
                signal, timer = ctx.signal("items", str), ctx.sleep(seconds)
                done, _ = await asyncio.wait([signal, timer], return_when=asyncio.FIRST_COMPLETED)
                if signal in done:
                    return signal.result()
                timer.result()
                await self._step(ctx, name, index, idle)
            case s.Drain():
                return [] if has_last_signal else await self._drain(ctx)
            case s.Invoke(callee, is_shared):
                return await self._invoke(ctx, f"{name}/{index}", callee, is_shared)
        return None

    async def _drain(self, ctx: Any) -> list[str]:
        received = [await ctx.signal("items", str)]
        while received[-1] not in (s.END, s.GIVE_UP):
            received.append(await ctx.signal("items", str))
        return received

    async def _invoke(self, ctx: Any, name: str, callee: s.ScriptedCall, is_shared: bool) -> Any:
        """Return the callee's result, or the code of its failure."""
        call = replace(callee, name=name, secret=s.secret("argument", name))
        options = ctx.options(headers=headers_of(name, call), idempotency_key=name if is_shared else None)
        try:
            result = options.call(self.handler(call), call)
            if is_shared:
                options.send(self.handler(call), call)
            return await result
        except Cancelled:
            raise
        except TerminalError as error:
            return error.code

    async def _step(self, ctx: Any, name: str, index: int, work: s.Work) -> Any:
        attempts_max = 1 if work.late == "last" else work.attempts_max
        step = ctx.step(
            name="work",
            limit=work.limit if work.limit_by_name else self._limits.get(work.limit),
            timeout=work.timeout,
            retry=RetryPolicy(BACKOFF_SECONDS, 1, max_attempts=attempts_max) if attempts_max else None,
            at_most_once=work.at_most_once,
        )
        try:
            return await step(self._work_in_thread if work.in_thread else self._work, name, index, work)
        except Cancelled:
            raise
        except OutcomeUnknown:
            return UNKNOWN
        except TerminalError as error:
            if error.code == s.FATAL:
                raise
            return EXHAUSTED

    # ------------------------------------------------------------ steps

    async def _work(self, name: str, index: int, work: s.Work) -> list[Any]:
        with self._execution(name, index, work) as execution:
            execution.continued_from = last_progress(tuple[str, int], ("", 0))[1]
            record_progress((s.secret("progress", name), execution.number))
            for item in range(work.items):
                await emit([s.secret("item", name), index, execution.number, item])
            await asyncio.sleep(_duration(execution))
        return [s.secret("step", name), index, execution.number]

    def _work_in_thread(self, name: str, index: int, work: s.Work) -> list[Any]:
        try:
            with self._execution(name, index, work) as execution:
                self._block(execution)
        except InterruptedError:  # The rig ends threads in this way, even if only the node is killed.
            if work.at_most_once:
                raise OutcomeUnknown from None
            raise
        return [s.secret("step", name), index, execution.number]

    def _block(self, execution: Execution) -> None:
        if not execution.work.polls:
            self._sleep_in_thread(_duration(execution))
            return
        for _ in range(_duration(execution)):
            if step_cancelled():
                execution.outcome = "stopped"
                return
            self._sleep_in_thread(1)

    @contextmanager
    def _execution(self, name: str, index: int, work: s.Work) -> Iterator[Execution]:
        executions = self._history.invocations[name].executions
        number = 1 + sum(each.index == index for each in executions)
        fails = work.is_fatal or work.attempts_max is not None or number <= work.failures
        execution = Execution(self._now(), index=index, number=number, work=work, fails=fails)
        executions.append(execution)
        try:
            yield execution
        finally:
            execution.end = self._now()
        if execution.outcome == "stopped":
            return
        execution.outcome = "failed" if fails else "succeeded"
        if work.is_fatal:
            raise TerminalError("fatal", code=s.FATAL)
        if fails:
            raise ConnectionError(f"execution {number} fails")

    async def _undo(self, name: str) -> None:
        self._history.invocations[name].undone.append(self._now())


def _duration(execution: Execution) -> int:
    return execution.work.seconds + (OVERRUN_SECONDS if execution.fails and execution.work.times_out else 0)

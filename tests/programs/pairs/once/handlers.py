"""The apps of a scenario: handlers that interpret a `Call` and write the ledger, and send messages to the callees."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any, NamedTuple, get_args

import msgspec
from msgspec.structs import replace

import holdfast
from holdfast import (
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
    saga,
)
from tests.programs.pairs.once import callees
from tests.programs.pairs.once import scenario as s
from tests.programs.pairs.once.ledger import Event, Execution, Ledger, Letter, Work

POLICIES: dict[s.Policy, dict[str, Any]] = {
    "persists": {"retry": RetryPolicy(initial_interval=1, factor=2, max_interval=120, max_attempts=200)},
    "pauses": {"retry": RetryPolicy(initial_interval=1, factor=1, max_attempts=4), "on_max_attempts": "pause"},
    "fails": {"retry": RetryPolicy(initial_interval=1, factor=1, max_attempts=4), "on_max_attempts": "fail"},
}
CLEANUP = "cleanup"
OVERRUN_SECONDS = 3
RECEIVING = s.Step(seconds=0.25)
UPDATES_SECONDS_MAX = 60


@dataclass
class World:
    """What lies outside all processes."""

    ledger: Ledger
    now: Callable[[], float]
    is_provider_down: bool = False
    stage: int = 0  # of the callees that are released
    were_corrected: dict[Work, bool] = field(default_factory=dict)
    """For each bad command that was issued, whether its data was corrected. A replay must issue the same."""

    @property
    def is_repaired(self) -> bool:
        return self.stage == callees.COMPLETE


@dataclass
class Variables:
    applied: int = 0


class _Place(NamedTuple):
    """Where an operation is in its call's program. ``undos`` is the saga around it."""

    call: str
    sent: list[Letter]  # by this attempt
    path: str = ""
    undos: Any = None

    def at(self, part: object) -> _Place:
        return self._replace(path=f"{self.path}.{part}" if self.path else str(part))


def as_input(value: s.Call | s.Update) -> str:
    """Handlers take text, since the schemas of programs would take a third of a scenario's time."""
    return msgspec.json.encode(value).decode()


def _call_in(text: str) -> s.Call:
    return msgspec.json.decode(text, type=s.Call)


def service_of(kind: s.Kind) -> str:
    return f"{kind}s"


def target_of(call: s.Call) -> tuple[str, str, str | None]:
    """Return the service, the handler and the key. A workflow has one main handler, so it has only one policy."""
    if call.kind == "workflow":
        return f"{service_of(call.kind)}_{call.policy}", "main", call.name
    return service_of(call.kind), call.policy, call.key if call.kind == "object" else None


class App:
    """The code in one process. ``sleep_in_thread`` blocks a step's thread for virtual seconds."""

    def __init__(self, world: World, worker: str, sleep_in_thread: Callable[[float], None], is_fixed: bool) -> None:
        self._world = world
        self._worker = worker
        self._sleep_in_thread = sleep_in_thread
        self._is_fixed = is_fixed
        self._limits = {s.BANK: Limit(2, s.BANK), s.DB: Limit(1, s.DB), s.LOCAL: Limit(1)}

    def services(self) -> list[Any]:
        async def of_service(ctx: Context, text: str) -> None:
            await self._interpret(ctx, _call_in(text))

        async def of_object(ctx: ObjectContext, text: str) -> None:
            await self._interpret(ctx, _call_in(text))

        async def main(ctx: WorkflowContext, text: str) -> None:
            await self._interpret(ctx, _call_in(text))

        async def update(ctx: WorkflowContext, variables: Variables, text: str) -> None:
            sent = msgspec.json.decode(text, type=s.Update)
            variables.applied += 1
            place = _Place(sent.workflow, self._world.ledger.post.sent[ctx.id, 0], sent.name)
            await self._run_all(ctx, place, sent.operations)
            self._use(sent.workflow, "updates")

        def in_thread(ctx: Context, text: str) -> None:
            self._interpret_in_thread(ctx, _call_in(text))

        async def task(text: str) -> None:
            await self._work(*self._step_of_task(_call_in(text)))

        def def_task(text: str) -> None:
            self._work_in_thread(*self._step_of_task(_call_in(text)))

        shared = {"inactivity_timeout": self._world.ledger.scenario.inactivity_seconds}
        plain = {
            kind: Service(service_of(kind), **shared) for kind in ("service", "def", "limited", "task", "def_task")
        }
        objects, workflows = VirtualObject(service_of("object"), **shared), []
        for policy in get_args(s.Policy):
            options = POLICIES[policy]
            plain["service"].handler(name=policy, **options)(of_service)
            plain["def"].handler(name=policy, **options)(in_thread)
            plain["limited"].handler(name=policy, limit=self._limits[s.BANK], **options)(of_service)
            plain["task"].task(name=policy, **options)(task)
            plain["def_task"].task(name=policy, **options)(def_task)
            objects.handler(name=policy, lazy_state=policy == "pauses", **options)(of_object)
            workflows.append(Workflow(f"{service_of('workflow')}_{policy}", **shared, **options))
            workflows[-1].main(main)
            workflows[-1].update(update)
        return [*plain.values(), objects, *workflows]

    def callees(self, stage: int) -> list[Any]:
        return callees.define(stage, self._world.ledger.scenario.has_codec, self._receive).services

    def _use(self, call: str, *features: str) -> None:
        self._world.ledger.features[call].update(features)

    def _begin(self, invocation_id: str, call: s.Call) -> _Place:
        ledger = self._world.ledger
        ledger.names[invocation_id] = call.name
        ledger.post.sent[invocation_id, call.done] = sent = []
        self._use(call.name, call.kind)
        return _Place(call.name, sent)

    @contextmanager
    def _awaiting(self, place: _Place, operation: s.Operation) -> Iterator[None]:
        """A handler sees a step's result only when that is recorded, and with it all earlier sends."""
        earlier = [each for each in place.sent if not each.is_call] if isinstance(operation, s.Step) else []
        yield
        self._world.ledger.post.due.update(earlier)

    # ------------------------------------------------------------ async handlers

    async def _interpret(self, ctx: Any, call: s.Call) -> None:
        place = self._begin(ctx.id, call)
        variables = Variables()
        for index, operation in list(enumerate(call.operations))[call.done :]:
            if isinstance(operation, s.Checkpoint):
                self._use(call.name, "checkpoints")
                await ctx.checkpoint(as_input(replace(call, done=index + 1)))
            elif isinstance(operation, s.Updates):
                goal = operation.count
                await ctx.handle_updates(
                    variables, until=lambda goal=goal: variables.applied >= goal, timeout=UPDATES_SECONDS_MAX
                )
            else:
                await self._run(ctx, place.at(index), operation)

    async def _run_all(self, ctx: Any, place: _Place, operations: tuple[s.Operation, ...]) -> None:
        for index, operation in enumerate(operations):
            await self._run(ctx, place.at(index), operation)

    async def _run(self, ctx: Any, place: _Place, operation: s.Operation) -> None:
        match operation:
            case s.Together(branches, style):
                await self._together(ctx, place, branches, style)
            case s.Saga(operations):
                self._use(place.call, "sagas")
                async with saga(ctx) as undos:
                    await self._run_all(ctx, place._replace(undos=undos), operations)
            case s.Guarded(operations, cleanup):
                try:
                    await self._run_all(ctx, place, operations)
                except (TerminalError, OutcomeUnknown):
                    self._use(place.call, "cleanups")
                    await self._run_all(ctx, place.at(CLEANUP), cleanup)
                    raise
            case _ if (future := self._start(ctx, place, operation)) is not None:
                with self._awaiting(place, operation):
                    await future

    async def _together(self, ctx: Any, place: _Place, branches: tuple[Any, ...], style: str) -> None:
        self._use(place.call, "gather" if style == "gather" else "asyncio tasks")
        runs = [self._run_all(ctx, place.at(index), branch) for index, branch in enumerate(branches)]
        if style == "gather":
            await asyncio.gather(*runs)
        elif style == "tasks":
            for task in [asyncio.create_task(each) for each in runs]:
                await task
        else:
            async with asyncio.TaskGroup() as group:
                for each in runs:
                    group.create_task(each)

    # ------------------------------------------------------------ def handlers

    def _interpret_in_thread(self, ctx: Any, call: s.Call) -> None:
        place = self._begin(ctx.id, call)
        for index, operation in list(enumerate(call.operations))[call.done :]:
            if isinstance(operation, s.Checkpoint):
                self._use(call.name, "checkpoints")
                ctx.checkpoint(as_input(replace(call, done=index + 1))).result()
            self._run_in_thread(ctx, place.at(index), operation)

    def _run_all_in_thread(self, ctx: Any, place: _Place, operations: tuple[s.Operation, ...]) -> None:
        for index, operation in enumerate(operations):
            self._run_in_thread(ctx, place.at(index), operation)

    def _run_in_thread(self, ctx: Any, place: _Place, operation: s.Operation) -> None:
        match operation:
            case s.Together(branches):
                started = [self._start(ctx, place.at(index).at(0), each[0]) for index, each in enumerate(branches)]
                for index, (future, branch) in enumerate(zip(started, branches, strict=True)):
                    if future is not None:
                        future.result()
                    for later, each in enumerate(branch[1:], 1):
                        self._run_in_thread(ctx, place.at(index).at(later), each)
            case s.Saga(operations):
                self._use(place.call, "sagas")
                with saga(ctx) as undos:
                    self._run_all_in_thread(ctx, place._replace(undos=undos), operations)
            case s.Guarded(operations, cleanup):
                try:
                    self._run_all_in_thread(ctx, place, operations)
                except (TerminalError, OutcomeUnknown):
                    self._use(place.call, "cleanups")
                    self._run_all_in_thread(ctx, place.at(CLEANUP), cleanup)
                    raise
            case _ if (future := self._start(ctx, place, operation)) is not None:
                with self._awaiting(place, operation):
                    future.result()

    # ------------------------------------------------------------ operations of both

    def _start(self, ctx: Any, place: _Place, operation: s.Operation) -> Any:
        """Issue a simple operation, and return the future that the handler must wait for, if there is one."""
        match operation:
            case s.Step():
                return self._start_step(ctx, place, operation)
            case s.Sleep(seconds):
                return ctx.sleep(seconds)
            case s.State():
                self._use(place.call, "state")
                read = ctx.get("last", str)
                ctx.set("last", place.path)
                return read
            case s.Raise(is_terminal):
                if self._world.is_provider_down:
                    raise (TerminalError if is_terminal else ConnectionError)("the provider is down")
                return None
            case s.BadCommand():
                return self._issue_bad_command(ctx, place, operation)
            case s.Message() | s.Signals():
                return self._post(ctx, place, operation)
            case s.Invoke(callee, is_sent):
                return self._invoke(ctx, place, callee, is_sent)
        raise AssertionError(f"{operation} can't be at {place.path}")

    def _issue_bad_command(self, ctx: Any, place: _Place, command: s.BadCommand) -> Any:
        world, work = self._world, Work(place.call, place.path)
        is_unseen = command.fault == "wrong_type" and world.ledger.scenario.has_codec  # The node can't read it.
        is_corrected = world.were_corrected.get(work, self._is_fixed or world.is_repaired or is_unseen)
        if not is_corrected:
            self._use(place.call, command.fault, "invalid command")
        future = callees.issue(ctx, command, f"{place.call}:{place.path}", is_corrected)
        world.were_corrected[work] = is_corrected  # After a UsageError, nothing was issued.
        return future

    def _post(self, ctx: Any, place: _Place, operation: s.Message | s.Signals) -> Any:
        world, post = self._world, self._world.ledger.post
        letters = callees.letters_of(operation, f"{place.call}/{place.path}", ctx.id)
        if letters[0] not in post.first_sent and world.stage < callees.stage_of(operation):
            world.ledger.events.append(Event(world.now(), place.call, "missing code", repr(operation)))
            self._use(place.call, callees.feature_of(operation))
        for letter in letters:
            post.first_sent.setdefault(letter, world.now())
        place.sent.extend(letters)
        return callees.post(ctx, operation, letters)

    def _invoke(self, ctx: Any, place: _Place, callee: s.Call, is_sent: bool) -> Any:
        self._use(place.call, "sends" if is_sent else "calls")
        call = replace(callee, name=f"{place.call}/{place.path}")
        service, handler, key = target_of(call)
        if is_sent:
            ctx.send_by_name(service, handler, as_input(call), key=key)
            return None
        return ctx.call_by_name(service, handler, as_input(call), key=key)

    def _start_step(self, ctx: Any, place: _Place, step: s.Step) -> Any:
        work = Work(place.call, place.path)
        if place.undos is not None:
            place.undos.undo(self._work, work.counterpart, s.Step(), "")
        run = ctx.step(
            name=place.path,
            limit=self._limits.get(step.limit),
            timeout=step.seconds + 1 if step.times_out else None,
            at_most_once=step.at_most_once,
        )
        moment = ctx.now().isoformat() if step.takes_time else ""
        return run(self._work_in_thread if step.in_thread else self._work, work, step, moment)

    # ------------------------------------------------------------ steps

    def _step_of_task(self, call: s.Call) -> tuple[Work, s.Step, str]:
        self._begin(holdfast.invocation_id(), call)
        [step] = call.operations
        assert isinstance(step, s.Step)
        return Work(call.name, "0"), step, ""

    async def _receive(self, letter: Letter) -> None:
        self._world.ledger.post.received.setdefault(letter, self._world.now())
        await self._work(letter.work, RECEIVING, "")

    async def _work(self, work: Work, step: s.Step, moment: str) -> str:
        with self._execution(work, step) as seconds:
            if seconds:
                await asyncio.sleep(seconds)
        return str(work)

    def _work_in_thread(self, work: Work, step: s.Step, moment: str) -> str:
        with self._execution(work, step) as seconds:
            if seconds:
                self._sleep_in_thread(seconds)
        return str(work)

    @contextmanager
    def _execution(self, work: Work, step: s.Step) -> Iterator[float]:
        """Yield the time that the step takes. It has its effect when that has passed."""
        world, executions = self._world, self._world.ledger.executions[work]
        execution = Execution(
            world.now(),
            sequence=world.ledger.executions_begun,
            invocation_id=holdfast.invocation_id(),
            worker=self._worker,
            is_at_most_once=step.at_most_once,
            has_timed_out=step.times_out and not executions,
        )
        world.ledger.executions_begun += 1
        fails = sum(each.outcome == "failed" for each in executions) < step.failures
        executions.append(execution)
        try:
            yield step.seconds + OVERRUN_SECONDS * execution.has_timed_out
        finally:
            execution.end = world.now()
        execution.outcome = "failed"
        if step.is_declined and world.is_provider_down:
            raise TerminalError("the provider declines", code=502)
        if fails or (step.needs_provider and world.is_provider_down):
            raise ConnectionError("the provider is down")
        execution.outcome = "succeeded"
        self._use(work.call, *_features_of(work, step, is_retry=len(executions) > 1))


def _features_of(work: Work, step: s.Step, is_retry: bool) -> list[str]:
    used = {
        "steps": True,
        "long steps": step.seconds >= 30,
        "thread steps": step.in_thread,
        "at most once": step.at_most_once,
        "step limits": step.limit,
        "retries": is_retry,
        "clock": step.takes_time,
        "undos": work.is_undo,
    }
    return [feature for feature, is_used in used.items() if is_used]

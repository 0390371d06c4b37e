"""Lists every crash of a program, plays each, and judges the ledger afterwards.

::

    the call ──▶ a boundary: the connection is cut ──▶ node, app or both die ──▶ outage ──▶ sequel ──▶ the call ends
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Iterator
from functools import partial
from itertools import product
from typing import Any, NamedTuple, TypeVar

from holdfast import TerminalError
from tests.programs.crashes.ledger import Ledger
from tests.programs.crashes.programs import OUTAGE_SECONDS, PROGRAMS, RECEIPT, app_of, new_ledger
from tests.programs.crashes.rig import CrashRig
from tests.programs.pairs.rig import reproducible
from tests.programs.pairs.virtual_loop import VirtualLoop

T = TypeVar("T")

LOSSES = ("node", "app", "both")
SEQUELS = ("nothing", "deadline", "expires", "cancellation", "release")
TIME_LIMIT = f"{round(800 * OUTAGE_SECONDS)}ms"
LINGER_SECONDS = 0.1
END_SECONDS_MAX = 120.0
CANCELLED, TOO_LATE = 409, 408


class Crash(NamedTuple):
    program: str
    boundary: int | None = None  # None for an undisturbed run.
    lost: str = ""
    sequel: str = "nothing"
    lingers: bool = False  # Both sides outlive the cut for a while: steps act, and the node stores what it has got.
    replays: bool = False  # Each wait suspends the handler.
    spills: bool = False  # Each attempt passes a stored queue.


class Outcome(NamedTuple):
    boundaries: list[str]
    ledger: Ledger
    standing: list[str]
    error: TerminalError | None
    queues_seen: set[str]
    result: Any


def crashes_of(name: str, *, replays: bool = False, spills: bool = False) -> Iterator[Crash]:
    losses = LOSSES if PROGRAMS[name].has_saga or PROGRAMS[name].is_task else ("node",)
    for sequel in SEQUELS:  # A time limit changes the run before the crash, too.
        count = len(play(Crash(name, sequel=sequel, replays=replays, spills=spills)).boundaries)
        for boundary, lost, lingers in product(range(count), losses, (False, True)):
            yield Crash(name, boundary, lost, sequel, lingers, replays, spills)


def faults(crashes: Iterable[Crash]) -> Iterator[str]:
    """Describe each broken promise. The description starts with the argument for `play` that repeats it."""
    for crash in crashes:
        outcome = play(crash)
        for fault in _judge(crash, outcome):
            yield f"{crash}, {outcome.boundaries[-1]}: {fault}; ended with {outcome.error!r}; {outcome.ledger.lines}"


def _judge(crash: Crash, outcome: Outcome) -> Iterator[str]:
    program, (boundaries, ledger, standing, error, *_) = PROGRAMS[crash.program], outcome
    if program.is_task:
        yield from _judge_task(crash, outcome)
    elif standing != (program.effects if error is None else []):
        yield f"half done: {standing} stand"
    if program.runs_once and len(set(ledger.names("do"))) < len(ledger.names("do")):
        yield "a step ran twice"
    if program.reports_failure and not ledger.names("report") and error is not None and error.code != CANCELLED:
        yield "the failure handler did not run"
    causes = {"deadline": TOO_LATE, "expires": TOO_LATE, "cancellation": CANCELLED}
    may_fail = program.declines or (program.runs_once and (crash.lost != "node" or crash.replays))
    if error is not None and not may_fail and error.code != causes.get(crash.sequel):
        yield "it failed without a cause"
    is_overdue = crash.sequel in ("deadline", "expires") and crash.lost in ("node", "both")
    if is_overdue and "after a flush has reached the app" not in boundaries and (ledger.names("do") or error is None):
        yield "it began too late"


def _judge_task(crash: Crash, outcome: Outcome) -> Iterator[str]:
    runs = len(outcome.ledger.names("do"))
    if outcome.error is None and (outcome.result != RECEIPT or not runs or outcome.ledger.names("report")):
        yield f"it succeeded with {outcome.result!r} after {runs} runs"
    is_stored = "before OUTPUT_STORED reaches the app" in outcome.boundaries
    if is_stored and outcome.error is not None:
        yield "a confirmed output was lost"
    if runs > 1 and (is_stored or crash.lost == "node"):
        yield "it ran twice, although its result was kept"


def play(crash: Crash) -> Outcome:
    return run_on_rig(crash, partial(_play, crash), replays=crash.replays, spills=crash.spills)


def run_on_rig(crash: object, script: Callable[[Ledger, CrashRig], Awaitable[T]], **options: bool) -> T:
    """Run the script with a new ledger, and a new rig that has these options. An error names the crash."""
    with (
        asyncio.Runner(loop_factory=VirtualLoop) as runner,
        reproducible(1, runner.get_loop()),
        new_ledger() as ledger,
    ):
        try:
            return runner.run(_run_unless_broken(partial(script, ledger), options))
        except Exception as error:
            error.add_note(f"{crash}: {ledger.lines}")
            raise


async def _run_unless_broken(script: Callable[[CrashRig], Awaitable[T]], options: dict[str, bool]) -> T:
    rig = CrashRig(asyncio.get_running_loop(), **options)
    playing = asyncio.create_task(asyncio.wait_for(script(rig), END_SECONDS_MAX))
    try:
        await asyncio.wait([playing, rig.failure], return_when=asyncio.FIRST_COMPLETED)
        if rig.failure.done():
            rig.failure.result()
        return playing.result()
    finally:
        rig.close()


async def _play(crash: Crash, ledger: Ledger, rig: CrashRig) -> Outcome:
    limits = {crash.sequel: TIME_LIMIT} if crash.sequel in ("deadline", "expires") else {}
    app = app_of(crash.program, **limits)
    await rig.deploy(app.services, take_over=False)
    sent = await rig.client.send(app.order, idempotency_key="order")
    rig.cut_at(crash.boundary)
    ledger.on_line = lambda line: rig.pass_boundary(f"after {line}")
    if crash.boundary is not None:
        await _disturb(crash, ledger, rig, sent)
    await rig.until_all_have_ended()
    boundaries, result, error = list(rig.boundaries), None, None
    await asyncio.sleep(2 * OUTAGE_SECONDS)  # A step that was left behind would act by then.
    try:
        result = await rig.client.attach(sent.id)
    except TerminalError as failure:
        error = failure
    if app.is_debited is not None and await rig.client.call(app.is_debited):
        ledger.write("do", "debit")
    return Outcome(boundaries, ledger, ledger.standing(), error, rig.queues_seen, result)


async def _disturb(crash: Crash, ledger: Ledger, rig: CrashRig, sent: Any) -> None:
    await rig.cut
    if crash.lingers:
        await asyncio.sleep(LINGER_SECONDS)
    if crash.lost != "node":
        for thread in ledger.threads:
            thread.cancel()
    await rig.lose(node=crash.lost != "app", app=crash.lost != "node", seconds=OUTAGE_SECONDS)
    ledger.is_released = crash.sequel == "release"
    if crash.sequel == "cancellation" and not rig.has_ended(sent.id):
        await sent.cancel()
    rig.reconnect()

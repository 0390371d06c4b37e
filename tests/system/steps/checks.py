"""Holds a program's ledger against the manual's promises, and against its ledger on the previous release.

The checks rest on the order of events. Where a promise names a time, they leave a margin for a machine that stalls.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

from tests.system.harness.releases import PREVIOUS, environment_of
from tests.system.steps.ledger import Entry, Ledger
from tests.system.steps.programs import DEFAULTS, NEXT, PASSED, TIMEOUT_SECONDS, Program, Stage, Step
from tests.system.steps.running import CANCELLED_WAIT_SECONDS, run_programs

RETRY_WAIT_SECONDS = 60.0
EARLY_SECONDS = 2.0
"""How much shorter one of those waits may look, since the ledger and the product read different clocks."""
LATE_SECONDS = 20.0
LOOP_REPLAYS_MAX = 1

Faults = Iterator[tuple[str, str]]
"""The name of each broken rule, with the evidence."""


@dataclass(frozen=True)
class Finding:
    program: Program
    place: str
    rule: str
    evidence: str

    def __str__(self) -> str:
        return f"{self.program.name} on the {self.place}, {self.rule}: {self.evidence}\n    {self.program}"


def _has_waited(first: Entry, second: Entry, seconds: float) -> bool:
    return second.seconds - first.seconds >= seconds - EARLY_SECONDS


def _required_steps(program: Program) -> list[Step]:
    """Return the steps that must have booked when the program has ended."""
    stages = [each for each in program.stages + program.cleanup if not each.gives_up and each.kind != "cancelled"]
    undos = program.undos if program.fails or program.cancelled_step else []
    return (
        [step for stage in stages for step in stage.steps]
        + undos
        + [NEXT] * bool(program.guard and program.cancelled_step)
    )


def _may_have_neighbours(program: Program, step: Step) -> bool:
    for stage in program.stages + program.cleanup:
        if step in stage.steps:
            return stage.kind != "loop"
        is_stopped_first = len(stage.steps) == 1 and stage.steps[0].is_async
        leaves_steps = stage.gives_up or (stage.kind == "cancelled" and not is_stopped_first)
        if leaves_steps and step not in program.undos:
            return True
    return False


def _may_see_changes(program: Program, step: Step) -> bool:
    """Beside other steps, an argument is compared only before the retry begins."""
    return step.changed_by in ("task", "thread") and _may_have_neighbours(program, step)


def _has_lost_its_permit(program: Program) -> bool:
    """A thread keeps its permits, so no replay can begin beside one that hangs under a limit of 1."""
    return program.guard == "limit" and any(step.pace == "hangs" and not step.is_async for step in program.steps)


def _ending(program: Program, ledger: Ledger) -> Faults:
    if ledger.outcome == "without a permit" and _has_lost_its_permit(program):
        return
    awaited = {step.awaits for step in program.steps}
    blocking = [step for step in program.steps if step.name in awaited and not ledger.find("booked", step.name)]
    if ledger.outcome == "held" and any(not step.only_reads and ledger.find("failed", step.name) for step in blocking):
        return
    expected = "cancelled" if program.cancelled_step else "failed" if program.fails else "succeeded"
    if ledger.outcome != expected:
        yield "ending", f"{ledger.outcome} instead of {expected}"
    elif missing := [step.name for step in _required_steps(program) if not ledger.find("booked", step.name)]:
        yield "ending", f"{missing} never booked"


def _executions(program: Program, ledger: Ledger) -> Faults:
    """Nothing crashes here, so a step begins again only after it has failed or timed out."""
    for step in (*program.steps, NEXT):
        began = ledger.find("began", step.name)
        allowed = 1 + sum(each.value != "terminal" for each in ledger.find("failed", step.name))
        if began and "timeout" in step.faults:  # A stall can make any execution time out.
            elapsed = began[-1].seconds - ledger.find("issued", step.name)[0].seconds
            allowed = max(allowed, 1 + round(elapsed / TIMEOUT_SECONDS))
        if len(began) > allowed:
            yield "executions", f"{step.name} began {len(began)} times instead of at most {allowed}"


def _arguments(program: Program, ledger: Ledger) -> Faults:
    for step in program.steps:
        reads = ledger.find("read", step.name)
        wrong = next((each for each in reads if each.value != PASSED), None)
        if wrong is None or _may_see_changes(program, step):
            continue
        yield "arguments", f"{step} read {wrong.value} instead of {PASSED}"


def _is_interrupted(program: Program, stage: Stage) -> bool:
    return stage.gives_up and stage.steps[0].is_async and not program.is_saga


def _interrupted(program: Program, ledger: Ledger) -> Faults:
    """Outside a saga, a given-up coroutine has ended before a later step begins. A timeout shortens that wait."""
    for number, stage in enumerate(program.stages):
        if not _is_interrupted(program, stage):
            continue
        stages = itertools.takewhile(lambda each: each.kind != "wait_for", program.stages[number + 1 :])
        later = {step.name for each in stages for step in each.steps}
        step, running = stage.steps[0], 0
        for entry in ledger.entries:
            if entry.step == step.name:
                running += (entry.event == "began") - (entry.event == "ended")
            elif running and entry.event == "began" and entry.step in later:
                yield "given up", f"{entry.step} began beside {step}"
                break


def _given_up(program: Program, ledger: Ledger) -> Faults:
    """Any other given-up step goes on while the handler runs, unless it has delayed a retry for a minute."""
    required = {step.name for step in _required_steps(program)}
    entries = list(itertools.takewhile(lambda each: each.event != "cancel", ledger.entries))
    last = max((each.seconds for each in entries if each.event == "began" and each.step in required), default=0)
    for step in (stage.steps[0] for stage in program.stages if stage.gives_up and not _is_interrupted(program, stage)):
        for cut in ledger.find("cancelled", step.name):
            if cut.seconds < last and not _has_waited(ledger.find("issued", step.name)[0], cut, RETRY_WAIT_SECONDS):
                yield "given up", f"{step} was interrupted early"


def _overlap(program: Program, ledger: Ledger) -> Faults:
    step, began = program.cancelled_step, ledger.find("began", NEXT.name)
    if step is None or not began:
        return
    before = {(each.event, each.step): each for each in ledger.entries[: ledger.entries.index(began[0])]}
    cancel, insist = before.get(("cancel", "")), before.get(("insist", ""))
    if ("ended", step.name) in before:
        return
    cleanup = {each.name for stage in program.cleanup for each in stage.steps}
    done = max((each.seconds for each in before.values() if each is cancel or each.step in cleanup), default=0)
    if cancel is None or not (insist or _has_waited(cancel, began[0], CANCELLED_WAIT_SECONDS)):
        yield "overlap", f"the next run began beside {step}, despite the {program.guard}"
    elif began[0].seconds > (insist.seconds if insist else done + CANCELLED_WAIT_SECONDS) + LATE_SECONDS:
        yield "release", f"the next run began {began[0].seconds - cancel.seconds:.0f} s after the cancellation"


def _undos(program: Program, ledger: Ledger) -> Faults:
    undos = [step.name for step in program.undos]
    began = [each for each in ledger.entries if each.event == "began" and each.step in undos]
    if not began:
        return
    order = [name for name, _ in itertools.groupby(each.step for each in began)]
    if order != undos[: len(order)] or not (program.fails or program.cancelled_step):
        yield "undos", f"they began in the order {order}"
    for step in (each for stage in program.stages for each in stage.steps):
        ended = [each for each in ledger.find("ended", step.name) if each.seconds <= began[0].seconds]
        if len(ended) < len(ledger.find("began", step.name)):
            yield "undos", f"{began[0].step} overtook {step.name}"


def _replays(program: Program, ledger: Ledger) -> Faults:
    """Count the replays while a loop's steps only read."""
    if program.guard == "limit":
        return  # The handler gives up its permit, and so its attempt, for each retry.
    for stage in program.stages:
        readers = list(itertools.takewhile(lambda step: step.only_reads and "timeout" not in step.faults, stage.steps))
        if stage.kind != "loop" or len(readers) < 2:
            continue
        replays = 0
        for step in readers:
            began, issued = ledger.find("began", step.name), ledger.find("issued", step.name)
            replays += bool(began) and any(began[0].seconds < each.seconds < began[-1].seconds for each in issued)
        if replays > LOOP_REPLAYS_MAX:
            yield "replays", f"the loop from {readers[0]} was replayed for {replays} of its steps"


def faults_of(program: Program, ledger: Ledger) -> Faults:
    for check in (_ending, _executions, _arguments, _given_up, _overlap, _undos):
        yield from check(program, ledger)


def _current_faults(program: Program, ledger: Ledger) -> Faults:
    """Also check what the previous release did not promise."""
    yield from faults_of(program, ledger)
    yield from _interrupted(program, ledger)


def _summary(program: Program, ledger: Ledger) -> dict[str, object]:
    """Return the part of a ledger that does not depend on timing."""
    summary: dict[str, object] = {"the outcome": ledger.outcome}
    for step in _required_steps(program):
        if not _may_see_changes(program, step):
            summary[f"the booking of {step.name}"] = {each.value for each in ledger.find("booked", step.name)}
    return summary


def changes(program: Program, earlier: Ledger, ledger: Ledger) -> Faults:
    """Yield what differs from the earlier ledger, if that is correct.

    That release let a retry run although its step had changed a closure or a default. Such a retry now waits."""
    bound = [step for step in program.steps if step.argument in (*DEFAULTS, "closure")]
    has_changed = any(step.changed_by for step in bound)
    if has_changed and ledger.outcome in ("held", "without a permit"):
        return
    if earlier.outcome not in ("held", "without a permit") and not any(faults_of(program, earlier)):
        now = _summary(program, ledger)
        for what, value in _summary(program, earlier).items():
            if now.get(what) != value:
                yield "compatibility", f"{what} is {now.get(what)}, and was {value} on the previous release"


def search(directory: Path, programs: list[Program], subject: str | None = None) -> list[Finding]:
    """Run the programs in all three places, and judge this code, or the SDK of the commit ``subject``."""
    environment = environment_of(subject, directory) if subject else {}
    with ThreadPoolExecutor() as pool:
        runs = [
            pool.submit(run_programs, directory / "engine", programs, environment, on_engine=True),
            pool.submit(run_programs, directory / "worker", programs, environment),
            pool.submit(run_programs, directory / "earlier", programs, environment_of(PREVIOUS, directory)),
        ]
    findings = []
    for program, engine, worker, earlier in zip(programs, *(run.result() for run in runs), strict=True):
        findings += [Finding(program, "engine", *fault) for fault in _current_faults(program, engine)]
        faults = (*_current_faults(program, worker), *_replays(program, worker), *changes(program, earlier, worker))
        findings += [Finding(program, "worker", *fault) for fault in faults]
    return findings

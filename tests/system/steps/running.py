"""Runs programs, all at once, on a worker or on `Engine`, and plays their callers.

As a program, this module is the process that runs their steps: ``python -m ... DIRECTORY [NODE_ADDRESS]``.
"""

from __future__ import annotations

import asyncio
import sys
import time
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, suppress
from importlib import import_module
from pathlib import Path
from typing import Any

import msgspec

from benchmarks.harness.processes import Process, wait_until_healthy
from holdfast import Client, IngressError, InvocationHandle, TerminalError, serve
from holdfast_proto import admin_pb2
from tests.system.harness.site import SECONDS_MAX, Site, create
from tests.system.steps.app import FAILURE_CODE, POLL_SECONDS, SLOW_SECONDS, service_of
from tests.system.steps.ledger import Ledger
from tests.system.steps.programs import Program

SILENCE_SECONDS_MAX = 100.0
"""A program is stuck if its ledger stands still for this long. The product's longest wait is 60 s."""
TROUBLE_SECONDS = 75.0
"""A trouble counts as a program's outcome only after this much silence, since some retries go on after 60 s."""
STUCK_AFTER_SECONDS = 10
"""A standstill begins after the wait of 60 s. The default of 30 s and two polls of 5 s would leave no margin."""
CANCELLED_WAIT_SECONDS = 30.0
"""How long 0.10.0 waits for a cancelled step. The five minutes of later releases are cut to that."""
PERMIT_SECONDS = 10.0
"""How long a cancelled coroutine keeps its permit after its run has ended, instead of the product's five minutes."""
THREADS_PER_PROGRAM = 8
CONFLICT = 409


async def _until(ledger: Ledger, event: str, step: str) -> None:
    while not ledger.find(event, step):  # noqa: ASYNC110 - another process writes the ledger
        await asyncio.sleep(POLL_SECONDS)


async def _outcome(run: InvocationHandle[Any]) -> str:
    try:
        await run.result()
    except TerminalError as error:
        return {FAILURE_CODE: "failed", CONFLICT: "cancelled"}.get(error.code, repr(error))
    return "succeeded"


async def _call(client: Client, program: Program, ledger: Ledger) -> str:
    key = "key" if program.guard == "key" else None
    first = await client.send_by_name(program.name, "run", False, key=key)
    async with asyncio.TaskGroup() as group:
        outcome = group.create_task(_outcome(first))  # The clock of an engine moves only while a result is awaited.
        if program.cancelled_step:
            last = program.stages[-1]
            for step in last.steps if last.kind == "cancelled" else last.steps[:1]:
                await _until(ledger, "began", step.name)
            second = await client.send_by_name(program.name, "run", True, key=key) if program.guard else None
            ledger.note("cancel")
            await first.cancel()
            ledger.note("accepted")
            if program.insists:
                await _until(ledger, "cancelled", program.cancelled_step.name)
                ledger.note("insist")
                await _insist(first, program)
            if second:
                await outcome
                ledger.note("answered")
                await second.result()
    return outcome.result()


async def _insist(run: InvocationHandle[Any], program: Program) -> None:
    try:
        await (run.kill() if program.insists == "kill" else run.cancel())
    except IngressError as error:
        if error.code != CONFLICT:  # That says that the invocation has ended.
            raise


async def _follow(client: Client, program: Program, ledger: Ledger, held: Mapping[str, str]) -> None:
    """Run a program, and note its outcome. ``held`` has the outcomes of the programs that have a trouble."""
    ledger.note("call")
    calling, outcome = asyncio.create_task(_call(client, program, ledger)), ""
    while not outcome:
        await asyncio.wait([calling], timeout=1)
        # Only an event's first occurrence is progress, so that endless replays or retries count as stuck too.
        firsts = {(each.event, each.step): each.seconds for each in reversed(ledger.entries)}
        silence = time.monotonic() - ledger.entries[-1].seconds
        if calling.done():
            outcome = repr(calling.exception()) if calling.exception() else calling.result()
        elif silence > TROUBLE_SECONDS and program.name in held:
            outcome = held[program.name]
        elif silence > SILENCE_SECONDS_MAX or time.monotonic() - max(firsts.values()) > 2 * SILENCE_SECONDS_MAX:
            outcome = "stuck"
    calling.cancel()
    ledger.note("outcome", value=outcome)


def _held_programs(site: Site) -> dict[str, str]:
    with site.admin() as admin:
        troubles = admin.ListTroubles(admin_pb2.ListTroublesRequest(), timeout=SECONDS_MAX).troubles
    outcomes = {admin_pb2.Trouble.LIMIT_STUCK: "without a permit", admin_pb2.Trouble.RETRY_WAITING: "held"}
    return {each.service: outcome for kind, outcome in outcomes.items() for each in troubles if each.kind == kind}


async def _call_worker(site: Site, programs: Sequence[Program], ledgers: Sequence[Ledger]) -> None:
    held: dict[str, str] = {}
    async with Client(site.address, timeout=None) as client:
        calls = asyncio.gather(*(_follow(client, *each, held) for each in zip(programs, ledgers, strict=True)))
        while (await asyncio.wait([calls], timeout=5))[1]:
            latest = await asyncio.to_thread(_held_programs, site)
            held.clear()
            held.update(latest)
        await calls


def run_programs(
    directory: Path, programs: Sequence[Program], environment: Mapping[str, str], *, on_engine: bool = False
) -> list[Ledger]:
    """Return the programs' ledgers. ``environment`` selects the release of the worker or of the engines."""
    directory.mkdir(parents=True)
    (directory / "programs.json").write_bytes(msgspec.json.encode(programs))
    ledgers = [Ledger(directory, program.name) for program in programs]
    app = Process("app", [sys.executable, "-m", __name__, str(directory)], directory / "app.log", environment)
    with ExitStack() as stack:
        stack.callback(app.kill)
        if on_engine:
            app.start()
            while app.is_alive() and not all(ledger.find("outcome") for ledger in ledgers):
                time.sleep(POLL_SECONDS)
            assert all(ledger.find("outcome") for ledger in ledgers), app.log.read_text()[-4000:]
        else:
            site = create(directory, "--set", f"invoker.stuck_after={STUCK_AFTER_SECONDS}s")
            stack.callback(site.close)
            site.start_node()
            site.endpoints.append(app)
            app.command = [*app.command, site.address]
            app.start()
            wait_until_healthy(app, site.port, services=len(programs))
            asyncio.run(_call_worker(site, programs, ledgers))
    return ledgers


async def _call_engines(directory: Path, programs: Sequence[Program]) -> None:
    """An engine's clock stands still while a step runs. So each program has its own engine, and no step hangs."""
    from holdfast.testing import Engine, _driver  # A worker does without the server's modules.

    _driver.CLEANUP_SECONDS_MAX = SILENCE_SECONDS_MAX  # The engine's short limit would turn a stall into an overlap.

    async def run(program: Program) -> None:
        ledger = Ledger(directory, program.name)
        replay = "always" if len(program.steps) % 2 else "never"
        async with Engine([service_of(program, ledger, 2 * SLOW_SECONDS)], replay=replay, timeout=None) as engine:
            await _follow(engine, program, ledger, {})

    await asyncio.gather(*map(run, programs))


def main(directory: Path, node: str | None = None) -> None:
    programs = msgspec.json.decode((directory / "programs.json").read_bytes(), type=list[Program])
    with suppress(ModuleNotFoundError):  # 0.10.0 has no such module.
        import_module("holdfast._handler.steps.process.executor").StepExecutor.stop_seconds = CANCELLED_WAIT_SECONDS
        import_module("holdfast._handler.steps.process.abandoned_threads").THREAD_WAIT_SECONDS_MAX = PERMIT_SECONDS
    if node is None:
        asyncio.run(_call_engines(directory, programs))
    else:
        services = [service_of(program, Ledger(directory, program.name)) for program in programs]
        threads = THREADS_PER_PROGRAM * len(programs)
        serve(services, connect=node, version="v1", concurrency=threads, handler_threads=threads, step_threads=threads)


if __name__ == "__main__":
    main(Path(sys.argv[1]), *sys.argv[2:])

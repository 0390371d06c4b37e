"""Measures the cost of observability: the CPU of a greet with 1 % or all calls traced, and with the web UI open.

Two identical processes differ by a few per cent throughout their lives, which is more than the effect to be measured.
So each row uses one node and one app under constant load, and switches the feature on and off every half second, in a
random order within each round. A round yields one ratio, and the mean of a few hundred is accurate to half a per cent
even on a busy machine; the row "nothing" is the control. The exporter thread sends spans a second later, so its total
time is counted separately. The collector discards what it receives. The web UI runs in Chromium, if that is installed,
and is frozen while switched off.

For traces, the node's bytecodes are also counted, over repeated bursts of calls. That count is independent of the
machine's load, but excludes C code and the app.
"""

from __future__ import annotations

import argparse
import asyncio
import math
import os
import random
import shutil
import signal
import statistics
import subprocess
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path

import uvloop
from rich.console import Console
from rich.table import Table

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from benchmarks.harness.cluster import Machine, serving
from benchmarks.harness.loads import (
    LoadFailed,
    background_load,
    check,
    local_caller,
    run_load,
)
from benchmarks.harness.running import Running
from benchmarks.harness.work_directory import work_directory
from benchmarks.harness.workloads import WORKLOADS, http_requests
from benchmarks.systems.switchable_tracing_node import COUNTS, EXPORTER
from holdfast_cluster.programs.bench.caller import Caller
from holdfast_cluster.programs.bench.load import InFlight, Load

NOTHING, UI = "nothing", "web UI open"
CONFIGURATIONS = {NOTHING: "", "traces of 1 %": "0.01", "traces of all": "1", UI: ""}
"""The configurations to measure, each with its sampling ratio."""
TARGET = "traces of 1 %: at most 2 % more"
WAITS_MAX = 50
SETTLE_SECONDS = 0.05
TRIMMED_SHARE = 0.1
"""The share of rounds trimmed at each end as outliers, caused by stalls or other processes."""
ANSWER = b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n"
PROGRAM = (sys.executable, "-m", "benchmarks.systems.switchable_tracing_node")


def cpu_us(pid: int, only: str = "") -> float:
    """Return the CPU time of the exporter thread if ``only`` is set, or else of all other threads.

    It comes from the scheduler's statistics, because ticks are too coarse.
    """
    threads = Path(f"/proc/{pid}/task").iterdir()
    named = [each for each in threads if ((each / "comm").read_text().strip() == EXPORTER) is bool(only)]
    return sum(int((thread / "schedstat").read_text().split()[0]) for thread in named) / 1_000


async def discard_spans(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Serve one connection of a collector that discards all spans."""
    try:
        while True:
            head = (await reader.readuntil(b"\r\n\r\n")).lower()
            await reader.readexactly(int(head.partition(b"content-length:")[2].split(b"\r\n")[0]))
            writer.write(ANSWER)
    except (asyncio.IncompleteReadError, ConnectionError):
        writer.close()


@contextmanager
def open_ui(port: int, directory: Path, browser: str) -> Iterator[int]:
    """Open the web UI in a browser, and yield the browser's process group."""
    command = [browser, "--headless=new", "--no-sandbox", "--disable-gpu", f"--user-data-dir={directory}"]
    page = subprocess.Popen(
        [*command, "--remote-debugging-port=0", f"http://127.0.0.1:{port + 2}/ui/"],
        stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL, start_new_session=True,
    )  # fmt: skip
    try:
        yield page.pid
    finally:
        os.killpg(page.pid, signal.SIGKILL)
        page.wait()


@dataclass
class Costs:
    """The CPU time per call of each round, in microseconds."""

    without: list[float] = field(default_factory=list)
    ratios: list[float] = field(default_factory=list)
    """The logarithm of each round's ratio, so that the mean is 0 if the feature costs nothing."""
    sending: float = 0.0
    """The exporter thread's time per call made while tracing was on."""
    bytecodes: list[tuple[float, float]] = field(default_factory=list)
    """The node's bytecodes per call in each round, without and with the feature."""

    def more(self) -> tuple[float, float]:
        """Return the overhead in per cent, and the half-width of its 95 % confidence interval."""
        sending = 100 * self.sending / statistics.median(self.without)
        cut = int(TRIMMED_SHARE * len(self.ratios))
        kept = sorted(self.ratios)[cut : len(self.ratios) - cut]
        # Trimming reduces the spread, which the division corrects.
        spread = statistics.stdev(kept) / (1 - 2 * TRIMMED_SHARE) / math.sqrt(len(self.ratios))
        return 100 * statistics.fmean(kept) + sending, 196 * spread


async def measure(running: Running, switch: Callable[[bool], None], options: argparse.Namespace) -> Costs:
    """Measure all rounds under one continuous load."""
    async with (
        local_caller(running.ports, http_requests(WORKLOADS["greet"])) as caller,
        background_load(caller, InFlight(options.in_flight)) as load,
    ):
        return await switch_under(load, running, switch, options)


async def switch_under(
    load: Load, running: Running, switch: Callable[[bool], None], options: argparse.Namespace
) -> Costs:
    costs, traced = Costs(), 0
    pids = running.node_pids[0], running.app_pid
    await asyncio.sleep(options.warm_up)
    sent_before = cpu_us(running.node_pids[0], EXPORTER)
    for _ in range(options.rounds):
        took = {}
        for on in random.sample((True, False), 2):
            switched = load.succeeded
            switch(on)
            await asyncio.sleep(SETTLE_SECONDS)
            before, started = sum(map(cpu_us, pids)), load.succeeded
            for _ in range(WAITS_MAX):  # The machine may stall.
                await asyncio.sleep(options.seconds)
                if load.succeeded - started >= options.in_flight:
                    break
            check(load.result)
            if load.succeeded == started:
                raise LoadFailed("no answer")
            took[on] = (sum(map(cpu_us, pids)) - before) / (load.succeeded - started)
            traced += on * (load.succeeded - switched)
        costs.without.append(took[False])
        costs.ratios.append(math.log(took[True] / took[False]))
    switch(False)
    await asyncio.sleep(1.5)  # Lets the exporter send its queue.
    costs.sending = (cpu_us(running.node_pids[0], EXPORTER) - sent_before) / traced
    return costs


COUNTED_ROUNDS, COUNTED_BURSTS = 10, 8


def lines(path: Path) -> list[str]:
    return path.read_text().splitlines() if path.exists() else []


async def count(caller: Caller, pid: int, counts: Path, in_flight: int) -> list[tuple[float, float]]:
    async def switch(on: bool) -> int:
        """Switch tracing, and return the number of bytecodes so far."""
        before = len(lines(counts))
        os.kill(pid, signal.SIGUSR1 if on else signal.SIGUSR2)
        while len(found := lines(counts)) == before:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        return int(found[-1])

    async def burst() -> None:
        await run_load(caller, InFlight(in_flight), calls=in_flight)

    os.kill(pid, signal.SIGHUP)
    await burst()
    rounds = []
    for _ in range(COUNTED_ROUNDS):
        took = {}
        for on in random.sample((True, False), 2):
            started = await switch(on)
            for _ in range(COUNTED_BURSTS):
                await burst()
            took[on] = (await switch(on) - started) / COUNTED_BURSTS / in_flight
        rounds.append((took[False], took[True]))
    return rounds


async def run(configuration: str, options: argparse.Namespace, directory: Path, browser: str) -> Costs:
    collector = await asyncio.start_server(discard_spans, "127.0.0.1", 0)
    tracing = {
        "OTEL_EXPORTER_OTLP_ENDPOINT": f"http://127.0.0.1:{collector.sockets[0].getsockname()[1]}",
        "OTEL_TRACES_SAMPLER": "parentbased_traceidratio",
        "OTEL_TRACES_SAMPLER_ARG": CONFIGURATIONS[configuration],
    }
    machine = Machine(
        prefix=["env", *(f"{name}={value}" for name, value in tracing.items() if CONFIGURATIONS[configuration])],
        program=PROGRAM,
    )
    with serving("benchmarks.apps.standard", directory, [machine]) as (cluster, app):
        running = Running(cluster.ports, [cluster.nodes[0].pid], app.pid)
        if configuration == UI:
            with open_ui(running.ports[0], directory / "browser", browser) as group:
                return await measure(
                    running, lambda on: os.killpg(group, signal.SIGCONT if on else signal.SIGSTOP), options
                )
        signals = (signal.SIGUSR2, signal.SIGUSR1) if CONFIGURATIONS[configuration] else (0, 0)
        costs = await measure(running, lambda on: os.kill(running.node_pids[0], signals[on]), options)
        if CONFIGURATIONS[configuration]:
            async with local_caller(running.ports, http_requests(WORKLOADS["greet"])) as caller:
                costs.bytecodes = await count(caller, running.node_pids[0], cluster.data(0) / COUNTS, options.in_flight)
        return costs


def counted(rounds: list[tuple[float, float]]) -> str:
    if not rounds:
        return ""
    without, traced = map(statistics.fmean, zip(*rounds, strict=True))
    off = statistics.stdev(on - before for before, on in rounds) / math.sqrt(len(rounds))
    return f"{100 * (traced / without - 1):+.1f} % ± {196 * off / without:.1f}"


def show(measured: dict[str, Costs], options: argparse.Namespace, console: Console) -> None:
    table = Table(
        title=f"CPU of a greet, node and app together, {options.in_flight} in flight, {options.rounds} rounds"
    )
    for column in ("switched on and off", "without", "with it", "of that to send spans", "bytecodes of the node"):
        table.add_column(column, justify="right" if table.columns else "left")
    for configuration, costs in measured.items():
        more, off = costs.more()
        without = statistics.median(costs.without)
        sending = f"{100 * costs.sending / without:.1f} %" if costs.sending else ""
        table.add_row(
            configuration, f"{without:.0f} us", f"{more:+.1f} % ± {off:.1f}", sending, counted(costs.bytecodes)
        )
    console.print(table)
    console.print(f"Target: {TARGET}.")


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=150, help="with and without, for each row (150)")
    parser.add_argument("--seconds", type=float, default=0.3, help="length of each half of a round (0.3)")
    parser.add_argument("--warm-up", type=float, default=3.0, metavar="SECONDS")
    parser.add_argument("--in-flight", type=int, default=64)
    parser.add_argument("--only", default="", metavar="WORDS", help="run only the rows whose name contains this")
    options = parser.parse_args(arguments)
    browser = shutil.which("chromium") or shutil.which("google-chrome") or shutil.which("chromium-headless-shell") or ""
    with work_directory("observing") as directory:
        measured = {}
        with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
            for number, configuration in enumerate(CONFIGURATIONS):
                if options.only in configuration and (browser or configuration != UI):
                    place = directory / str(number)
                    place.mkdir(parents=True)
                    measured[configuration] = runner.run(run(configuration, options, place, browser))
        show(measured, options, Console(highlight=False, width=None if sys.stdout.isatty() else 120))


if __name__ == "__main__":
    main()

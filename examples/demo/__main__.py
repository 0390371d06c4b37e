"""``make demo``: runs a few hundred durable workflows on three nodes, while the app and nodes are killed and frozen.

At the end, an audit compares the results that clients received with the effects that happened. The exit code is 1 if
anything was lost or duplicated.
"""

from __future__ import annotations

import itertools
import os
import shutil
import signal
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path

import grpc
from rich.console import Console
from rich.table import Table

from benchmarks.harness.client import Answer, Client
from benchmarks.harness.cluster import Cluster, Machine, serving
from benchmarks.harness.processes import ROOT, Process
from examples.demo.audit import Audit, Outcome, audit
from examples.podcast.outside import Ledger

EPISODES = 300
EPISODES_PER_SECOND = 25  # slow enough that each fault hits running workflows
SHOWS = 8
CLIENTS = 32
REJECTED_EVERY = 10
NODES = 3
DOWN_SECONDS = 0.5
ATTEMPT_SECONDS = 2.0  # after this, a client tries the next node, because this one may be frozen
SECONDS_MAX = 150.0  # the demo takes 15 to 25 s on an idle machine
WORK = ROOT / ".demo"

console = Console(highlight=False)


@dataclass
class Progress:
    """The results that the clients have received so far, written by their threads."""

    started_at: float = field(default_factory=time.monotonic)
    accepted: dict[str, str] = field(default_factory=dict)
    outcomes: dict[str, Outcome] = field(default_factory=dict)
    problems: list[str] = field(default_factory=list)
    longest_gap_seconds: float = 0.0
    last_quarter: threading.Event = field(default_factory=threading.Event)
    """Set when a node is frozen. The last quarter of the episodes waits for it, so that the freeze hits running work.
    """

    def log(self, text: str) -> None:
        console.print(f"[dim]{time.monotonic() - self.started_at:5.1f} s[/]  {text}")


def produce(client: Client, progress: Progress, number: int) -> None:
    """Produce one episode as a client: start it, submit the editor's decision, and fetch the outcome."""
    key, show = f"episode-{number}", f"show-{number % SHOWS}"
    approved = number % REJECTED_EVERY != 0
    job = {"show": show, "title": f"Episode {number}", "cents": 500}
    started = client.request("POST", f"/episode/{key}/run/send", job)  # once per key, however often it is sent
    if started.status != 202:
        progress.problems.append(f"{key}: {started.status} {started.body.decode()}")
        return
    progress.accepted[key] = show
    client.request("POST", f"/episode/{key}/review", approved, idempotency_key=f"review-{key}")
    outcome = client.request("GET", f"/restate/workflow/episode/{key}/attach")
    verdict = read_outcome(show, outcome)
    if verdict is None or verdict.published != approved:
        progress.problems.append(f"{key}: {outcome.status} {outcome.body.decode()}")
    else:
        progress.outcomes[key] = verdict


def read_outcome(show: str, answer: Answer) -> Outcome | None:
    if answer.status == 422:
        return Outcome(show, published=False)
    body = answer.json()
    if answer.status != 200 or not isinstance(body, dict):
        return None
    return Outcome(show, True, int(body["number"]), dict(body["takes"]))


def watch(client: Client, progress: Progress, stopping: threading.Event) -> None:
    """Query the shows continuously, and record the longest wait for a response."""
    for number in itertools.cycle(range(SHOWS)):
        if stopping.is_set():
            return
        asked = time.monotonic()
        count_episodes(client, f"show-{number}")
        progress.longest_gap_seconds = max(progress.longest_gap_seconds, time.monotonic() - asked)
        time.sleep(0.01)


def wait_for(progress: Progress, clients: threading.Thread, completed: int) -> None:
    """Wait until ``completed`` episodes have completed or all clients have ended, and print progress."""
    shown = time.monotonic()
    while len(progress.outcomes) < completed and clients.is_alive():
        time.sleep(0.02)
        if time.monotonic() - shown > 1:
            shown = time.monotonic()
            progress.log(f"accepted {len(progress.accepted)}, completed {len(progress.outcomes)} of {EPISODES}")


def drive(progress: Progress, client: Client) -> threading.Thread:
    def work() -> None:
        with ThreadPoolExecutor(CLIENTS) as pool:
            started_at, episodes = time.monotonic(), []
            for number in range(EPISODES):
                if number == EPISODES * 3 // 4:
                    progress.last_quarter.wait(SECONDS_MAX)
                    started_at = time.monotonic() - number / EPISODES_PER_SECOND
                time.sleep(max(0.0, started_at + number / EPISODES_PER_SECOND - time.monotonic()))
                episodes.append(pool.submit(produce, client, progress, number))
            for future in episodes:
                try:
                    future.result()
                except TimeoutError as error:
                    progress.problems.append(str(error))

    thread = threading.Thread(target=work, name="clients")
    thread.start()
    return thread


def break_things(progress: Progress, clients: threading.Thread, cluster: Cluster, app: Process) -> None:
    """Kill the app after a quarter of the episodes and a node after half, and freeze a node after three quarters."""
    wait_for(progress, clients, EPISODES // 4)
    progress.log(f"[bold red]kill -9 {app.pid}[/]: the app is killed in the middle of its handlers")
    app.kill()
    time.sleep(DOWN_SECONDS)
    app.start()
    progress.log("app started again")

    wait_for(progress, clients, EPISODES // 2)
    leading = cluster.leader_of_most()
    node = cluster.nodes[leading]
    progress.log(f"[bold red]kill -9 {node.pid}[/]: {node.name}, which led most partitions, is killed")
    node.kill()
    wait_for(progress, clients, EPISODES * 5 // 8)
    node.start()
    cluster.wait_until_ready([leading])
    progress.log(f"{node.name} started again on its data")

    wait_for(progress, clients, EPISODES * 3 // 4)
    other = cluster.nodes[cluster.leader_of_most()]
    progress.log(f"[bold red]kill -STOP {other.pid}[/]: {other.name} is frozen")
    os.kill(other.pid, signal.SIGSTOP)
    progress.last_quarter.set()
    try:
        wait_for(progress, clients, EPISODES * 7 // 8)
    finally:
        os.kill(other.pid, signal.SIGCONT)
    progress.log(f"{other.name} resumes, and finds that other nodes have taken over")


def run_demo(directory: Path, progress: Progress) -> tuple[Audit, float]:
    progress.log(f"starting {NODES} nodes and the podcast app, each in a process of its own")
    machines = [Machine()] * NODES
    with serving("examples.podcast.app", directory, machines, PODCAST_DIRECTORY=str(directory)) as (cluster, app):
        progress.log(f"registered; {CLIENTS} clients now produce {EPISODES} episodes")
        started_at = time.monotonic()
        client = Client(cluster.http, progress.started_at + SECONDS_MAX, ATTEMPT_SECONDS)
        clients, stopping = drive(progress, client), threading.Event()
        watcher = threading.Thread(target=watch, args=[client, progress, stopping])
        watcher.start()
        try:
            break_things(progress, clients, cluster, app)
            wait_for(progress, clients, EPISODES)
        except BaseException:
            client.give_up()
            raise
        finally:
            progress.last_quarter.set()
            clients.join()
            stopping.set()
            watcher.join()
        seconds = time.monotonic() - started_at
        progress.log(f"all clients have their results, after {client.retries} retries; auditing")
        counts = {f"show-{n}": count_episodes(client, f"show-{n}") for n in range(SHOWS)}
    effects, payments = Ledger(directory / "effects.jsonl"), Ledger(directory / "payments.jsonl")
    return audit(progress.accepted, progress.outcomes, effects.rows(), payments.rows(), counts), seconds


def count_episodes(client: Client, show: str) -> int:
    value = client.request("GET", f"/show/{show}/episodes").json()
    return value if isinstance(value, int) else 0


def show(result: Audit, seconds: float, progress: Progress) -> None:
    table = Table(title="After kill -9 of the app and of a node, and a frozen one")
    table.add_column("what")
    table.add_column("count", justify="right")
    bad = "[bold red]" if not result.clean else "[bold green]"
    for name, value in (
        ("invocations accepted", str(result.accepted)),
        ("invocations completed", str(result.completed)),
        ("steps executed", str(result.steps_executed)),
        ("steps repeated (their first run was cut off)", str(result.steps_repeated)),
        ("effects doubled", f"{bad}{len(result.doubled)}[/]"),
        ("effects lost", f"{bad}{len(result.lost)}[/]"),
        ("longest wait of a client for an answer", f"{progress.longest_gap_seconds:.1f} s"),
        ("duration", f"{seconds:.1f} s"),
    ):
        table.add_row(name, value)
    console.print(table)
    for line in [*result.doubled, *result.lost, *progress.problems][:20]:
        console.print(f"[red]{line}[/]")


def main() -> int:
    shutil.rmtree(WORK, ignore_errors=True)
    WORK.mkdir()
    progress = Progress()
    try:
        result, seconds = run_demo(WORK, progress)
    except (RuntimeError, OSError, grpc.RpcError) as error:
        console.print(f"[bold red]failed[/]; data and logs are in {WORK}\n{error}")
        return 1
    show(result, seconds, progress)
    if not result.clean or progress.problems or result.completed != EPISODES:
        console.print(f"[bold red]failed[/]; data and logs are in {WORK}")
        return 1
    shutil.rmtree(WORK)
    return 0


if __name__ == "__main__":
    sys.exit(main())

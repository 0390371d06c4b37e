"""Runs random programs under a backlog while apps and nodes fail, and judges the ledger of their effects."""

from __future__ import annotations

import itertools
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from random import Random

import msgspec

from benchmarks.harness.client import Client
from benchmarks.harness.cluster import Cluster, Machine
from benchmarks.systems.netlab import NetLab, NoNamespaces, net_lab
from tests.system.cluster import faults as node_faults
from tests.system.effects import ledger
from tests.system.effects.fleet import Fleet
from tests.system.effects.programs import draw_program
from tests.system.restate.testbed import AWS
from tests.waiting import eventually

BACKLOG = 40
"""Programs that are submitted and unfinished at any time, several times as many as the apps have threads."""
FINISH_SECONDS_MAX = 240.0
LEADER_POLL_SECONDS = 0.2
NODE_FAULTS = ("killed", "paused", "rolling_restart", "all_killed", "all_stopped")
NETWORK_FAULTS = ("cut_off", "cut_one_way")


@dataclass(frozen=True)
class Setup:
    transport: str = "workers"
    nodes: int = 3
    processes: int = 1
    fault_seconds_max: float = 2.0
    release: Mapping[str, str] = field(default_factory=dict)
    """The environment that selects the code of an earlier release, for the nodes and the apps."""


@dataclass
class Site:
    """What the faults of nodes need from their testbed."""

    cluster: Cluster
    lab: NetLab | None


def storm(
    directory: Path,
    seed: int,
    setup: Setup,
    schedule: Callable[[list[str], Random], Iterable[str]],
    report: Callable[[str], None],
) -> list[str]:
    """Inject the faults that ``schedule`` picks from the possible ones, and return the violations."""
    source = Random(seed)
    report(f"seed {seed}: {setup.transport}, {setup.nodes} nodes with {setup.processes} processes each")
    with ExitStack() as stack:
        fleet = Fleet(setup.transport, directory, source, setup.release)
        site = start_nodes(stack, directory, setup, fleet)
        stack.callback(fleet.close)
        fleet.start(site.cluster)
        if not fleet.has_sessions:
            stack.enter_context(noting_leader_changes(site.cluster, fleet))
        with Load(site.cluster, seed) as load:
            load.wait_for_progress()
            for fault in schedule(possible_faults(site, fleet), source):
                started = time.monotonic()
                with injected(fault, site, fleet, source):
                    time.sleep(source.uniform(0, setup.fault_seconds_max))
                site.cluster.wait_until_ready(range(setup.nodes), FINISH_SECONDS_MAX)
                load.wait_for_progress()
                report(f"{fault.replace('_', ' ')}: {time.monotonic() - started:.1f} s")
    events = ledger.read(fleet.ledger)
    violations = [*ledger.violations(events), *load.problems]
    begun = Counter(event.step for event in events if event.what == "began")
    report(f"{load.finished} programs, {len(begun)} steps, {begun.total()} executions, {len(violations)} violations")
    return violations


def start_nodes(stack: ExitStack, directory: Path, setup: Setup, fleet: Fleet) -> Site:
    lab = None
    if setup.transport == "workers" and setup.nodes > 1:
        with suppress(NoNamespaces):
            lab = stack.enter_context(net_lab(setup.nodes))
    machines = lab.machines() if lab else [Machine()] * setup.nodes
    cluster = Cluster(directory, machines, settings=[f"node.processes={setup.processes}"])
    for node in cluster.nodes:
        node.environment = {**setup.release, **AWS, "AWS_ENDPOINT_URL": f"http://127.0.0.1:{fleet.port}"}
    stack.callback(cluster.close)
    cluster.start()
    return Site(cluster, lab)


def possible_faults(site: Site, fleet: Fleet) -> list[str]:
    faults = ["crashed", "frozen", *NODE_FAULTS]
    if fleet.transport != "lambda":  # Lambda stops no function gracefully.
        faults.append("drained")
    if fleet.transport == "workers":
        faults += ["joined", "drained_while_a_node_is_killed"]
    return faults + list(NETWORK_FAULTS if site.lab else ())


@contextmanager
def injected(fault: str, site: Site, fleet: Fleet, source: Random) -> Iterator[None]:
    if fault == "drained_while_a_node_is_killed":
        with fleet.drained(), injected("killed", site, fleet, source):
            yield
    elif fault in NODE_FAULTS + NETWORK_FAULTS:
        at = time.monotonic()
        with getattr(node_faults, fault)(site, source):
            yield
        site.cluster.wait_until_ready(range(len(site.cluster.nodes)), FINISH_SECONDS_MAX)
        if not fleet.has_sessions:  # A request is the only way back for the results of its steps.
            fleet.note("cut off", ledger.EVERY_PROCESS, at, until=time.monotonic())
    else:
        with getattr(fleet, fault)():
            yield


@contextmanager
def noting_leader_changes(cluster: Cluster, fleet: Fleet) -> Iterator[None]:
    """A leader that steps down cuts its requests. That also happens between faults, when leaders are spread again."""
    stop = threading.Event()

    def watch(number: int) -> None:
        led, seen_at = set[int](), time.monotonic()
        while not stop.wait(LEADER_POLL_SECONDS):
            asked_at, leads = time.monotonic(), cluster.led_by(number)
            if led - leads:
                fleet.note("cut off", ledger.EVERY_PROCESS, seen_at, until=time.monotonic())
            led, seen_at = leads, asked_at

    with ThreadPoolExecutor(len(cluster.nodes)) as pool:
        watchers = [pool.submit(watch, number) for number in range(len(cluster.nodes))]
        try:
            yield
        finally:
            stop.set()
    for watcher in watchers:
        watcher.result()


class Load:
    """Clients that each submit a program when their last one has ended."""

    def __init__(self, cluster: Cluster, seed: int) -> None:
        self.finished = 0
        self.problems: list[str] = []
        self._client = Client(cluster.http, deadline=float("inf"))
        self._is_stopping = False
        self._pool = ThreadPoolExecutor(BACKLOG)
        self._clients = [self._pool.submit(self._submit, Random(f"{seed}-{n}"), n) for n in range(BACKLOG)]

    def __enter__(self) -> Load:
        return self

    def __exit__(self, error_type: object, *_: object) -> None:
        self._is_stopping = True
        try:
            if error_type is None:
                with suppress(AssertionError):  # Each client reports its unfinished program.
                    eventually(lambda: all(each.done() for each in self._clients), "", FINISH_SECONDS_MAX)
        finally:
            self._client.give_up()
            self._pool.shutdown()
        for client in self._clients:
            client.result()

    def wait_for_progress(self) -> None:
        wanted = self.finished + 3
        eventually(lambda: self.finished >= wanted, "more programs have ended", FINISH_SECONDS_MAX)

    def _submit(self, source: Random, client: int) -> None:
        for number in itertools.count():
            if self._is_stopping:
                return
            name = f"{client}-{number}"
            program = msgspec.to_builtins(draw_program(source, name))
            try:
                answer = self._client.request("POST", "/effects/run_program", program, idempotency_key=name)
            except TimeoutError:
                self.problems.append(f"a program did not end: {name}")
                return
            if answer.status != 200:
                self.problems.append(f"a program failed: {name}, {answer.status} {answer.body[:300]!r}")
            self.finished += 1

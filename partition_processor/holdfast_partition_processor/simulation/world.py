"""Runs one simulation from start to end, on virtual time.

First comes the *storm*, in which the plan's work and faults are carried out. Then all faults are healed, and all work
must finish. A plan may then have a lasting fault, during which `progress` is checked. Then every node loses power,
and every acknowledged result must survive that. Finally each node must stop writing (`rest`).
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial

import msgspec

from holdfast_log.simulation.history import Violation, require
from holdfast_partition_processor.simulation.client import Client
from holdfast_partition_processor.simulation.cluster import SimulatedCluster
from holdfast_partition_processor.simulation.components import LOG_GROUP
from holdfast_partition_processor.simulation.faults import inject
from holdfast_partition_processor.simulation.lost_disks import LostDisks
from holdfast_partition_processor.simulation.node import SimulatedNode
from holdfast_partition_processor.simulation.plan import Crash, Fault, LastingFault, Plan, Restore
from holdfast_partition_processor.simulation.progress import ProgressCheck
from holdfast_partition_processor.simulation.rest import RestCheck
from holdfast_partition_processor.simulation.workload import Workload

QUIET_SECONDS_MAX = 120.0
"""The time within which all work must finish: after the storm, or after the last run of a schedule that outlasts it."""

POLL_INTERVAL_SECONDS = 0.01
"""How often the end condition is evaluated, which costs more than most events."""


LOGGERS = ("holdfast_log", "holdfast_partition_processor")


class Verdict(msgspec.Struct, frozen=True):
    """The outcome of a run. ``rule`` names the violated invariant and ``what`` explains it; both are empty if none was.

    ``digest`` is a hash of the run's history, and ``last`` has the history's last lines after a violation.
    ``milestones`` counts the notable situations that the run reached.
    """

    seed: int
    steps: int
    digest: str
    events: int
    virtual_seconds: float
    rule: str
    what: str
    milestones: dict[str, int]
    last: list[str]

    @property
    def ok(self) -> bool:
        return not self.rule


def run(plan: Plan) -> Verdict:
    """Run a plan. The same plan gives the same verdict in any process."""
    with _silence():
        return World(plan).run()


@contextmanager
def _silence() -> Iterator[None]:
    """Suppress the product's log output, which would only report the injected faults."""
    loggers = [logging.getLogger(name) for name in LOGGERS]
    levels = [logger.level for logger in loggers]
    try:
        for logger in loggers:
            logger.setLevel(logging.CRITICAL + 1)
        yield
    finally:
        for logger, level in zip(loggers, levels, strict=True):
            logger.setLevel(level)


class World:
    """Runs one plan on a `SimulatedCluster` and checks the outcome."""

    def __init__(self, plan: Plan) -> None:
        self.plan = plan
        self.cluster = cluster = SimulatedCluster(plan)
        self.env = cluster.env
        self.time = cluster.time
        self.nodes = cluster.nodes
        self.lost_disks = LostDisks(cluster)
        self.workload = Workload(cluster, self.lost_disks)

    def run(self) -> Verdict:
        for node in self.nodes:
            node.start()
        for work in self.plan.work:
            self.time.call_later(work.at, partial(self.workload.start, work))
        for fault in self.plan.faults:
            self.time.call_later(fault.at, partial(self._inject, fault))
            if isinstance(fault, Restore):
                self.time.call_later(fault.taken_at, partial(self.lost_disks.back_up, fault))
        try:
            self._run_until(self.plan.seconds)
            if not self._refused():
                self._heal()
                self._wait_until_idle()
                if self.plan.lasting_fault is not None:
                    self._check_progress(self.plan.lasting_fault)
                self._lose_all_power()
                self._until(RestCheck(self.cluster).poll, "at rest, a node still writes")
        except Violation as violation:
            # The disk may have been damaged at the very end of the storm.
            if violation.rule != "stuck" or not self._refused():
                self.env.report(violation)
        return self._verdict()

    # ------------------------------------------------------------ the storm

    def _inject(self, fault: Fault) -> None:
        if self.cluster.storm and not self.lost_disks.is_restoring:
            self.env.history.note(f"fault {type(fault).__name__}")
            inject(fault, self.cluster, self.lost_disks)

    def _run_until(self, seconds: float) -> None:
        while self.time.now() < seconds and self.time.step():
            self._raise_violation()
            if self._refused():
                return

    def _raise_violation(self) -> None:
        if self.env.violation is not None:
            raise self.env.violation

    def _refused(self) -> bool:
        """Return whether the only node has refused to start on a damaged disk, which is correct behaviour."""
        if len(self.nodes) == 1 and self.nodes[0].refused is not None:
            self.env.milestones.reach("refuses a damaged journal")
            return True
        return False

    # ------------------------------------------------------------ afterwards

    def _heal(self) -> None:
        self.env.history.note("the storm is over")
        self.cluster.storm = False
        self.cluster.endpoint.restart()
        self.cluster.heal_all()

    def _wait_until_idle(self) -> None:
        self._until(self._at_rest, "after the storm")
        self.env.services.check_at_rest()
        self._compare_tables()

    def _until(self, condition: Callable[[], bool], when: str) -> None:
        """Advance time until ``condition`` holds. Otherwise raise a "stuck" violation that quotes ``when``."""
        end, runs = self.time.now() + QUIET_SECONDS_MAX, self.env.services.scheduled_runs()
        while not condition():
            if (started := self.env.services.scheduled_runs()) > runs:
                end, runs = self.time.now() + QUIET_SECONDS_MAX, started
            next_poll = self.time.now() + POLL_INTERVAL_SECONDS
            while self.time.now() < next_poll:
                if self.time.now() > end or not self.time.step():
                    raise Violation("stuck", f"{QUIET_SECONDS_MAX} s {when}: {self._describe_unfinished()}")
                self._raise_violation()

    def _at_rest(self) -> bool:
        """Return whether all work has finished, and all replicas have caught up."""
        services = self.env.services
        if self.workload.finished:
            for node in self.nodes:
                node.report_deliveries()
        done = (
            self.workload.finished
            and services.are_schedules_over()
            and self._all_applied()
            and not services.unfinished()
            and (self.env.upgrade is None or self.env.upgrade.is_complete)
        )
        return done and self.lost_disks.has_recovered

    def _all_applied(self) -> bool:
        """Return whether every member of each group has applied all entries that any member has."""
        return all(
            self._has_applied(node, number) for number in self.env.groups for node in self.cluster.members(number)
        )

    def _has_applied(self, node: SimulatedNode, group: int) -> bool:
        if node.components is None:
            return False
        if group == LOG_GROUP:
            return node.components.public_log.applied_index == self.env.ledger.applied
        return node.processors[group].applied_index == self.env.services.applied(group)

    def _compare_tables(self) -> None:
        for node in self.nodes:
            for number, processor in enumerate(node.processors):
                self.env.services.compare(number, processor.applied_index, processor.storage, node.name)

    def _describe_unfinished(self) -> str:
        waiting = [number for number, client in self.workload.clients.items() if client.result is None]
        applied = [
            [*(processor.applied_index for processor in node.processors), node.components.public_log.applied_index]
            for node in self.nodes
            if node.components is not None
        ]
        producers = [number for number, producer in self.workload.producers.items() if not producer.idle]
        return f"calls {waiting}, producers {producers}, applied {applied}, {self.env.services.unfinished()[:5]}"

    def _check_progress(self, fault: LastingFault) -> None:
        self.env.history.note(f"lasting fault {type(fault).__name__}")
        inject(fault, self.cluster, self.lost_disks)
        self._until(ProgressCheck(fault, self.cluster, self.workload).poll, "after a lasting fault began")
        self.cluster.heal_all()
        self._wait_until_idle()

    def _lose_all_power(self) -> None:
        """Cut the power of all nodes, and check that no acknowledged result is lost."""
        self.env.history.note("all power is lost")
        for node in self.nodes:
            node.crash(Crash(0, node.number, power=True))
        self._until(lambda: self._all_applied() and self._all_led(), "after the loss of all power")
        for client in self.workload.clients.values():
            self._check_result(client)
        self._compare_tables()

    def _all_led(self) -> bool:
        """Return whether every partition and the public log has a leader."""
        led = all(self.cluster.leader(number) is not None for number in range(self.plan.settings.partitions))
        return led and any(node.components is not None and node.components.public_log.serves for node in self.nodes)

    def _check_result(self, client: Client) -> None:
        for node in self.cluster.members(client.partition):
            found = node.processors[client.partition].result(client.id)
            require(found == client.result, "one result", f"call {client.call.number} had {client.result}, now {found}")

    def _verdict(self) -> Verdict:
        env, violation = self.env, self.env.violation
        return Verdict(
            seed=self.plan.seed,
            steps=self.plan.steps,
            digest=env.history.digest,
            events=self.time.events,
            virtual_seconds=round(self.time.now(), 6),
            rule="" if violation is None else violation.rule,
            what="" if violation is None else violation.what,
            milestones=dict(sorted(env.milestones.reached.items())),
            last=env.history.last if violation is not None else [],
        )

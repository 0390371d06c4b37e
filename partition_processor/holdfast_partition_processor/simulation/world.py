"""A whole run: the plan is carried out on virtual time, then all is healed and everything must come to its end."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial

import msgspec

from holdfast_log.network.transport_memory import MemoryNetwork
from holdfast_log.simulation.chance import NetworkFaults
from holdfast_log.simulation.history import Violation, require
from holdfast_log.simulation.log_checks import GroupChecks
from holdfast_partition_processor.catalog.catalog import Settings as HandlerSettings
from holdfast_partition_processor.simulation.assembly import LOG_GROUP
from holdfast_partition_processor.simulation.client import Client
from holdfast_partition_processor.simulation.endpoint import Endpoint
from holdfast_partition_processor.simulation.faults import inject
from holdfast_partition_processor.simulation.lost_disks import LostDisks
from holdfast_partition_processor.simulation.node import SimulatedNode
from holdfast_partition_processor.simulation.plan import Crash, Fault, Plan, Restore
from holdfast_partition_processor.simulation.program import catalog
from holdfast_partition_processor.simulation.surroundings import Surroundings
from holdfast_partition_processor.simulation.workload import Workload

QUIET_SECONDS_MAX = 120.0
"""Within this time after the storm everything must have come to its end."""

LOOK_SECONDS = 0.01
"""How often it is asked whether all has come to its end: that costs more than most events."""

NOTICE_SECONDS = 0.0005
"""Until a node knows that a connection is there, or lost."""

LOGGERS = ("holdfast_log", "holdfast_partition_processor")


class Verdict(msgspec.Struct, frozen=True):
    """``rule`` and ``what`` are empty when every promise was kept."""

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
    """The same plan gives the same verdict, in any process."""
    with _silence():
        return World(plan).run()


@contextmanager
def _silence() -> Iterator[None]:
    """What the product logs is about faults that were meant."""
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
    def __init__(self, plan: Plan) -> None:
        self.plan = plan
        self.around = around = Surroundings(plan)
        self.time = around.time
        settings = plan.settings
        self.network = MemoryNetwork(self.time, notice_seconds=NOTICE_SECONDS)
        self.weather = NetworkFaults(self.network, partial(around.dice, "network"), settings.network_ms / 1000)
        self.calm()
        self.endpoint = self._make_endpoint()
        policy = HandlerSettings(
            inactivity_timeout_ms=settings.inactivity_timeout_ms,
            retry_initial_interval_ms=20,
            retry_max_interval_ms=200,
            retry_max_attempts=1_000_000,
        )
        self.catalog = catalog(policy)
        self.nodes = [
            SimulatedNode(around, number, self.endpoint, self.catalog, self.network, self._leading)
            for number in range(settings.nodes)
        ]
        for number in (*range(settings.partitions), LOG_GROUP):
            disks = {node.name: node.durable.group(number) for node in self.nodes}
            around.groups[number] = GroupChecks(number, disks, around.milestones)
        for node in self.nodes:
            node.on_exit = self._starter(node)
        self.workload = Workload(self)
        self.lost_disks = LostDisks(self)
        self.storm = True

    def _make_endpoint(self) -> Endpoint:
        around, dice = self.around, self.around.dice("endpoint")
        endpoint = Endpoint(
            self.time,
            dice,
            around.history,
            around.services,
            around.now_ms,
            lambda: around.settings.endpoint_ms * dice.random() / 500,
        )
        endpoint.suspends = around.settings.suspends
        return endpoint

    def run(self) -> Verdict:
        for node in self.nodes:
            node.start()
        for work in self.plan.work:
            self.time.call_later(work.at, partial(self.workload.begin, work))
        for fault in self.plan.faults:
            self.time.call_later(fault.at, partial(self._strike, fault))
            if isinstance(fault, Restore):
                self.time.call_later(fault.taken_at, partial(self.lost_disks.back_up, fault))
        try:
            self._go_on_until(self.plan.seconds)
            if not self._refused():
                self._heal()
                self._come_to_rest()
                self._lose_all_power()
        except Violation as violation:
            if violation.rule != "stuck" or not self._refused():  # its disk may have rotted at the storm's very end
                self.around.report(violation)
        return self._verdict()

    # ------------------------------------------------------------ the storm

    def calm(self) -> None:
        """The network is as bad as the settings say."""
        settings = self.plan.settings
        self.weather.loss, self.weather.doubling = settings.loss, settings.doubling
        self.weather.overtaking = settings.overtaking

    def jump_clock(self, node: SimulatedNode, ms: int) -> None:
        node.wall_offset_ms += ms

    def _strike(self, fault: Fault) -> None:
        if self.storm and not self.lost_disks.delicate:
            self.around.history.note(f"fault {type(fault).__name__}")
            inject(fault, self)

    def _starter(self, node: SimulatedNode) -> Callable[[float], None]:
        def start_again(down_seconds: float) -> None:
            self.time.call_later(down_seconds if self.storm else 0.05, node.start)

        return start_again

    def _leading(self, partition: int) -> SimulatedNode | None:
        for node in self.nodes:
            if node.parts is not None and node.processors[partition].is_leading:
                return node
        return None

    def _go_on_until(self, seconds: float) -> None:
        while self.time.now() < seconds and self.time.step():
            self._raise_violation()
            if self._refused():
                return

    def _raise_violation(self) -> None:
        if self.around.violation is not None:
            raise self.around.violation

    def _refused(self) -> bool:
        """A lone node whose disk rotted does not start again, and that is right."""
        if len(self.nodes) == 1 and self.nodes[0].refused is not None:
            self.around.milestones.reach("refuses a damaged journal")
            return True
        return False

    # ------------------------------------------------------------ afterwards

    def _heal(self) -> None:
        self.around.history.note("the storm is over")
        self.storm = False
        self.endpoint.restart()
        self.mend()

    def mend(self) -> None:
        """All machines are up, and reach each other."""
        self.weather.heal_all()
        for node in self.nodes:
            node.heal()
            node.start()

    def _come_to_rest(self) -> None:
        self._until(self._at_rest, "after the storm")
        self.around.services.check_at_rest()
        self._compare_tables()

    def _until(self, condition: Callable[[], bool], when: str) -> None:
        end = self.time.now() + QUIET_SECONDS_MAX
        while not condition():
            look_at = self.time.now() + LOOK_SECONDS
            while self.time.now() < look_at:
                if self.time.now() > end or not self.time.step():
                    raise Violation("stuck", f"{QUIET_SECONDS_MAX} s {when}: {self._what_is_left()}")
                self._raise_violation()

    def _at_rest(self) -> bool:
        done = self.workload.finished and self._all_applied() and not self.around.services.unfinished()
        return done and self.lost_disks.forgiven

    def _all_applied(self) -> bool:
        """Every member of a group has applied what any has."""
        return all(self._has_applied(node, number) for number in self.around.groups for node in self.members(number))

    def members(self, group: int) -> list[SimulatedNode]:
        """By the last membership that is committed anywhere; all nodes, as long as none is up."""
        cores = [node.parts.log.group(group).raft for node in self.nodes if node.parts is not None]
        if not cores:
            return self.nodes
        latest = max(cores, key=lambda raft: raft.commit_index)
        names = latest.configuration_at(latest.commit_index).members
        return [node for node in self.nodes if node.name in names]

    def _has_applied(self, node: SimulatedNode, group: int) -> bool:
        if node.parts is None:
            return False
        if group == LOG_GROUP:
            return node.parts.public_log.applied_index == self.around.ledger.applied
        return node.processors[group].applied_index == self.around.services.applied(group)

    def _compare_tables(self) -> None:
        for node in self.nodes:
            for number, processor in enumerate(node.processors):
                self.around.services.compare(number, processor.applied_index, processor.storage, node.name)

    def _what_is_left(self) -> str:
        waiting = [number for number, client in self.workload.clients.items() if client.result is None]
        applied = [
            [*(processor.applied_index for processor in node.processors), node.parts.public_log.applied_index]
            for node in self.nodes
            if node.parts is not None
        ]
        producers = [number for number, producer in self.workload.producers.items() if not producer.idle]
        return f"calls {waiting}, producers {producers}, applied {applied}, {self.around.services.unfinished()[:5]}"

    def _lose_all_power(self) -> None:
        """Nothing that anybody was told may be lost by it."""
        self.around.history.note("all power is lost")
        for node in self.nodes:
            node.crash(Crash(0, node.number, power=True))
        self._until(lambda: self._all_applied() and self._all_led(), "after the loss of all power")
        for client in self.workload.clients.values():
            self._check_result(client)
        self._compare_tables()

    def _all_led(self) -> bool:
        led = all(self._leading(number) is not None for number in range(self.plan.settings.partitions))
        return led and any(node.parts is not None and node.parts.public_log.serves for node in self.nodes)

    def _check_result(self, client: Client) -> None:
        for node in self.members(client.partition):
            found = node.processors[client.partition].result(client.id)
            require(found == client.result, "one result", f"call {client.call.number} had {client.result}, now {found}")

    def _verdict(self) -> Verdict:
        around, violation = self.around, self.around.violation
        return Verdict(
            seed=self.plan.seed,
            steps=self.plan.steps,
            digest=around.history.digest,
            events=self.time.events,
            virtual_seconds=round(self.time.now(), 6),
            rule="" if violation is None else violation.rule,
            what="" if violation is None else violation.what,
            milestones=dict(sorted(around.milestones.reached.items())),
            last=around.history.last if violation is not None else [],
        )

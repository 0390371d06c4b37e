"""The simulated cluster: its nodes, the network between them, and the endpoint that they share."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from itertools import permutations

from holdfast_log.network.transport_memory import MemoryNetwork, NarrowLink
from holdfast_log.simulation.chance import NetworkFaults
from holdfast_log.simulation.log_checks import GroupChecks
from holdfast_partition_processor.catalog.catalog import Settings as HandlerSettings
from holdfast_partition_processor.simulation.components import LOG_GROUP
from holdfast_partition_processor.simulation.endpoint import Endpoint
from holdfast_partition_processor.simulation.environment import Environment
from holdfast_partition_processor.simulation.node import SimulatedNode
from holdfast_partition_processor.simulation.plan import Plan
from holdfast_partition_processor.simulation.program import catalog

NOTICE_SECONDS = 0.0005
"""How long a node takes to notice that a connection was established or lost."""


class SimulatedCluster:
    """The nodes, network and endpoint of one simulation run, built from the plan's settings."""

    def __init__(self, plan: Plan) -> None:
        self.plan = plan
        self.env = env = Environment(plan)
        self.time = env.time
        settings = plan.settings
        self.network = MemoryNetwork(self.time, notice_seconds=NOTICE_SECONDS)
        self.network_faults = NetworkFaults(self.network, partial(env.rng, "network"), settings.network_ms / 1000)
        self.reset_network_faults()
        self.endpoint = self._make_endpoint()
        policy = HandlerSettings(
            inactivity_timeout_ms=settings.inactivity_timeout_ms,
            retry_initial_interval_ms=20,
            retry_max_interval_ms=200,
            retry_max_attempts=1_000_000,
        )
        self.catalog = catalog(policy)
        self.nodes = [
            SimulatedNode(
                env, number, self.endpoint, catalog=self.catalog, network=self.network, find_leader=self.leader
            )
            for number in range(settings.nodes)
        ]
        if settings.link_bytes_per_second is not None:
            for one, other in permutations(self.nodes, 2):
                self.network.narrow[one.name, other.name] = NarrowLink(settings.link_bytes_per_second)
        for number in (*range(settings.partitions), LOG_GROUP):
            disks = {node.name: node.durable.group(number) for node in self.nodes}
            env.groups[number] = GroupChecks(number, disks, env.milestones)
        for node in self.nodes:
            node.on_exit = self._restarter(node)
        self.storm = True
        """Whether the run is still in the phase in which faults are injected."""

    def leader(self, partition: int) -> SimulatedNode | None:
        """Return the first node that considers itself the partition's leader."""
        for node in self.nodes:
            if node.components is not None and node.processors[partition].is_leading:
                return node
        return None

    def members(self, group: int) -> list[SimulatedNode]:
        """Return the group's members by the latest committed configuration, or all nodes if none is running."""
        cores = [node.components.log.group(group).raft for node in self.nodes if node.components is not None]
        if not cores:
            return self.nodes
        latest = max(cores, key=lambda raft: raft.commit_index)
        names = latest.configuration_at(latest.commit_index).members
        return [node for node in self.nodes if node.name in names]

    def reset_network_faults(self) -> None:
        """Reset the rates of message loss, duplication and reordering to those of the settings."""
        settings = self.plan.settings
        self.network_faults.loss, self.network_faults.duplication = settings.loss, settings.duplication
        self.network_faults.reordering = settings.reordering

    def heal_all(self) -> None:
        """Heal all network partitions and disk faults, and start every node."""
        self.network_faults.heal_all()
        for node in self.nodes:
            node.heal()
            node.start()

    def _make_endpoint(self) -> Endpoint:
        env, rng = self.env, self.env.rng("endpoint")
        endpoint = Endpoint(
            self.time,
            rng,
            env.history,
            checks=env.services,
            clock_ms=env.now_ms,
            latency=lambda: env.settings.endpoint_ms * rng.random() / 500,
        )
        endpoint.suspends = env.settings.suspends
        return endpoint

    def _restarter(self, node: SimulatedNode) -> Callable[[float], None]:
        def restart(down_seconds: float) -> None:
            self.time.call_later(down_seconds if self.storm else 0.05, node.start)

        return restart

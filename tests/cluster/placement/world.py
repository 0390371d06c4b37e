"""A simulated cluster with real logs and reconcilers on virtual time, and in-memory metadata."""

from __future__ import annotations

from collections.abc import Collection

from holdfast_cluster.core.coordination.changes import Announce, Found, SetAlive, SetState
from holdfast_cluster.core.coordination.metadata import Addresses, ClusterView, DesiredPlacement, NodeState
from holdfast_cluster.core.placement.contact_watch import ContactWatch
from holdfast_cluster.core.placement.contacts import Contact, Contacts
from holdfast_cluster.core.placement.planner import plan
from holdfast_cluster.core.placement.reconciler import Reconciler, ReconcilerOptions
from holdfast_cluster.core.routing.router import Router
from holdfast_log.simulation.process import Process
from tests.cluster.placement.metadata_memory import MemoryMetadata
from tests.log.cluster import Cluster, Member

OPTIONS = ReconcilerOptions(replace_after_ms=20_000, steady_seconds=3.0)


class MemberHost:
    """Implements `ReplicaHost`."""

    def __init__(self, member: Member) -> None:
        self._member = member

    @property
    def hosted(self) -> Collection[int]:
        return list(self._member.tables)

    async def open_partition(self, partition: int) -> None:
        self._member.open(partition)

    async def drop_partition(self, partition: int) -> None:
        self._member.drop(partition)


class PlacementWorld:
    def __init__(self, founders: str = "abc", *, partitions: int = 6, replication: int = 3, seed: int = 1) -> None:
        self.cluster = Cluster(founders, partitions=partitions, seed=seed, start=False)
        self.metadata = MemoryMetadata(controller=founders[0])
        self.metadata.change(Found(0, partitions, replication))
        self.reconcilers: dict[str, Reconciler] = {}
        self.acknowledged: dict[int, list[bytes]] = {partition: [] for partition in range(partitions)}
        self._processes: dict[str, Process] = {}
        for name in founders:
            self.start(name)

    @property
    def view(self) -> ClusterView:
        return self.metadata.view

    def now_ms(self) -> int:
        return int(self.cluster.time.now() * 1000)

    # ------------------------------------------------------------ nodes

    def start(self, name: str) -> None:
        member = self.cluster.start(name)
        self.metadata.change(Announce(name, Addresses(f"{name}:5122", grpc=f"{name}:8081")))
        self.metadata.change(SetAlive(name, True, self.now_ms()))
        process = self._processes[name] = Process(
            self.cluster.time,
            name,
            job_seconds=lambda worker: 0.001,
            on_point=lambda point: None,
            report=self._report,
            on_ran=lambda: None,
        )

        def present() -> dict[str, Contact]:
            return {peer: Contact(boot, raft, link=1) for peer, (boot, raft) in member.log.connections().items()}

        contacts = Contacts()
        process.run(ContactWatch(contacts, present, self.metadata, Router(0, alone=False)).start)
        reconciler = self.reconcilers[name] = Reconciler(
            name,
            member.log,
            MemberHost(member),
            self.metadata,
            contacts=contacts,
            clock_ms=self.now_ms,
            current_steps={},
            options=OPTIONS,
        )
        process.run(reconciler.start)

    def crash(self, name: str) -> None:
        self._processes.pop(name).end()
        del self.reconcilers[name]
        self.cluster.crash(name)
        self.metadata.change(SetAlive(name, False, self.now_ms()))
        if self.metadata.controller == name:
            self.metadata.elect(min(self.reconcilers, default=""))

    def end(self) -> None:
        for process in self._processes.values():
            process.end()

    def drain(self, name: str) -> None:
        self.metadata.change(SetState(name, NodeState.DRAINING))

    def _report(self, error: BaseException) -> None:
        raise AssertionError("a reconciler failed") from error

    # ------------------------------------------------------------ partitions

    def propose(self, payload: bytes) -> None:
        """Propose the payload to every partition."""
        for partition, acknowledged in self.acknowledged.items():
            self.cluster.until(lambda partition=partition: self._takes(partition))  # type: ignore[misc]
            self.cluster.propose(payload, partition=partition)
            acknowledged.append(payload)

    def _takes(self, partition: int) -> bool:
        leader = self.cluster.leader(partition)
        return leader is not None and self.cluster.nodes[leader].group(partition).writable

    def settle(self, seconds_max: float = 60.0) -> None:
        """Run until every partition has exactly its desired hosts and leader."""
        self.cluster.until(self.is_settled, seconds_max)

    def is_settled(self) -> bool:
        placements = self.view.placements
        if len(placements) < self.view.partitions or self._plan():
            return False
        return all(
            list(self.cluster.hosts(partition)) == [name for name in self.cluster.nodes if name in desired.voters]
            and self.cluster.leader(partition) == desired.leader
            and self._voters(partition) == set(desired.voters)
            for partition, desired in placements.items()
        )

    def _plan(self) -> dict[int, DesiredPlacement]:
        return plan(self.view, now_ms=self.now_ms(), replace_after_ms=OPTIONS.replace_after_ms)

    def _voters(self, partition: int) -> set[str]:
        leader = self.cluster.leader(partition)
        assert leader is not None
        members = self.cluster.nodes[leader].group(partition).settled_members
        return set() if members is None or members.learners else set(members.voters.all())

    def check(self) -> None:
        """Check that every replica has all acknowledged entries."""
        for partition, acknowledged in self.acknowledged.items():
            self.cluster.settle(partition)
            for name, payloads in self.cluster.payloads(partition).items():
                assert payloads == acknowledged, (partition, name)

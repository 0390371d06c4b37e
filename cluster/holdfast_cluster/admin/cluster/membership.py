"""The cluster for its operators: who is there, who keeps what, and changes to it. Any node can be asked."""

from __future__ import annotations

import asyncio
import re
import time
from collections import Counter
from collections.abc import Iterable, Mapping

from holdfast_cluster.admin.cluster.findings import findings
from holdfast_cluster.admin.leader_requests import at_leader
from holdfast_cluster.admin.node_requests import AdminNode, AdminNodes, ask_others
from holdfast_cluster.config.rules import NODE_NAME
from holdfast_cluster.coordination.metadata import (
    REPLICATION_MAX,
    Addresses,
    DesiredPlacement,
    Metadata,
    NodeRow,
    NodeState,
    NotCoordinated,
    StaleView,
)
from holdfast_cluster.metrics.attention import Key, trouble_key
from holdfast_cluster.routing.admin_error import AdminError, InvalidRequest, LeaderGone, NotFound, Refused, Unavailable
from holdfast_log.types import NotLeader
from holdfast_partition_processor.model import tables as t
from holdfast_proto import admin_pb2 as pb

ANSWER_SECONDS_MAX = 3.0
"""For what a leader knows of its partition; one that does not answer is shown without a leader."""
RUNNING_COUNTED_MAX = 100_000
"""A status answer counts no further."""
STOPPED_SECONDS_MAX = 5.0
"""Until it is noticed that a node was stopped."""
ATTEMPTS_MAX = 5
"""When others change the rows at the same time."""

_STATES = {
    NodeState.ACTIVE: pb.ClusterNode.ACTIVE,
    NodeState.DRAINING: pb.ClusterNode.DRAINING,
    NodeState.REMOVED: pb.ClusterNode.REMOVED,
}
_FROM_STATES = {number: state for state, number in _STATES.items()}


class ClusterAdmin:
    def __init__(self, node: AdminNode) -> None:
        self._node = node

    # ------------------------------------------------------------ looking

    async def status(self) -> pb.ClusterStatus:
        try:
            metadata = await self._metadata()
        except Unavailable:
            if self._node.metadata is None:
                raise
            metadata = self._node.metadata
        view = metadata.view if metadata.view.founded else metadata.expected
        partitions = await asyncio.gather(*(self._ask(number) for number in range(self._node.router.partitions)))
        leads = Counter(partition.leader for partition in partitions)
        keeps = Counter(replica.node for partition in partitions for replica in partition.replicas)
        status = pb.ClusterStatus(
            cluster=self._node.cluster,
            controller=metadata.controller,
            replication=view.replication,
            nodes=[_node_message(row, leads[row.name], keeps[row.name]) for row in view.nodes.values()],
            partitions=partitions,
        )
        reconciler = self._node.reconciler
        replace_after_ms = reconciler.options.replace_after_ms if reconciler is not None else 0
        seen_by = {row.name: row.seen_by for row in view.nodes.values() if row.seen_by}
        status.findings.extend(
            findings(
                status, now_ms=_now_ms(), replace_after_ms=replace_after_ms, seen_by=seen_by, joining=metadata.joining
            )
        )
        return status

    async def problems(self) -> list[pb.Finding]:
        """Return the warnings and errors about nodes and partitions, the worst first."""
        try:
            status = await self.status()
        except Unavailable as error:
            return [pb.Finding(severity=pb.Finding.ERROR, message=str(error))]
        return [finding for finding in status.findings if finding.severity != pb.Finding.NOTE]

    async def _ask(self, number: int) -> pb.Partition:
        """What its leader says; nothing but the number when none does."""
        router, request = self._node.router, pb.PartitionRequest(partition=number)
        if not router.is_led(number):
            return pb.Partition(partition=number)
        try:
            async with asyncio.timeout(ANSWER_SECONDS_MAX):
                if router.alone:
                    return self.partition(request)
                answer = await at_leader(router, number, "GetPartition", request.SerializeToString())
                return pb.Partition.FromString(answer)
        except (AdminError, TimeoutError):
            return pb.Partition(partition=number)

    def partition(self, request: pb.PartitionRequest) -> pb.Partition:
        """Of a partition that this node leads."""
        number = self.check_partition(request.partition)
        assert self._node.log is not None, "it leads"
        replica = self._node.log.group(number)
        try:
            progress = replica.member_progress()
        except NotLeader as error:
            raise LeaderGone(error) from error
        voters = replica.members.voters.incoming
        storage, reconciler = self._node.processors[number].storage, self._node.reconciler
        return pb.Partition(
            partition=number,
            leader=self._node.name,
            term=replica.term,
            replicas=[
                pb.Replica(
                    node=name,
                    voter=name in voters,
                    alive=member.alive,
                    lag=max(0, replica.commit_index - member.match),
                    filled=member.filled,
                )
                for name, member in sorted(progress.items())
            ],
            last_index=replica.last_index,
            running_invocations=sum(1 for _ in storage.scan(t.RUNNING, b"", limit=RUNNING_COUNTED_MAX)),
            going_on=reconciler.going_on.get(number, "") if reconciler is not None else "",
        )

    # ------------------------------------------------------------ changing

    async def set_node_state(self, request: pb.SetNodeStateRequest) -> pb.ClusterNode:
        if request.state not in _FROM_STATES:
            raise InvalidRequest(f"state must be ACTIVE, DRAINING or REMOVED, got {request.state}")
        metadata, state = await self._metadata(), _FROM_STATES[request.state]
        row = metadata.view.nodes.get(request.node)
        if row is None and state is NodeState.ACTIVE:
            return await self._expect(metadata, request.node)
        if row is None:
            raise NotFound(f"there is no node {request.node[:80]!r}; there are {', '.join(metadata.view.nodes)}")
        if state is NodeState.DRAINING:
            self._check_others(metadata, request.node)
        elif state is NodeState.REMOVED and not request.force:
            await self._check_empty(metadata, row.name)
        try:
            await metadata.set_state(request.node, state)
        except NotCoordinated as error:
            raise Unavailable(str(error)) from error
        return _node_message(row, 0, 0, state)

    async def _expect(self, metadata: Metadata, name: str) -> pb.ClusterNode:
        if re.fullmatch(NODE_NAME, name) is None:
            raise InvalidRequest(f"node: {name[:80]!r} can't be the name of a node")
        try:
            await metadata.expect(name)
        except NotCoordinated as error:
            raise Unavailable(str(error)) from error
        return _node_message(NodeRow(name, Addresses(""), alive=False), 0, 0)

    def _check_others(self, metadata: Metadata, name: str) -> None:
        others = [row for row in metadata.view.nodes.values() if row.name != name]
        if not any(row.alive and row.state is NodeState.ACTIVE for row in others):
            raise Refused(f"{name} can't be drained: there is no other active node that could take what it keeps")

    async def _check_empty(self, metadata: Metadata, name: str) -> None:
        status = await self.status()
        kept = [each.partition for each in status.partitions if any(item.node == name for item in each.replicas)]
        if kept:
            raise Refused(
                f"{name} still keeps {len(kept)} of {len(status.partitions)} partitions: drain it first, or use "
                "force when it is lost for good"
            )
        deadline = time.monotonic() + STOPPED_SECONDS_MAX
        while (row := metadata.view.nodes[name]).alive or row.seen_by:
            if time.monotonic() > deadline:
                raise Refused(f"{name} is running: stop it first")
            await asyncio.sleep(0.1)

    async def configure(self, request: pb.ConfigureClusterRequest) -> pb.ClusterSettings:
        metadata = await self._metadata()
        if not request.HasField("replication"):
            return pb.ClusterSettings(replication=metadata.view.replication)
        if not 1 <= request.replication <= REPLICATION_MAX:
            raise InvalidRequest(f"replication: {request.replication}; 1 to {REPLICATION_MAX} are possible")
        try:
            await metadata.set_replication(request.replication)
        except NotCoordinated as error:
            raise Unavailable(str(error)) from error
        return pb.ClusterSettings(replication=request.replication)

    async def place_partition(self, request: pb.PlacePartitionRequest) -> pb.Partition:
        metadata, number = await self._metadata(), self.check_partition(request.partition)
        if not request.leader and not request.target and not request.balance:
            raise InvalidRequest("leader and target are empty: there is nothing to change")
        for _ in range(ATTEMPTS_MAX):
            view = metadata.view
            wish = view.placements.get(number)
            if wish is None:
                raise Unavailable(f"who keeps partition {number} is not known yet")
            try:
                await metadata.set_placements({number: _changed(wish, request, view.nodes)}, seen=view.version)
            except StaleView:
                await asyncio.sleep(0.1)  # until the newer one is here
            except NotCoordinated as error:
                raise Unavailable(str(error)) from error
            else:
                return await self._ask(number)
        raise Unavailable("the cluster is changing; try again")

    # ------------------------------------------------------------

    async def _metadata(self) -> Metadata:
        """A node that has just started is ready before it knows its cluster."""
        deadline = time.monotonic() + ANSWER_SECONDS_MAX
        while (metadata := self._node.metadata) is None or not metadata.view.founded:
            if time.monotonic() > deadline:
                raise Unavailable("this node does not know its cluster yet: most of the founding nodes must be up")
            await asyncio.sleep(0.05)
        return metadata

    def check_partition(self, number: int) -> int:
        if number >= self._node.router.partitions:
            raise InvalidRequest(f"partition: {number}; there are 0 to {self._node.router.partitions - 1}")
        return number


def _changed(
    wish: DesiredPlacement, request: pb.PlacePartitionRequest, nodes: Mapping[str, NodeRow]
) -> DesiredPlacement:
    voters, leader = set(wish.voters), request.leader or wish.leader
    listed = ", ".join(wish.voters)
    if request.target:
        there = request.source
        if there not in voters:
            raise InvalidRequest(f"source: {there[:80]!r} does not keep partition {request.partition}; {listed} do")
        if request.target in voters:
            raise InvalidRequest(f"target: {request.target} keeps partition {request.partition} already")
        row = nodes.get(request.target)
        if row is None or row.state is not NodeState.ACTIVE or not row.alive:
            raise Refused(f"target: {request.target[:80]!r} is not an active node that is there; see `holdfast nodes`")
        voters = voters - {there} | {request.target}
        leader = request.target if leader == there else leader
    if leader and leader not in voters:
        raise InvalidRequest(f"leader: {leader[:80]!r} does not keep partition {request.partition}; {listed} do")
    held = not request.balance and (bool(request.leader) or (wish.held and leader == wish.leader))
    return DesiredPlacement(tuple(sorted(voters)), leader, held)


def _node_message(row: NodeRow, leads: int, keeps: int, state: NodeState | None = None) -> pb.ClusterNode:
    return pb.ClusterNode(
        name=row.name,
        state=_STATES[state or row.state],
        alive=row.alive or bool(row.seen_by),
        since_ms=row.since_ms,
        zone=row.zone,
        fabric_address=row.addresses.fabric,
        http_address=row.addresses.http,
        grpc_address=row.addresses.grpc,
        admin_address=row.addresses.admin,
        leads=leads,
        keeps=keeps,
    )


def _now_ms() -> int:
    return time.time_ns() // 1_000_000


TROUBLES_OF_NODE = "TroublesOfNode"
"""Among the methods of `Administer`: what one node says of itself."""


async def cluster_troubles(node: AdminNode, others: AdminNodes | None) -> pb.ListTroublesResponse:
    """What needs somebody: every node says what it knows, and the same trouble is told once. ``others``: None on a
    cluster of one."""
    heard = await ask_others(node, others, TROUBLES_OF_NODE)
    said = [
        troubles_here(node),
        *(pb.ListTroublesResponse.FromString(each) for each in heard.values() if each is not None),
    ]
    return pb.ListTroublesResponse(
        troubles=merged(trouble for of_one in said for trouble in of_one.troubles),
        silent=[name for name, each in heard.items() if each is None],
    )


def troubles_here(node: AdminNode) -> pb.ListTroublesResponse:
    return pb.ListTroublesResponse(troubles=node.attention.troubles())


def merged(troubles: Iterable[pb.Trouble]) -> list[pb.Trouble]:
    """The worst kind first, then what has lasted longest."""
    found: dict[Key, pb.Trouble] = {}
    for trouble in troubles:
        key = trouble_key(trouble)
        known = found.get(key)
        if known is None:
            found[key] = trouble
            continue
        known.invocations += trouble.invocations
        known.schedules += trouble.schedules
        known.nodes.extend(trouble.nodes)
        if trouble.since_ms and (not known.since_ms or trouble.since_ms < known.since_ms):
            known.since_ms, known.reason, known.invocation_id = trouble.since_ms, trouble.reason, trouble.invocation_id
    return sorted(
        found.values(), key=lambda trouble: (trouble.kind, trouble.since_ms, trouble.service, trouble.handler)
    )

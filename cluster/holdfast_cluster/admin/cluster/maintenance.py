"""Durable snapshots, shorter logs and comparisons at an operator's wish. The first two happen by themselves too, see
`checkpoints`: this is for the moment before a backup, or when the disk runs short.

::

    any node ─▶ the partition's leader ─┬─▶ its own replica
                                        └─▶ the nodes of the others, all at once
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from typing import TypeVar

from holdfast_cluster.admin.leader_requests import UNKNOWN_METHOD
from holdfast_cluster.admin.node_requests import AdminNode, AdminNodes
from holdfast_cluster.routing.admin_error import AdminError, InvalidRequest, LeaderGone, NoRoom, Unavailable
from holdfast_log.node.replica import Replica
from holdfast_log.types import LogError, NotLeader
from holdfast_partition_processor.leader.processor import PartitionProcessor
from holdfast_partition_processor.model.command import FORMAT_VERSION
from holdfast_partition_processor.tables.errors import StoreError, StoreFull
from holdfast_proto import admin_pb2 as pb

TRIMMED_SECONDS_MAX = 20.0
"""For one flush of the journal, on a disk that is slow or full."""

LOOKS_MAX = 8
"""How often replicas are asked for the same entry: a busy one may be past it when the question comes."""
RATE_SECONDS = 0.1
"""For seeing how fast the log grows."""

A = TypeVar("A", pb.ReplicaSnapshot, pb.ReplicaTrim, pb.ReplicaDigest)
Upkeep = pb.SnapshotPartitionRequest | pb.TrimPartitionRequest | pb.VerifyPartitionRequest


class ReplicaUpkeep:
    def __init__(self, node: AdminNode) -> None:
        self.others: AdminNodes | None = None
        """None on a cluster of one."""
        self._node = node

    # ------------------------------------------------------------ as the leader, for all who keep the partition

    async def snapshot(self, request: pb.SnapshotPartitionRequest) -> pb.SnapshotPartitionResponse:
        async def of(name: str) -> pb.ReplicaSnapshot:
            if name == self._node.name:
                return await self.snapshot_here(request.partition)
            asked = pb.SnapshotPartitionRequest(partition=request.partition, node=name)
            return pb.ReplicaSnapshot.FromString(await self._ask(name, "SnapshotPartition", asked))

        names = self._keepers(request)
        replicas = [_of(name, of(name), pb.ReplicaSnapshot) for name in names]
        return pb.SnapshotPartitionResponse(replicas=await asyncio.gather(*replicas))

    async def trim(self, request: pb.TrimPartitionRequest) -> pb.TrimPartitionResponse:
        slowest, match = self._slowest(request.partition)
        up_to = min(match, request.up_to_index) if request.HasField("up_to_index") else match

        async def of(name: str) -> pb.ReplicaTrim:
            if name == self._node.name:
                trimmed = await self.trim_here(request.partition, up_to)
            else:
                asked = pb.TrimPartitionRequest(partition=request.partition, node=name, up_to_index=up_to)
                trimmed = pb.ReplicaTrim.FromString(await self._ask(name, "TrimPartition", asked))
            trimmed.held_back_by = held_back_by(trimmed, up_to, slowest if up_to == match else "")
            return trimmed

        replicas = [_of(name, of(name), pb.ReplicaTrim) for name in self._keepers(request)]
        return pb.TrimPartitionResponse(replicas=await asyncio.gather(*replicas))

    async def verify(self, request: pb.VerifyPartitionRequest) -> pb.VerifyPartitionResponse:
        names = sorted(self._replica(request.partition).members.members)
        for _ in range(LOOKS_MAX):
            index = await self._soon(request.partition)
            digests = [_of(name, self._digest_of(name, request.partition, index), pb.ReplicaDigest) for name in names]
            replicas = await asyncio.gather(*digests)
            if all(replica.digest or replica.failure for replica in replicas):
                break
        for replica in replicas:
            if not replica.digest and not replica.failure:
                replica.failure = f"it could not be looked at after entry {index}, as others were; try again"
        found = [replica.digest for replica in replicas if replica.digest]
        same = len(set(found)) == 1 and (len(found) > 1 or len(replicas) == 1)
        return pb.VerifyPartitionResponse(same=same, replicas=replicas)

    async def _soon(self, partition: int) -> int:
        """The entry that the log will have in a moment; the last one, if nothing happens."""
        replica = self._replica(partition)
        before = replica.last_index
        await asyncio.sleep(RATE_SECONDS)
        return replica.last_index + 3 * (replica.last_index - before)

    async def _digest_of(self, name: str, partition: int, index: int) -> pb.ReplicaDigest:
        if name == self._node.name:
            return await self.digest_here(partition, index)
        assert self._node.log is not None, "it leads the partition"
        if self._node.log.format_of(name) != FORMAT_VERSION and name in self._node.log.peers():
            return pb.ReplicaDigest(node=name, failure="it runs another release, which hashes rows differently")
        asked = pb.VerifyPartitionRequest(partition=partition, index=index)
        return pb.ReplicaDigest.FromString(await self._ask(name, "VerifyPartition", asked))

    def _keepers(self, request: pb.SnapshotPartitionRequest | pb.TrimPartitionRequest) -> list[str]:
        members = sorted(self._replica(request.partition).members.members)
        if request.node and request.node not in members:
            there = ", ".join(members)
            raise InvalidRequest(f"node: {request.node[:80]!r} does not keep partition {request.partition}; {there} do")
        return [request.node] if request.node else members

    def _slowest(self, partition: int) -> tuple[str, int]:
        """Whoever has least of the log among those that are there, and up to which entry: what it lacks it is to find
        in the others' logs. Who is away is sent a snapshot when it is back, if need be."""
        replica = self._replica(partition)
        try:
            progress = replica.member_progress()
        except NotLeader as error:
            raise LeaderGone(error) from error
        match, name = min((member.match, name) for name, member in progress.items() if member.alive)
        return name, match

    async def _ask(self, name: str, method: str, request: Upkeep) -> bytes:
        assert self.others is not None, "one of them keeps the partition"
        return await self.others.ask(name, request.partition, method, request.SerializeToString())

    # ------------------------------------------------------------ as one of those who keep it

    async def here(self, method: str, request: bytes) -> bytes:
        """What the leader on another node asks of this one. Raises AdminError."""
        if method == "SnapshotPartition":
            return (
                await self.snapshot_here(pb.SnapshotPartitionRequest.FromString(request).partition)
            ).SerializeToString()
        if method == "TrimPartition":
            trim = pb.TrimPartitionRequest.FromString(request)
            return (await self.trim_here(trim.partition, trim.up_to_index)).SerializeToString()
        if method == "VerifyPartition":
            verify = pb.VerifyPartitionRequest.FromString(request)
            return (await self.digest_here(verify.partition, verify.index)).SerializeToString()
        raise InvalidRequest(f"{UNKNOWN_METHOD} {method[:80]!r}")

    async def snapshot_here(self, partition: int) -> pb.ReplicaSnapshot:
        processor = self._processor(partition)
        try:
            index = await processor.save()
        except StoreFull as error:
            raise NoRoom(str(error)) from error
        except (StoreError, LogError) as error:
            raise Unavailable(str(error)) from error
        return pb.ReplicaSnapshot(node=self._node.name, index=index, size_bytes=processor.file_bytes)

    async def digest_here(self, partition: int, index: int) -> pb.ReplicaDigest:
        """Without a digest when the tables were past that entry."""
        try:
            found = await self._processor(partition).digest(index)
        except (StoreError, LogError) as error:
            raise Unavailable(str(error)) from error
        if found is None:
            return pb.ReplicaDigest(node=self._node.name)
        return pb.ReplicaDigest(node=self._node.name, index=found.index, rows=found.rows, digest=found.digest)

    async def trim_here(self, partition: int, up_to_index: int) -> pb.ReplicaTrim:
        snapshot_index, replica = self._processor(partition).durable_index, self._replica(partition)
        from_index, up_to = replica.first_index, min(up_to_index, snapshot_index)
        freed_bytes = replica.trim_now(up_to)
        deadline = time.monotonic() + TRIMMED_SECONDS_MAX
        while freed_bytes and replica.first_index <= up_to:  # until the journal says so
            if time.monotonic() > deadline:
                raise Unavailable("the journal takes nothing at the moment; it is trimmed when it does")
            await asyncio.sleep(0.01)
        return pb.ReplicaTrim(
            node=self._node.name,
            from_index=from_index,
            first_index=replica.first_index,
            freed_bytes=freed_bytes,
            snapshot_index=snapshot_index,
            last_index=replica.last_index,
        )

    def _processor(self, partition: int) -> PartitionProcessor:
        processor = self._node.processors.get(partition)
        if processor is None:
            raise Unavailable(f"{self._node.name} does not keep partition {partition} yet, or no longer")
        return processor

    def _replica(self, partition: int) -> Replica:
        assert self._node.log is not None, "a node without a log has no processors"
        return self._node.log.group(partition)


async def _of(name: str, work: Awaitable[A], kind: Callable[..., A]) -> A:
    """One that fails does not hide what the others did."""
    try:
        return await work
    except LeaderGone:
        raise
    except AdminError as error:
        return kind(node=name, failure=error.message)


def held_back_by(trimmed: pb.ReplicaTrim, up_to_index: int, slowest: str) -> str:
    """Why a log still has entries. ``slowest`` lacks what comes after ``up_to_index``; nobody: it was asked for."""
    left = trimmed.last_index + 1 - trimmed.first_index
    if left <= 0:
        return ""
    if trimmed.snapshot_index <= up_to_index:
        return f"the newest snapshot ends at {trimmed.snapshot_index}"
    return (
        f"{slowest} has the log only up to {up_to_index}"
        if slowest
        else f"no more than up to {up_to_index} was asked for"
    )

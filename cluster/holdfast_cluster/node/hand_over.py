"""Delays a planned change of leader until the partition's requests to apps have ended; see `request_hold`.

A failover, and the log's own transfers away from a bad disk, don't ask here.
"""

from __future__ import annotations

import asyncio

from holdfast_cluster.admin.node_core import NodeCore
from holdfast_log.network.messages import SpaceLevel
from holdfast_partition_processor.leader.processor import PartitionProcessor
from holdfast_partition_processor.model.command import AttemptFailed, Effects

GRACE_SHARE = 0.8
"""The share of ``node.stop_grace`` for the wait. In the rest, the next leader answers this node's clients."""
WAIT_SECONDS_MAX = 30.0
"""Limits the wait under a long grace, because one slow step holds up the partition's other requests."""
POLL_SECONDS = 0.02


class HandOvers:
    def __init__(self, core: NodeCore, grace_seconds: float) -> None:
        self._core = core
        self._seconds_max = min(GRACE_SHARE * grace_seconds, WAIT_SECONDS_MAX)

    def prepare(self, partition: int) -> bool:
        """Hold back the partition's further requests, and return whether to hand it over now. If not, ask again."""
        log, processor = self._core.log, self._core.processors.get(partition)
        if processor is None or not processor.is_leading or log.group(partition).alone:
            return True
        invoker = self._core.invokers[partition]
        if invoker.hold_requests() >= self._seconds_max:
            return True
        if log.disks.judge.is_bad or log.space.level >= SpaceLevel.FULL:
            return True  # The results might not be stored, and all other work suffers meanwhile.
        return not (invoker.has_open_requests() or self._has_unstored_response(processor))

    async def retire(self) -> float:
        """Hand over each partition as soon as it is ready. Return how many seconds of the grace that has used."""
        loop, kept = asyncio.get_running_loop(), None
        began = loop.time()
        while True:
            waited = loop.time() - began
            busy = {each for each in self._core.processors if not self.prepare(each) and waited < self._seconds_max}
            if busy != kept:
                self._core.log.retire(keeping=(kept := busy))
            if not busy:
                return waited
            await asyncio.sleep(POLL_SECONDS)

    def _has_unstored_response(self, processor: PartitionProcessor) -> bool:
        """An attempt is over once its last command is accepted, but a transfer drops those that are not in the log."""
        apps = {name for name, each in self._core.catalog.deployments.items() if each.is_request_response}
        for command in processor.unapplied() if apps else ():
            if isinstance(command, Effects | AttemptFailed) and (row := processor.invocation(command.id)) is not None:
                pin = command.deployment if isinstance(command, Effects) else ""
                if (pin or row.deployment) in apps:
                    return True
        return False

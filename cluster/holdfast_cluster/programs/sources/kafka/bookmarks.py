"""Keeps the cluster's copy of a subscription's bookmarks up to date; `start_offset` explains their purpose.

A bookmark records how far the subscription has read one Kafka partition. It outlives the consumer group's offset, which
Kafka may delete.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from itertools import count

import grpc.aio

from holdfast_cluster.programs.sources.feed import Blocker
from holdfast_cluster.programs.sources.kafka.broker import TopicPartitionId
from holdfast_proto import admin_pb2 as pb

SAVE_INTERVAL_SECONDS = 2.0
SAVES_PER_CHECK = 5
"""Even without a change, every so many saves reach the cluster, so that an idle reader notices a restore."""

Sync = Callable[[pb.SyncKafkaBookmarksRequest], Awaitable[pb.KafkaBookmarks]]
"""Sends the request. Raises AioRpcError."""


class Bookmarks:
    """The bookmarks of one subscription."""

    def __init__(self, subscription: str, sync: Sync) -> None:
        self.blocker = Blocker(subscription)
        self.initial: Sequence[pb.KafkaBookmark] | None = None
        """Where the subscription starts if the cluster has no bookmarks for it yet; None until Kafka has been asked."""
        self.is_restored = False
        """Whether the cluster was restored or recovered since the first exchange. Nothing is saved until `reset`."""
        self.other_groups: Sequence[pb.KafkaGroup] = ()
        """After the first exchange of a subscription that has read nothing: the groups that have read its topic."""
        self.kafka_cluster = ""
        """Once this is the id of the Kafka cluster, each exchange claims the subscription's group for its namespace."""
        self.group_holder = ""
        """The subscription of another namespace for which the latest claim was refused."""
        self._history: int | None = None
        self._subscription = subscription
        self._sync = sync
        self._saved: dict[TopicPartitionId, pb.KafkaBookmark] = {}
        self._lock = asyncio.Lock()

    def reset(self) -> None:
        """Prepare for a new group member, which has no bookmarks of its own yet."""
        self.is_restored, self._history, self._saved = False, None, {}

    async def exchange(
        self, own: Mapping[TopicPartitionId, pb.KafkaBookmark]
    ) -> dict[TopicPartitionId, pb.KafkaBookmark] | None:
        """Save this process's bookmarks and return those of all processes; None if the cluster does not answer, or
        was restored."""
        assert self.initial is not None, "the first request decides where the subscription starts"
        async with self._lock:
            changed = self._changed(own)
            request = pb.SyncKafkaBookmarksRequest(
                subscription=self._subscription,
                initial=self.initial,
                changed=changed.values(),
                history=self._history,
                kafka_cluster=self.kafka_cluster,
            )
            try:
                stored = await self._sync(request)
            except grpc.aio.AioRpcError as error:
                self.blocker.set(f"the cluster does not store its bookmarks: {error.details()}")
                return None
            self.blocker.clear()
            if self._history not in (None, stored.history):
                self.is_restored = True
                return None
            self._history, self.other_groups = stored.history, stored.other_groups
            self.group_holder = stored.group_holder
            self._saved.update(changed)
            self.initial = ()  # the cluster has its bookmarks now, and would ignore these
            return {(each.topic, each.partition): each for each in stored.bookmarks}

    async def save(self, own: Mapping[TopicPartitionId, pb.KafkaBookmark]) -> bool:
        """Save this process's bookmarks if any has changed, and return whether the cluster has them."""
        return not self._changed(own) or await self.exchange(own) is not None

    async def save_regularly(self, own: Mapping[TopicPartitionId, pb.KafkaBookmark]) -> None:
        """Save until cancelled."""
        for number in count(1):
            await asyncio.sleep(SAVE_INTERVAL_SECONDS)
            if number % SAVES_PER_CHECK or self._history is None:
                await self.save(own)
            else:
                await self.exchange(own)

    def _changed(self, own: Mapping[TopicPartitionId, pb.KafkaBookmark]) -> dict[TopicPartitionId, pb.KafkaBookmark]:
        return {tp: each for tp, each in dict(own).items() if each != self._saved.get(tp)}

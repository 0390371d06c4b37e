"""Keeps the cluster's copy of a subscription's bookmarks up to date; `start_offset` explains their purpose.

A bookmark records how far the subscription has read one Kafka partition. It outlives the consumer group's offset, which
Kafka may delete.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence

import grpc.aio

from holdfast_cluster.sources.feed import Blocker
from holdfast_cluster.sources.kafka.broker import TopicPartitionId
from holdfast_proto import admin_pb2 as pb

SAVE_INTERVAL_SECONDS = 2.0

Sync = Callable[[pb.SyncKafkaBookmarksRequest], Awaitable[pb.KafkaBookmarks | None]]
"""Sends the request. Returns None if the cluster runs a release without bookmarks; raises AioRpcError."""


class Bookmarks:
    """The bookmarks of one subscription."""

    def __init__(self, subscription: str, sync: Sync) -> None:
        self.blocker = Blocker(subscription)
        self.initial: Sequence[pb.KafkaBookmark] | None = None
        """Where the subscription starts if the cluster has no bookmarks for it yet; None until Kafka has been asked."""
        self._subscription = subscription
        self._sync = sync
        self._saved: dict[TopicPartitionId, pb.KafkaBookmark] = {}
        self._lock = asyncio.Lock()

    async def exchange(
        self, own: Mapping[TopicPartitionId, pb.KafkaBookmark]
    ) -> dict[TopicPartitionId, pb.KafkaBookmark] | None:
        """Save this process's bookmarks and return those of all processes; None if the cluster does not answer."""
        assert self.initial is not None, "the first request decides where the subscription starts"
        async with self._lock:
            changed = self._changed(own)
            request = pb.SyncKafkaBookmarksRequest(
                subscription=self._subscription, initial=self.initial, changed=changed.values()
            )
            try:
                stored = await self._sync(request)
            except grpc.aio.AioRpcError as error:
                self.blocker.set(f"the cluster does not store its bookmarks: {error.details()}")
                return None
            self.blocker.clear()
            if stored is None:
                return {(each.topic, each.partition): each for each in (*self.initial, *own.values())}
            self._saved.update(changed)
            self.initial = ()  # the cluster has its bookmarks now, and would ignore these
            return {(each.topic, each.partition): each for each in stored.bookmarks}

    async def save(self, own: Mapping[TopicPartitionId, pb.KafkaBookmark]) -> None:
        """Save this process's bookmarks if any has changed."""
        if self._changed(own):
            await self.exchange(own)

    async def save_regularly(self, own: Mapping[TopicPartitionId, pb.KafkaBookmark]) -> None:
        """Save until cancelled."""
        while True:
            await asyncio.sleep(SAVE_INTERVAL_SECONDS)
            await self.save(own)

    def _changed(self, own: Mapping[TopicPartitionId, pb.KafkaBookmark]) -> dict[TopicPartitionId, pb.KafkaBookmark]:
        return {tp: each for tp, each in dict(own).items() if each != self._saved.get(tp)}

"""The way of a source to the cluster: connections for its feeds, and what is registered there."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterable, Iterator
from typing import Any

import grpc
import grpc.aio

from holdfast._client.credentials import Credentials, authorized, open_channel
from holdfast._client.ingress import CHANNEL_OPTIONS, IngressConnection
from holdfast_cluster.sources.feed import Trouble
from holdfast_cluster.sources.kafka.subscription import Plan, Subscription, subscription_of
from holdfast_proto import admin_pb2 as pb
from holdfast_proto import endpoint_pb2
from holdfast_proto.admin_pb2_grpc import AdminStub
from holdfast_proto.text import Unreadable

logger = logging.getLogger(__name__)

FEEDS_PER_CONNECTION = 200
"""A node takes some hundred streams on one."""
ANSWER_SECONDS_MAX = 10.0
AGAIN_SECONDS = 1.0


class ClusterClient:
    """Belongs to one event loop."""

    def __init__(self, address: str, credentials: Credentials) -> None:
        """Raises OSError when files that are named can't be read, ValueError for what is no address."""
        self.address = address
        self._credentials = credentials
        self._channel = open_channel(address, CHANNEL_OPTIONS, credentials)
        self._admin: Any = AdminStub(authorized(self._channel, credentials))
        self._connections: list[IngressConnection] = []
        self._feeds = 0
        self._trouble = Trouble(address)
        self._plan = Plan({}, ())  # as it was last heard

    def connection(self) -> IngressConnection:
        """For one more feed."""
        if self._feeds % FEEDS_PER_CONNECTION == 0:
            self._connections.append(IngressConnection(self.address, self._credentials))
        self._feeds += 1
        return self._connections[-1]

    async def is_keyed(self, service: str, trouble: Trouble) -> bool:
        """Waits until the service is registered."""
        waits = False
        while True:
            try:
                found = await self.ask("GetService", pb.GetServiceRequest(name=service))
                if waits:  # else the trouble is another one, which goes on
                    trouble.is_over()
                return bool(found.manifest.type != endpoint_pb2.SERVICE)
            except grpc.aio.AioRpcError as error:
                trouble.begins(f"{self.address}: {error.details()}")
                waits = True
            await asyncio.sleep(AGAIN_SECONDS)

    async def plan(self) -> Plan:
        """What the cluster keeps for `holdfast kafka`; while it can't be asked, as it was last heard."""
        try:
            found = await self.ask("GetKafkaPlan", pb.GetKafkaPlanRequest())
        except grpc.aio.AioRpcError as error:
            self._trouble.begins(f"the cluster's subscriptions are not known: {error.details()}")
            return self._plan
        self._trouble.is_over()
        clusters = {item.name: dict(item.properties) for item in found.clusters}
        self._plan = Plan(clusters, tuple(_readable(found.subscriptions)))
        return self._plan

    async def sync_bookmarks(self, request: pb.SyncKafkaBookmarksRequest) -> pb.KafkaBookmarks | None:
        """Return the stored bookmarks, or None while the cluster runs a release without them. Raises AioRpcError."""
        try:
            found: pb.KafkaBookmarks = await self.ask("SyncKafkaBookmarks", request)
        except grpc.aio.AioRpcError as error:
            # The second code comes from a new node when the leader of partition 0 is an old one.
            if error.code() in (grpc.StatusCode.UNIMPLEMENTED, grpc.StatusCode.FAILED_PRECONDITION):
                return None
            raise
        return found

    async def report(self, request: pb.ReportSourcesRequest) -> None:
        """Send the state of this process's sources. Raises AioRpcError."""
        await self.ask("ReportSources", request)

    async def ask(self, method: str, request: Any) -> Any:
        """Of the Admin service. Raises AioRpcError."""
        return await getattr(self._admin, method)(request, timeout=ANSWER_SECONDS_MAX)

    async def close(self) -> None:
        for connection in self._connections:
            await connection.close()
        await self._channel.close()


def _readable(subscriptions: Iterable[pb.KafkaSubscription]) -> Iterator[Subscription]:
    for item in subscriptions:
        try:
            yield subscription_of(item.id, item.source, item.sink, dict(item.options))
        except Unreadable as error:  # it was checked when it came; so a newer release took it
            logger.debug("subscription %s is not understood: %s", item.id, error)

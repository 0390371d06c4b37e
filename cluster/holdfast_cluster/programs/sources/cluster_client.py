"""A source's client of the cluster: ingress connections for its feeds, and the admin requests that it needs.

A source is a program that starts an invocation for each Kafka record or outbox row. A feed (`feed.Feed`) delivers one
numbered sequence of records to the cluster in order. A bookmark is the cluster's copy of how far a Kafka partition was
read, and a `Blocker` holds and logs the reason why something is stuck.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterable, Iterator
from typing import Any

import grpc
import grpc.aio

from holdfast._client.channels import LastingChannel, authorized
from holdfast._client.credentials import Credentials, named_namespace
from holdfast._client.ingress import CHANNEL_OPTIONS, IngressConnection
from holdfast_cluster.core.config.kafka_subscription import Plan, Subscription, subscription_of
from holdfast_cluster.programs.sources.feed import Blocker
from holdfast_proto import admin_pb2 as pb
from holdfast_proto import endpoint_pb2
from holdfast_proto.admin_pb2_grpc import AdminStub
from holdfast_proto.names.namespaces import NAMESPACE_HEADER, NAMESPACE_VARIABLE
from holdfast_proto.network.connect_failures import with_cause
from holdfast_proto.notation.text import Unreadable

logger = logging.getLogger(__name__)

FEEDS_PER_CONNECTION = 200
"""Each feed is one HTTP/2 stream, and a node accepts a few hundred streams per connection."""
REQUEST_SECONDS_MAX = 10.0
RETRY_SECONDS = 1.0


class ClusterClient:
    """The connections of one source process. It must be used from a single event loop."""

    def __init__(self, address: str, credentials: Credentials) -> None:
        """Raise `OSError` if a credentials file can't be read, and `ValueError` if the address is malformed."""
        self.address = address
        self._credentials = credentials
        self._channel = LastingChannel(address, CHANNEL_OPTIONS, credentials)
        self._stubs: dict[grpc.aio.Channel, Any] = {}
        self._connections: list[IngressConnection] = []
        self._feeds = 0
        self._blocker = Blocker(address)
        self._plan = Plan({}, ())  # The most recent response.

    @property
    def _admin(self) -> Any:
        if (channel := self._channel.current()) not in self._stubs:
            self._stubs = {channel: AdminStub(authorized(channel, self._credentials))}
        return self._stubs[channel]

    def reason_of(self, error: grpc.aio.AioRpcError) -> str:
        """Say why one of this client's requests has failed."""
        return with_cause(error.details() or "", has_tls=self._channel.is_secure)

    def connection(self) -> IngressConnection:
        """Return a connection for one more feed."""
        if self._feeds % FEEDS_PER_CONNECTION == 0:
            self._connections.append(IngressConnection(self.address, self._credentials))
        self._feeds += 1
        return self._connections[-1]

    async def is_keyed(self, service: str, blocker: Blocker) -> bool:
        """Return whether the service's handlers need a key, waiting until the service is registered.

        It also waits if only the token has chosen a namespace, since the reader would join the default one's group.
        """
        has_failed = False
        while True:
            try:
                call = self._admin.GetService(pb.GetServiceRequest(name=service), timeout=REQUEST_SECONDS_MAX)
                found = await call
                namespace = (await call.trailing_metadata()).get(NAMESPACE_HEADER)
                if namespace in (None, named_namespace(self._credentials)):
                    if has_failed:  # Otherwise the blocker has a different cause, which may persist.
                        blocker.clear()
                    return bool(found.manifest.type != endpoint_pb2.SERVICE)
                blocker.set(
                    f"the names of consumer groups depend on the namespace: set {NAMESPACE_VARIABLE}={namespace}"
                )
            except grpc.aio.AioRpcError as error:
                blocker.set(f"{self.address}: {self.reason_of(error)}")
            has_failed = True
            await asyncio.sleep(RETRY_SECONDS)

    async def plan(self) -> Plan:
        """Return the stored Kafka clusters and subscriptions, or the last known ones if the request fails."""
        try:
            found = await self._call_admin("GetKafkaPlan", pb.GetKafkaPlanRequest())
        except grpc.aio.AioRpcError as error:
            self._blocker.set(f"the cluster's subscriptions can't be fetched: {self.reason_of(error)}")
            return self._plan
        self._blocker.clear()
        clusters = {item.name: dict(item.properties) for item in found.clusters}
        self._plan = Plan(clusters, tuple(_parse_subscriptions(found.subscriptions)))
        return self._plan

    async def sync_bookmarks(self, request: pb.SyncKafkaBookmarksRequest) -> pb.KafkaBookmarks:
        """Return the stored bookmarks. Raises AioRpcError."""
        found: pb.KafkaBookmarks = await self._call_admin("SyncKafkaBookmarks", request)
        return found

    async def report(self, request: pb.ReportSourcesRequest) -> None:
        """Send the state of this process's sources. Raises AioRpcError."""
        await self._call_admin("ReportSources", request)

    async def _call_admin(self, method: str, request: Any) -> Any:
        """Call a method of the Admin service. Raise `AioRpcError` if it fails."""
        return await getattr(self._admin, method)(request, timeout=REQUEST_SECONDS_MAX)

    async def close(self) -> None:
        for connection in self._connections:
            await connection.close()
        await self._channel.close()


def _parse_subscriptions(subscriptions: Iterable[pb.KafkaSubscription]) -> Iterator[Subscription]:
    for item in subscriptions:
        try:
            yield subscription_of(item.id, item.source, item.sink, dict(item.options))
        except Unreadable as error:  # It was validated when it was stored, so a newer release must have stored it.
            logger.debug("subscription %s can't be parsed: %s", item.id, error)

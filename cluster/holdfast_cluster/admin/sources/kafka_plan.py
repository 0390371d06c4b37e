"""Stores the Kafka clusters and subscriptions that `holdfast kafka` reads, as documents of partition 0.

A subscription's *sink* is the handler that its records are sent to.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator, Mapping

from holdfast_cluster.admin.commands import submit_command
from holdfast_cluster.admin.sources.kafka_bookmarks import other_groups
from holdfast_cluster.core.config.kafka_groups import group_warnings
from holdfast_cluster.core.config.kafka_subscription import (
    COMMANDS,
    GROUP,
    Subscription,
    check_own_options,
    cluster_of,
    subscription_of,
)
from holdfast_cluster.core.routing.admin_error import InvalidRequest, NotFound, Refused
from holdfast_partition_processor.catalog.catalog import Catalog, CatalogError
from holdfast_partition_processor.leader.processor import PartitionProcessor
from holdfast_partition_processor.machine.deployments import CATALOG_PARTITION
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.command import PutDocument
from holdfast_proto import admin_pb2 as pb
from holdfast_proto.names.namespaces import SEPARATOR, local_name, namespace_of, qualify
from holdfast_proto.notation.text import Unreadable

ENTRIES_MAX = 10_000
ENTRY_BYTES_MAX = 64 * 1024
_CLUSTER, _SUBSCRIPTION = "kafka/cluster/", "kafka/subscription/"


class KafkaAdmin:
    """Reads and changes the *plan*, the stored Kafka clusters and subscriptions, on the leader of partition 0."""

    def __init__(self, processors: Mapping[int, PartitionProcessor], catalog: Callable[[], Catalog]) -> None:
        self._processors = processors
        self._catalog = catalog
        self._lock = asyncio.Lock()

    def plan(self) -> pb.KafkaPlan:
        """Return all stored clusters and subscriptions."""
        found, storage = pb.KafkaPlan(), self._processors[CATALOG_PARTITION].storage
        for name, content in storage.scan(t.DOCUMENTS, b"", _CLUSTER.encode()):
            if name.startswith(_CLUSTER.encode()):
                found.clusters.append(pb.KafkaCluster.FromString(content))
            elif name.startswith(_SUBSCRIPTION.encode()):
                found.subscriptions.append(pb.KafkaSubscription.FromString(content))
        return found

    async def change(self, request: pb.ChangeKafkaPlanRequest) -> pb.KafkaPlan:
        """Apply one change, and return the entry that was stored, if any. Raises AdminError."""
        async with self._lock:
            plan = self.plan()
            clusters = {item.name: item for item in plan.clusters}
            subscriptions = {item.id: item for item in plan.subscriptions}
            match request.WhichOneof("change"):
                case "put_cluster":
                    cluster = _checked_cluster(request.put_cluster)
                    if request.create and cluster.name in clusters:
                        raise Refused(f"there is a Kafka cluster {cluster.name!r} already")
                    await self._store(_CLUSTER + cluster.name, cluster.SerializeToString(), len(clusters))
                    return pb.KafkaPlan(clusters=[cluster])
                case "remove_cluster":
                    name = request.remove_cluster
                    if name not in clusters:
                        raise NotFound(f"there is no Kafka cluster {name[:80]!r}")
                    users = [id for id, item in subscriptions.items() if _cluster_of(item) == name]
                    if users and not request.force:
                        raise Refused(f"{name!r} is used by {len(users)} subscriptions, such as {users[0]}; use force")
                    await self._store(_CLUSTER + name, None)
                case "put_subscription":
                    subscription = request.put_subscription
                    _check_no_commands(subscription.options)
                    self._check_sink(namespace_of(subscription.id), _parsed(subscription))
                    if request.create and subscription.id in subscriptions:
                        raise Refused(f"there is a subscription {subscription.id!r} already")
                    warnings = list(self._warnings(subscription, plan))
                    content = subscription.SerializeToString()
                    await self._store(_SUBSCRIPTION + subscription.id, content, len(subscriptions))
                    return pb.KafkaPlan(subscriptions=[subscription], warnings=warnings)
                case "remove_subscription":
                    if request.remove_subscription not in subscriptions:
                        raise NotFound(f"there is no subscription {request.remove_subscription[:80]!r}")
                    await self._store(_SUBSCRIPTION + request.remove_subscription, None)
                case _:
                    raise InvalidRequest("there is no change in this request")
            return pb.KafkaPlan()

    def _warnings(self, new: pb.KafkaSubscription, plan: pb.KafkaPlan) -> Iterator[str]:
        """Yield the warnings about a subscription that is about to enter the plan."""
        namespace, parsed, cluster = namespace_of(new.id), _parsed(new), _cluster_of(new)
        try:
            check_own_options(parsed.options)
        except Unreadable as error:
            yield f"readers will not start, because {error}"
        for stored in plan.subscriptions:
            group = stored.options.get(GROUP, local_name(stored.id))
            if stored.id == new.id:
                if group != parsed.group:
                    yield f"the subscription leaves the position of the group {group!r} for that of {parsed.group!r}"
            elif (namespace_of(stored.id), stored.source, group) == (namespace, new.source, parsed.group):
                yield f"{local_name(stored.id)} has the group {group!r} too, so each gets only some of the records"
        properties = next((dict(each.properties) for each in plan.clusters if each.name == cluster), {})
        others = other_groups(self._processors[CATALOG_PARTITION], qualify(namespace, parsed.name))
        yield from group_warnings(parsed, properties, others)

    async def _store(self, name: str, content: bytes | None, others: int = 0) -> None:
        """Store a document, or delete it if ``content`` is None. ``others`` counts the existing ones of its kind."""
        if len(name.encode()) > t.DOCUMENT_NAME_BYTES_MAX or not name.replace(SEPARATOR, "", 1).isascii():
            raise InvalidRequest(f"a name must be ASCII, with at most {t.DOCUMENT_NAME_BYTES_MAX} characters")
        if content is not None and len(content) > ENTRY_BYTES_MAX:
            raise InvalidRequest(f"the entry has {len(content):,} bytes, the limit is {ENTRY_BYTES_MAX:,}")
        if others >= ENTRIES_MAX:
            raise Refused(f"there are {others:,} such entries already, which is the limit")
        await submit_command(self._processors[CATALOG_PARTITION], lambda request: PutDocument(name, content, request))

    def _check_sink(self, namespace: str, subscription: Subscription) -> None:
        """Raise InvalidRequest unless the subscription's handlers are registered."""
        for handler in (subscription.sink, subscription.refused):
            if not isinstance(handler, str):
                try:
                    self._catalog().resolve(qualify(namespace, handler.service), handler.name)
                except CatalogError as error:
                    raise InvalidRequest(f"[META0009] {error.message}") from None


def _checked_cluster(cluster: pb.KafkaCluster) -> pb.KafkaCluster:
    if not cluster.name:
        raise InvalidRequest("the cluster has no name")
    _check_no_commands(cluster.properties)
    try:
        properties = cluster_of(cluster.name, dict(cluster.properties))
    except Unreadable as error:
        raise InvalidRequest(str(error)) from None
    return pb.KafkaCluster(name=cluster.name, properties=properties, created_at_ms=cluster.created_at_ms)


def _check_no_commands(properties: Mapping[str, str]) -> None:
    for name in COMMANDS:
        if name in properties:
            raise InvalidRequest(f"{name} executes code, so it is allowed only in the file of `holdfast kafka`")


def _cluster_of(subscription: pb.KafkaSubscription) -> str:
    """Return the stored name of a subscription's cluster. Its source and sink are stored with local names."""
    return qualify(namespace_of(subscription.id), _parsed(subscription).cluster)


def _parsed(subscription: pb.KafkaSubscription) -> Subscription:
    if not subscription.id:
        raise InvalidRequest("the subscription has no id")
    try:
        return subscription_of(
            local_name(subscription.id), subscription.source, subscription.sink, dict(subscription.options)
        )
    except Unreadable as error:
        raise InvalidRequest(f"[META0009] {error}") from None

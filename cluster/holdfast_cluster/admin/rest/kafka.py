"""The routes under ``/subscriptions`` and ``/kafka-clusters``, which configure `holdfast kafka`.

Responses show a placeholder instead of passwords and keys. A property that is sent back with the placeholder keeps its
value.

A subscription connects a topic (its source) to a handler (its sink). The plan is the stored list of all subscriptions
and Kafka clusters.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Annotated, Any, TypedDict

import msgspec

from holdfast_cluster.admin.rest.routes import Query, Reply, RestRequest, Routes
from holdfast_cluster.admin.servicer import AdminServicer as Admin
from holdfast_cluster.admin.sql.scan.values import time_text
from holdfast_cluster.core.config.kafka_subscription import check_own_options, properties_of
from holdfast_cluster.core.routing.admin_error import InvalidRequest, NotFound
from holdfast_proto import admin_pb2 as pb
from holdfast_proto.names.identifiers import new_subscription_id
from holdfast_proto.notation.text import Unreadable
from holdfast_proto.system.wall_clock import wall_clock_ms

ROUTES = Routes()
HIDDEN = "********"
_SECRET_NAME = re.compile(
    r"pass(word|phrase|wd)|secret|credential|jaas|[._-]pem$|user[._-]?(name|info)|(private|api|access)[._-]?key"
    r"|(^|[._-])(key|token)$|ssl[._-]key[._-]|keystore|oauthbearer[._-](config|extensions)",
    re.IGNORECASE,
)
"""Covers the properties that librdkafka marks as sensitive, and those of Java clients and schema registries, which
come along when a configuration is pasted. User names count: Confluent Cloud uses the API key as the user name."""
_USER_IN_URL = re.compile(r"://[^/\s]*@")
_ONLY_VARIABLES = re.compile(r"\$\{\w+\}(:\$\{\w+\})*")


class NewSubscription(msgspec.Struct):
    source: str
    sink: str
    options: dict[str, Any] | None = None


class SubscriptionChange(msgspec.Struct, forbid_unknown_fields=True):
    """The fields that can't change are accepted with their stored values, so that a response can be sent back."""

    sink: str | None = None
    options: dict[str, Any] | None = None
    id: str | None = None
    source: str | None = None
    created_at: str | None = None
    warnings: list[str] = []


class NewKafkaCluster(msgspec.Struct):
    name: str = ""
    properties: dict[str, Any] = {}


class Subscription(TypedDict):
    id: str
    source: str
    sink: str
    options: dict[str, str]
    created_at: str | None


class _Warnings(TypedDict, total=False):
    warnings: list[str]


class ChangedSubscription(Subscription, _Warnings):
    pass


class SubscriptionList(TypedDict):
    subscriptions: list[Subscription]


class KafkaCluster(TypedDict):
    name: str
    properties: dict[str, str]
    created_at: str | None
    subscriptions: list[Subscription]


class KafkaClusterList(TypedDict):
    clusters: list[KafkaCluster]


@ROUTES.add("GET", "/subscriptions", Admin.GetKafkaPlan, redacted=True, strict_query=True)
async def list_subscriptions(
    request: RestRequest,
    source: Annotated[str | None, Query("Only those with this source, such as kafka://main/orders.")] = None,
    sink: Annotated[str | None, Query("Only those with this sink, such as service://shop/place.")] = None,
) -> Reply[SubscriptionList]:
    """List the Kafka subscriptions."""
    plan = await _plan(request)
    matching = [each for each in plan.subscriptions if source in (None, each.source) and sink in (None, each.sink)]
    return Reply(SubscriptionList(subscriptions=[_subscription(each) for each in matching]))


@ROUTES.add("POST", "/subscriptions", Admin.ChangeKafkaPlan, statuses=(201,))
async def create_subscription(request: RestRequest, body: NewSubscription) -> Reply[ChangedSubscription]:
    """Subscribe a handler to a Kafka topic."""
    subscription = pb.KafkaSubscription(
        id=new_subscription_id(),
        source=body.source,
        sink=body.sink,
        options=_properties(body.options or {}),
        created_at_ms=wall_clock_ms(),
    )
    created = await _put_subscription(request, subscription, create=True)
    return Reply(created, 201, {"location": f"/subscriptions/{subscription.id}"})


@ROUTES.add("GET", "/subscriptions/{id}", Admin.GetKafkaPlan, redacted=True)
async def get_subscription(request: RestRequest, id: str) -> Reply[Subscription]:
    """Return a Kafka subscription."""
    return Reply(_subscription(_find_subscription(await _plan(request), id)))


@ROUTES.add("PATCH", "/subscriptions/{id}", Admin.GetKafkaPlan, Admin.ChangeKafkaPlan)
async def edit_subscription(request: RestRequest, id: str, body: SubscriptionChange) -> Reply[ChangedSubscription]:
    """Change the sink or some options of a Kafka subscription, which keeps its position. Null removes an option."""
    subscription = _find_subscription(await _plan(request), id)
    shown: Mapping[str, object] = _subscription(subscription)
    for field in ("id", "source", "created_at"):
        if getattr(body, field) not in (None, shown[field]):
            raise InvalidRequest(f"the {field} of a subscription can't be changed; create another subscription")
    if body.sink is not None:
        subscription.sink = body.sink
    options = body.options or {}
    for name in _properties({name: "" for name, value in options.items() if value is None}):
        subscription.options.pop(name, None)
    given = _properties({name: value for name, value in options.items() if value is not None})
    try:
        check_own_options(given)
    except Unreadable as error:
        raise InvalidRequest(str(error)) from None
    subscription.options.update({name: value for name, value in given.items() if value != HIDDEN})
    return Reply(await _put_subscription(request, subscription, create=False))


@ROUTES.add("DELETE", "/subscriptions/{id}", Admin.ChangeKafkaPlan, statuses=(202,))
async def delete_subscription(request: RestRequest, id: str) -> Reply[None]:
    """Delete a Kafka subscription."""
    await request.execute(Admin.ChangeKafkaPlan, pb.ChangeKafkaPlanRequest(remove_subscription=id))
    return Reply(status=202)


@ROUTES.add("GET", "/kafka-clusters", Admin.GetKafkaPlan, redacted=True)
async def list_kafka_clusters(request: RestRequest) -> Reply[KafkaClusterList]:
    """List the Kafka clusters."""
    plan = await _plan(request)
    return Reply(KafkaClusterList(clusters=[_cluster(each, plan) for each in plan.clusters]))


@ROUTES.add("POST", "/kafka-clusters", Admin.GetKafkaPlan, Admin.ChangeKafkaPlan, statuses=(201,))
async def create_kafka_cluster(request: RestRequest, body: NewKafkaCluster) -> Reply[KafkaCluster]:
    """Add a Kafka cluster."""
    cluster = pb.KafkaCluster(name=body.name, properties=_properties(body.properties), created_at_ms=wall_clock_ms())
    return Reply(await _put(request, cluster, create=True), 201)


@ROUTES.add("GET", "/kafka-clusters/{name}", Admin.GetKafkaPlan, redacted=True)
async def get_kafka_cluster(request: RestRequest, name: str) -> Reply[KafkaCluster]:
    """Return a Kafka cluster with its subscriptions."""
    plan = await _plan(request)
    return Reply(_cluster(_find_cluster(plan, name), plan))


@ROUTES.add("PATCH", "/kafka-clusters/{name}", Admin.GetKafkaPlan, Admin.ChangeKafkaPlan)
async def replace_kafka_cluster(request: RestRequest, name: str, body: NewKafkaCluster) -> Reply[KafkaCluster]:
    """Replace all properties of a Kafka cluster."""
    stored, given = _find_cluster(await _plan(request), name), _properties(body.properties)
    properties = {key: stored.properties.get(key, "") if value == HIDDEN else value for key, value in given.items()}
    cluster = pb.KafkaCluster(name=stored.name, properties=properties, created_at_ms=stored.created_at_ms)
    return Reply(await _put(request, cluster, create=False))


@ROUTES.add("DELETE", "/kafka-clusters/{name}", Admin.ChangeKafkaPlan, statuses=(202,))
async def delete_kafka_cluster(
    request: RestRequest, name: str, force: Annotated[bool, Query("Remove it even if subscriptions use it.")] = False
) -> Reply[None]:
    """Remove a Kafka cluster."""
    await request.execute(Admin.ChangeKafkaPlan, pb.ChangeKafkaPlanRequest(remove_cluster=name, force=force))
    return Reply(status=202)


async def _plan(request: RestRequest) -> pb.KafkaPlan:
    return await request.execute(Admin.GetKafkaPlan, pb.GetKafkaPlanRequest())


def _find_subscription(plan: pb.KafkaPlan, id: str) -> pb.KafkaSubscription:
    for each in plan.subscriptions:
        if each.id == id:
            return each
    raise NotFound(f"there is no subscription {id[:80]!r}")


async def _put_subscription(request: RestRequest, item: pb.KafkaSubscription, *, create: bool) -> ChangedSubscription:
    change = pb.ChangeKafkaPlanRequest(put_subscription=item, create=create)
    warnings = list((await request.execute(Admin.ChangeKafkaPlan, change)).warnings)
    optional: _Warnings = {"warnings": warnings} if warnings else {}
    return {**_subscription(item), **optional}


def _find_cluster(plan: pb.KafkaPlan, name: str) -> pb.KafkaCluster:
    for each in plan.clusters:
        if each.name == name:
            return each
    raise NotFound(f"there is no Kafka cluster {name[:80]!r}")


async def _put(request: RestRequest, cluster: pb.KafkaCluster, *, create: bool) -> KafkaCluster:
    stored = await request.execute(Admin.ChangeKafkaPlan, pb.ChangeKafkaPlanRequest(put_cluster=cluster, create=create))
    return _cluster(stored.clusters[0], await _plan(request))


def _properties(given: Mapping[str, Any]) -> dict[str, str]:
    try:
        return properties_of(given)
    except Unreadable as error:
        raise InvalidRequest(str(error)) from None


def _subscription(item: pb.KafkaSubscription) -> Subscription:
    return {
        "id": item.id,
        "source": item.source,
        "sink": item.sink,
        "options": _redacted(item.options),
        "created_at": time_text(item.created_at_ms),
    }


def _cluster(item: pb.KafkaCluster, plan: pb.KafkaPlan) -> KafkaCluster:
    source = f"kafka://{item.name}/"
    return {
        "name": item.name,
        "properties": _redacted(item.properties),
        "created_at": time_text(item.created_at_ms),
        "subscriptions": [_subscription(each) for each in plan.subscriptions if each.source.startswith(source)],
    }


def _redacted(properties: Mapping[str, str]) -> dict[str, str]:
    return {name: HIDDEN if _is_secret(name, value) else value for name, value in sorted(properties.items())}


def _is_secret(name: str, value: str) -> bool:
    """Return whether a property must be hidden. A value that is only ``${NAME}`` names a variable, and is shown."""
    return bool(_SECRET_NAME.search(name) or _USER_IN_URL.search(value)) and not _ONLY_VARIABLES.fullmatch(value)

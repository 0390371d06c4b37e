"""``/subscriptions`` and ``/kafka-clusters``, as Restate has them: what `holdfast kafka` reads.

Passwords and keys are not shown. Where one is sent back as it was shown, it stays what it is.
"""

from __future__ import annotations

import re
import time
from collections.abc import Mapping
from typing import Any

import msgspec

from holdfast_cluster.rest.routes import Permission, Reply, RestRequest, Routes, pb
from holdfast_cluster.routing.admin_error import InvalidRequest, NotFound
from holdfast_cluster.sources.kafka.subscription import properties_of
from holdfast_cluster.sql.rows import time_text
from holdfast_proto.identifiers import new_subscription_id
from holdfast_proto.text import Unreadable

ROUTES = Routes()
_READ, _OPERATE = Permission.READ, Permission.OPERATE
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


class KafkaCluster(msgspec.Struct):
    name: str = ""
    properties: dict[str, Any] = {}


@ROUTES.add("GET", "/subscriptions", _READ)
async def list_subscriptions(call: RestRequest) -> Reply:
    wanted = call.filters("source", "sink")
    found = [_subscription(item) for item in (await _plan(call)).subscriptions]
    return Reply({"subscriptions": [item for item in found if wanted.items() <= item.items()]})


@ROUTES.add("POST", "/subscriptions", _OPERATE)
async def create_subscription(call: RestRequest) -> Reply:
    wish = call.read(NewSubscription)
    subscription = pb.KafkaSubscription(
        id=new_subscription_id(), source=wish.source, sink=wish.sink, options=_properties(wish.options or {}),
        created_at_ms=_now_ms(),
    )  # fmt: skip
    await call.do("ChangeKafkaPlan", pb.ChangeKafkaPlanRequest(put_subscription=subscription, create=True))
    return Reply(_subscription(subscription), 201, {"location": f"/subscriptions/{subscription.id}"})


@ROUTES.add("GET", "/subscriptions/{id}", _READ)
async def get_subscription(call: RestRequest) -> Reply:
    for item in (await _plan(call)).subscriptions:
        if item.id == call.path["id"]:
            return Reply(_subscription(item))
    raise NotFound(f"there is no subscription {call.path['id'][:80]!r}")


@ROUTES.add("DELETE", "/subscriptions/{id}", _OPERATE)
async def delete_subscription(call: RestRequest) -> Reply:
    await call.do("ChangeKafkaPlan", pb.ChangeKafkaPlanRequest(remove_subscription=call.path["id"]))
    return Reply(status=202)


@ROUTES.add("GET", "/kafka-clusters", _READ)
async def list_clusters(call: RestRequest) -> Reply:
    plan = await _plan(call)
    return Reply({"clusters": [_cluster(item, plan) for item in plan.clusters]})


@ROUTES.add("POST", "/kafka-clusters", _OPERATE)
async def create_cluster(call: RestRequest) -> Reply:
    wish = call.read(KafkaCluster)
    given = _properties(wish.properties)
    return await _put(call, pb.KafkaCluster(name=wish.name, properties=given, created_at_ms=_now_ms()), create=True)


@ROUTES.add("GET", "/kafka-clusters/{name}", _READ)
async def get_cluster(call: RestRequest) -> Reply:
    return Reply(_cluster(*await _known(call)))


@ROUTES.add("PATCH", "/kafka-clusters/{name}", _OPERATE)
async def replace_cluster(call: RestRequest) -> Reply:
    """All its properties."""
    (known, _), given = await _known(call), _properties(call.read(KafkaCluster).properties)
    kept = {name: known.properties.get(name, "") if value == HIDDEN else value for name, value in given.items()}
    cluster = pb.KafkaCluster(name=known.name, properties=kept, created_at_ms=known.created_at_ms)
    return await _put(call, cluster, create=False)


@ROUTES.add("DELETE", "/kafka-clusters/{name}", _OPERATE)
async def delete_cluster(call: RestRequest) -> Reply:
    request = pb.ChangeKafkaPlanRequest(remove_cluster=call.path["name"], force=call.flag("force"))
    await call.do("ChangeKafkaPlan", request)
    return Reply(status=202)


async def _plan(call: RestRequest) -> pb.KafkaPlan:
    found: pb.KafkaPlan = await call.do("GetKafkaPlan", pb.GetKafkaPlanRequest())
    return found


async def _known(call: RestRequest) -> tuple[pb.KafkaCluster, pb.KafkaPlan]:
    plan = await _plan(call)
    for item in plan.clusters:
        if item.name == call.path["name"]:
            return item, plan
    raise NotFound(f"there is no Kafka cluster {call.path['name'][:80]!r}")


async def _put(call: RestRequest, cluster: pb.KafkaCluster, create: bool) -> Reply:
    answer: pb.KafkaPlan = await call.do(
        "ChangeKafkaPlan", pb.ChangeKafkaPlanRequest(put_cluster=cluster, create=create)
    )
    return Reply(_cluster(answer.clusters[0], await _plan(call)), 201 if create else 200)


def _now_ms() -> int:
    return time.time_ns() // 1_000_000


def _properties(given: Mapping[str, Any]) -> dict[str, str]:
    try:
        return properties_of(given)
    except Unreadable as error:
        raise InvalidRequest(str(error)) from None


def _subscription(item: pb.KafkaSubscription) -> dict[str, Any]:
    return {
        "id": item.id,
        "source": item.source,
        "sink": item.sink,
        "options": _shown(item.options),
        "created_at": time_text(item.created_at_ms),
    }


def _cluster(item: pb.KafkaCluster, plan: pb.KafkaPlan) -> dict[str, Any]:
    source = f"kafka://{item.name}/"
    return {
        "name": item.name,
        "properties": _shown(item.properties),
        "created_at": time_text(item.created_at_ms),
        "subscriptions": [_subscription(each) for each in plan.subscriptions if each.source.startswith(source)],
    }


def _shown(properties: Mapping[str, str]) -> dict[str, str]:
    return {name: HIDDEN if _is_secret(name, value) else value for name, value in sorted(properties.items())}


def _is_secret(name: str, value: str) -> bool:
    """A value that consists only of ``${NAME}`` is not a secret; it names the variable that holds one."""
    return bool(_SECRET_NAME.search(name) or _USER_IN_URL.search(value)) and not _ONLY_VARIABLES.fullmatch(value)

"""What is to be read from Kafka, and who takes it; as it is written in a file, or told to the admin port.

A subscription has Restate's form: ``source`` is "kafka://CLUSTER/TOPIC", ``sink`` is "service://SERVICE/HANDLER", and
``options`` are properties of librdkafka, which come on top of those of the cluster, beside one of our own::

    holdfast.refused = "wait"                      the default: the topic's partition waits, and says so
                       "skip"                      the record is passed over
                       "service://SERVICE/HANDLER" a handler gets it, with the reason in its headers
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterator, Mapping
from difflib import get_close_matches
from typing import Any
from urllib.parse import unquote

import msgspec

from holdfast_cluster.config.loading import parse_toml
from holdfast_proto.text import Unreadable, strip_input

REFUSED = "holdfast.refused"
WAIT, SKIP = "wait", "skip"
SERVERS, GROUP, RESET = "bootstrap.servers", "group.id", "auto.offset.reset"
_OURS = ("enable.auto.commit", "enable.auto.offset.store", "auto.commit.interval.ms")
"""Offsets are committed when their records are durable in the cluster, and not before."""
_OLDEST, _NEWEST = ("earliest", "smallest", "beginning"), ("latest", "largest", "end")
_SERVER_NAMES = (SERVERS, "bootstrap_servers", "bootstrap-servers", "metadata.broker.list", "brokers")
COMMANDS = ("plugin.library.paths", "sasl.kerberos.kinit.cmd")
"""Properties that run something on the machine of `holdfast kafka`. Only its own file may say that."""
VARIABLES = "KAFKA_"
"""What the names of variables begin with that may stand in a property: it goes to whichever broker is named beside."""
URI_CHARACTERS_MAX = 2_048
"""Limit for a source or a sink, which a node decodes on its event loop."""
_VARIABLE = re.compile(r"\$\{(\w+)\}")


class Handler(msgspec.Struct, frozen=True):
    service: str
    name: str

    def __str__(self) -> str:
        return f"service://{self.service}/{self.name}"


class Subscription(msgspec.Struct, frozen=True):
    id: str
    cluster: str
    topic: str
    sink: Handler
    options: Mapping[str, str]
    """Of librdkafka, `GROUP` among them."""
    from_oldest: bool | None
    """Whether a new subscription begins with the oldest records; None if its options leave that to its cluster."""
    refused: str | Handler

    @property
    def source(self) -> str:
        return f"kafka://{self.cluster}/{self.topic}"

    @property
    def name(self) -> str:
        """The name in logs and in `holdfast status`. The group tells the subscriptions of one topic apart."""
        return f"{self.source} ({GROUP} {self.options[GROUP]})"


class Plan(msgspec.Struct, frozen=True):
    clusters: Mapping[str, Mapping[str, str]]
    """Properties of librdkafka by the cluster's name."""
    subscriptions: tuple[Subscription, ...]


def read_plan(document: str) -> Plan:
    """A TOML file with [clusters.NAME] and [[subscriptions]]. Raises Unreadable."""
    tables = parse_toml(document)
    _check_names(tables, ("clusters", "subscriptions"), "the file")
    clusters, subscriptions = tables.get("clusters", {}), tables.get("subscriptions", [])
    if not isinstance(clusters, dict) or not all(isinstance(item, dict) for item in clusters.values()):
        raise Unreadable("has clusters of another form than [clusters.NAME]")
    if not isinstance(subscriptions, list) or not all(isinstance(item, dict) for item in subscriptions):
        raise Unreadable("has subscriptions of another form than [[subscriptions]]")
    found = []
    for number, item in enumerate(subscriptions, 1):
        where = f"subscription {number}"
        _check_names(item, ("source", "sink", "options"), where)
        try:
            found.append(subscription_of("", item.get("source"), item.get("sink"), item.get("options", {})))
        except Unreadable as error:
            raise Unreadable(f"{where}: {error}") from None
    groups = [(item.cluster, item.topic, item.options[GROUP]) for item in found]
    for cluster, topic, group in groups:
        if groups.count((cluster, topic, group)) > 1:
            raise Unreadable(f"has several subscriptions of {topic!r} with the {GROUP} {group!r}: each needs its own")
    return Plan({name: cluster_of(name, properties) for name, properties in clusters.items()}, tuple(found))


def subscription_of(id: str, source: object, sink: object, options: object) -> Subscription:
    """``id``: empty for what is not kept in the cluster; then the name of its group has to last. Raises Unreadable."""
    cluster, topic = _parts("source", source, "kafka", "kafka://CLUSTER/TOPIC")
    handler = _handler("sink", sink)
    given = properties_of(options)
    refused = given.pop(REFUSED, WAIT)
    given.setdefault(GROUP, id or f"holdfast-{topic}-{handler.service}-{handler.name}")
    for name in _OURS:
        if name in given:
            raise Unreadable(f"{name} can't be set: offsets are committed when their records are durable")
    from_oldest = _is_oldest(given.pop(RESET)) if RESET in given else None
    return Subscription(
        id or f"{cluster}/{topic}/{given[GROUP]}", cluster, topic, handler, given, from_oldest,
        refused if refused in (WAIT, SKIP) else _handler(REFUSED, refused),
    )  # fmt: skip


def starts_from_oldest(subscription: Subscription, cluster: Mapping[str, str]) -> bool:
    """Return whether a new subscription begins with the oldest records. Raises Unreadable."""
    if subscription.from_oldest is not None:
        return subscription.from_oldest
    return RESET in cluster and _is_oldest(cluster[RESET])


def _is_oldest(reset: str) -> bool:
    if reset.lower() not in (*_OLDEST, *_NEWEST):
        raise Unreadable(f"{RESET} is {reset[:40]!r}, neither earliest nor latest")
    return reset.lower() in _OLDEST


def cluster_of(name: str, properties: object) -> dict[str, str]:
    """Raises Unreadable."""
    given = properties_of(properties)
    servers = [given.pop(each) for each in _SERVER_NAMES if each in given]
    if not servers:
        raise Unreadable(f"cluster {name[:80]!r} has no {SERVERS}")
    named = [strip_input(each).rstrip("/") for each in re.split(r"[\s,;]+", " ".join(servers)) if each]
    return {SERVERS: ",".join(named), **given}


def properties_of(given: object) -> dict[str, str]:
    """As librdkafka wants them, from TOML or JSON: a name with dots may have become tables in tables. Raises
    Unreadable."""
    if not isinstance(given, dict):
        raise Unreadable("options and properties have the form NAME = VALUE")
    return dict(_flat(given, ""))


def _flat(table: Mapping[str, Any], prefix: str) -> Iterator[tuple[str, str]]:
    for key, value in table.items():
        name = f"{prefix}{strip_input(key)}"
        if isinstance(value, dict):
            yield from _flat(value, f"{name}.")
        elif isinstance(value, bool):
            yield name, str(value).lower()
        elif isinstance(value, list):
            yield name, ",".join(map(str, value))
        elif isinstance(value, str | int | float):
            yield name, strip_input(value) if isinstance(value, str) else str(value)
        else:
            raise Unreadable(f"{name[:80]} has no value")


def with_variables(properties: Mapping[str, str]) -> dict[str, str]:
    """``${NAME}`` is that variable of this process' environment, so that secrets need not stand in files. Raises
    Unreadable."""

    def value(found: re.Match[str]) -> str:
        if not found[1].startswith(VARIABLES):
            raise Unreadable(f"the name of a variable in a property begins with {VARIABLES}, which {found[1]} does not")
        if found[1] not in os.environ:
            raise Unreadable(f"there is no environment variable {found[1]}, which a property of the cluster names")
        return os.environ[found[1]]

    return {name: _VARIABLE.sub(value, text) for name, text in properties.items()}


def _handler(what: str, given: object) -> Handler:
    return Handler(*_parts(what, given, "service", "service://SERVICE/HANDLER"))


def _parts(what: str, given: object, scheme: str, form: str) -> tuple[str, str]:
    if isinstance(given, str) and len(given) > URI_CHARACTERS_MAX:
        raise Unreadable(f"{what} has {len(given):,} characters, the limit is {URI_CHARACTERS_MAX:,}")
    text = strip_input(given) if isinstance(given, str) else ""
    head, _, rest = text.partition("://")
    parts = [unquote(part) for part in rest.rstrip("/").split("/")]
    if head.lower() != scheme or len(parts) != 2 or not all(parts):
        raise Unreadable(f"{what} is {str(given)[:80]!r}, not of the form {form}")
    return parts[0], parts[1]


def _check_names(table: Mapping[str, Any], known: tuple[str, ...], where: str) -> None:
    for name in table:
        if name not in known:
            close = get_close_matches(name[:80], known, n=1)
            advice = f"did you mean {close[0]}?" if close else f"there are {', '.join(known)}"
            raise Unreadable(f"{where} has {name[:80]!r}; {advice}")

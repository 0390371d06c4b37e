"""Parses Kafka subscriptions, from a TOML file or from a request to the admin port.

A subscription has the same form as in Restate: ``source`` is "kafka://CLUSTER/TOPIC" and ``sink`` is
"service://SERVICE/HANDLER". ``options`` are librdkafka properties, which override those of the cluster, and two options
of Holdfast's own. ``holdfast.strip_schema_prefix`` lists the parts of a record, "key" and "value", from which a schema
registry's prefix is removed. The other decides what happens to a refused record::

    holdfast.refused = "wait"                      the default: the partition is blocked, and reports why
                       "skip"                      the record is skipped
                       "service://SERVICE/HANDLER" this handler receives it, with the reason in a header
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterator, Mapping
from difflib import get_close_matches
from typing import Any
from urllib.parse import quote, unquote

import msgspec

from holdfast_cluster.core.config.loading import parse_toml
from holdfast_proto.names.namespaces import DEFAULT
from holdfast_proto.notation.text import Unreadable, strip_input
from holdfast_proto.values.schema_prefix import STRIP_OPTION

REFUSED = "holdfast.refused"
WAIT, SKIP = "wait", "skip"
SERVERS, GROUP, RESET = "bootstrap.servers", "group.id", "auto.offset.reset"
_RESERVED = ("enable.auto.commit", "enable.auto.offset.store", "auto.commit.interval.ms")
"""Properties that users can't set, because offsets may be committed only when their records are durable."""
_OLDEST, _NEWEST = ("earliest", "smallest", "beginning"), ("latest", "largest", "end")
_SERVER_NAMES = (SERVERS, "bootstrap_servers", "bootstrap-servers", "metadata.broker.list", "brokers")
TOKEN_CALLBACK = "oauth_cb"
COMMANDS = ("plugin.library.paths", "sasl.kerberos.kinit.cmd", TOKEN_CALLBACK)
"""Properties that run code on the machine of `holdfast kafka`. They are accepted only from its own file."""
VARIABLE_PREFIX = "KAFKA_"
"""Only environment variables with this prefix are expanded, since properties are sent to a user-chosen broker."""
URI_CHARACTERS_MAX = 2_048
"""Limit for a source or a sink, which a node decodes on its event loop."""
_VARIABLE = re.compile(r"\$\{(\w+)\}")


class Handler(msgspec.Struct, frozen=True):
    service: str
    name: str

    def __str__(self) -> str:
        return f"service://{quote(self.service, safe='')}/{quote(self.name, safe='')}"


class Subscription(msgspec.Struct, frozen=True):
    id: str
    cluster: str
    topic: str
    sink: Handler
    options: Mapping[str, str]
    """The librdkafka properties, which always include `GROUP`."""
    from_oldest: bool | None
    """Whether a new subscription starts with the oldest records; None if its cluster's properties decide."""
    refused: str | Handler
    default_group: str
    """The group that the subscription has unless its options name one."""
    has_chosen_group: bool
    """Whether its options name a group, even if that is the default one."""
    stripped: frozenset[str]
    """The parts of a record, "key" and "value", that lose a schema registry's prefix."""

    @property
    def group(self) -> str:
        return self.options[GROUP]

    @property
    def source(self) -> str:
        return f"kafka://{self.cluster}/{self.topic}"

    @property
    def name(self) -> str:
        """The name in logs and in `holdfast status`. The group distinguishes subscriptions of the same topic."""
        return join_name(self.source, self.group)


def join_name(source: str, group: str) -> str:
    return f"{source} ({GROUP} {group})"


def split_name(name: str) -> tuple[str, str]:
    """Return the source and the group in a `Subscription.name`."""
    source, _, group = name.removesuffix(")").partition(f" ({GROUP} ")
    return source, group


class Plan(msgspec.Struct, frozen=True):
    """The Kafka clusters and the subscriptions that read from them."""

    clusters: Mapping[str, Mapping[str, str]]
    """The librdkafka properties of each cluster, by name."""
    subscriptions: tuple[Subscription, ...]


def read_plan(document: str, namespace: str = DEFAULT) -> Plan:
    """Parse a TOML file with [clusters.NAME] and [[subscriptions]]. Raise `Unreadable` if it is invalid."""
    tables = parse_toml(document)
    _check_names(tables, ("clusters", "subscriptions"), "the file")
    clusters, subscriptions = tables.get("clusters", {}), tables.get("subscriptions", [])
    if not isinstance(clusters, dict) or not all(isinstance(item, dict) for item in clusters.values()):
        raise Unreadable("must declare clusters as [clusters.NAME]")
    if not isinstance(subscriptions, list) or not all(isinstance(item, dict) for item in subscriptions):
        raise Unreadable("must declare subscriptions as [[subscriptions]]")
    found = []
    for number, item in enumerate(subscriptions, 1):
        where = f"subscription {number}"
        _check_names(item, ("source", "sink", "options"), where)
        try:
            found.append(subscription_of("", item.get("source"), item.get("sink"), item.get("options", {}), namespace))
        except Unreadable as error:
            raise Unreadable(f"{where}: {error}") from None
    groups = [(item.cluster, item.topic, item.group) for item in found]
    for cluster, topic, group in groups:
        if groups.count((cluster, topic, group)) > 1:
            raise Unreadable(f"has several subscriptions of {topic!r} with the {GROUP} {group!r}: each needs its own")
    return Plan({name: cluster_of(name, properties) for name, properties in clusters.items()}, tuple(found))


def subscription_of(id: str, source: object, sink: object, options: object, namespace: str = DEFAULT) -> Subscription:
    """Parse a subscription, or raise `Unreadable`.

    ``id`` is empty for a subscription from a file, whose default group is derived from topic and sink to be stable.
    Each namespace has its own, because the members of one group would each get only some of the records.
    """
    cluster, topic = _split_uri("source", source, "kafka", "kafka://CLUSTER/TOPIC")
    handler = parse_handler("sink", sink)
    given = properties_of(options)
    refused = given.pop(REFUSED, WAIT)
    stripped = _parse_parts(given.pop(STRIP_OPTION, ""))
    default_group = id or f"holdfast-{topic}-{handler.service}-{handler.name}" + (namespace and f".{namespace}")
    has_chosen_group = GROUP in given
    given.setdefault(GROUP, default_group)
    for name in _RESERVED:
        if name in given:
            raise Unreadable(f"{name} can't be set: offsets are committed when their records are durable")
    from_oldest = _is_oldest(given.pop(RESET)) if RESET in given else None
    return Subscription(
        id=id or f"{cluster}/{topic}/{given[GROUP]}",
        cluster=cluster,
        topic=topic,
        sink=handler,
        options=given,
        from_oldest=from_oldest,
        refused=parse_refused(refused),
        default_group=default_group,
        has_chosen_group=has_chosen_group,
        stripped=stripped,
    )


def check_own_options(options: Mapping[str, str]) -> None:
    """Raise `Unreadable` for a mistyped option of Holdfast's. Only a reader's librdkafka can check the others."""
    own = {name: value for name, value in options.items() if name.lower().startswith("holdfast")}
    _check_names(own, (REFUSED, STRIP_OPTION), "the subscription")


def parse_refused(given: str) -> str | Handler:
    return given if given in (WAIT, SKIP) else parse_handler(REFUSED, given)


def _parse_parts(given: str) -> frozenset[str]:
    parts = frozenset(given.lower().replace(",", " ").split())
    if not parts <= {"key", "value"}:
        raise Unreadable(f'{STRIP_OPTION} must be "key", "value" or "key,value", got {given[:40]!r}')
    return parts


def starts_from_oldest(subscription: Subscription, cluster: Mapping[str, str]) -> bool:
    """Return whether a new subscription starts with the oldest records. Raise `Unreadable` for an invalid property."""
    if subscription.from_oldest is not None:
        return subscription.from_oldest
    return RESET in cluster and _is_oldest(cluster[RESET])


def _is_oldest(reset: str) -> bool:
    if reset.lower() not in (*_OLDEST, *_NEWEST):
        raise Unreadable(f"{RESET} must be earliest or latest, got {reset[:40]!r}")
    return reset.lower() in _OLDEST


def cluster_of(name: str, properties: object) -> dict[str, str]:
    """Parse a cluster's properties and normalize its broker list, or raise `Unreadable`."""
    given = properties_of(properties)
    servers = [given.pop(each) for each in _SERVER_NAMES if each in given]
    if not servers:
        raise Unreadable(f"cluster {name[:80]!r} has no {SERVERS}")
    addresses = [strip_input(each).rstrip("/") for each in re.split(r"[\s,;]+", " ".join(servers)) if each]
    return {SERVERS: ",".join(addresses), **given}


def properties_of(given: object) -> dict[str, str]:
    """Convert TOML or JSON to librdkafka's string properties, joining nested tables into dotted names."""
    if not isinstance(given, dict):
        raise Unreadable("options and properties must have the form NAME = VALUE")
    return dict(_flatten(given, ""))


def _flatten(table: Mapping[str, Any], prefix: str) -> Iterator[tuple[str, str]]:
    for key, value in table.items():
        name = f"{prefix}{strip_input(key)}"
        if isinstance(value, dict):
            yield from _flatten(value, f"{name}.")
        elif isinstance(value, bool):
            yield name, str(value).lower()
        elif isinstance(value, list):
            yield name, ",".join(map(str, value))
        elif isinstance(value, str | int | float):
            yield name, strip_input(value) if isinstance(value, str) else str(value)
        else:
            raise Unreadable(f"{name[:80]} has no value")


def with_variables(properties: Mapping[str, str]) -> dict[str, str]:
    """Replace ``${NAME}`` with that environment variable, so that secrets need not be stored in files."""

    def value(found: re.Match[str]) -> str:
        if not found[1].startswith(VARIABLE_PREFIX):
            raise Unreadable(f"a variable in a property must start with {VARIABLE_PREFIX}, got {found[1]}")
        if found[1] not in os.environ:
            raise Unreadable(f"a cluster property uses the environment variable {found[1]}, which is not set")
        return os.environ[found[1]]

    return {name: _VARIABLE.sub(value, text) for name, text in properties.items()}


def parse_handler(field: str, given: object) -> Handler:
    return Handler(*_split_uri(field, given, "service", "service://SERVICE/HANDLER"))


def _split_uri(field: str, given: object, scheme: str, form: str) -> tuple[str, str]:
    if isinstance(given, str) and len(given) > URI_CHARACTERS_MAX:
        raise Unreadable(f"{field} has {len(given):,} characters, the limit is {URI_CHARACTERS_MAX:,}")
    text = strip_input(given) if isinstance(given, str) else ""
    head, _, rest = text.partition("://")
    parts = [unquote(part) for part in rest.rstrip("/").split("/")]
    if head.lower() != scheme or len(parts) != 2 or not all(parts):
        raise Unreadable(f"{field} is {str(given)[:80]!r}, not of the form {form}")
    return parts[0], parts[1]


def _check_names(table: Mapping[str, Any], known: tuple[str, ...], where: str) -> None:
    for name in table:
        if name not in known:
            close = get_close_matches(name[:80], known, n=1)
            advice = f"did you mean {close[0]}?" if close else f"expected one of {', '.join(known)}"
            raise Unreadable(f"{where} has the unknown key {name[:80]!r}; {advice}")

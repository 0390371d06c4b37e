"""Validation that involves more than one setting, and the parsing of node lists.

Each rule examines a whole `Config` and names the setting to change; `refused` runs them all.
"""

from __future__ import annotations

import re
import sys
from collections import Counter
from ipaddress import ip_address
from typing import NamedTuple
from urllib.parse import urlsplit

from holdfast_cluster.core.config.config import Config
from holdfast_proto.notation.text import PORT_MAX, Unreadable, host_port, strip_input

WILDCARD_HOSTS = ("0.0.0.0", "::")


class Refusal(NamedTuple):
    key: str
    value: object
    why: str


def refused(config: Config) -> Refusal | None:
    """Return the first rule that the configuration violates, or None if it is valid."""
    return (
        _refused_ports(config)
        or _refused_nodes(config)
        or _refused_processes(config)
        or _refused_security(config)
        or _refused_backup(config)
        or _refused_webhook(config)
    )


def _refused_backup(config: Config) -> Refusal | None:
    if config.backup.url and config.node.role == "log":
        return Refusal("backup.url", config.backup.url, "a backup needs node.role = all, which also serves public logs")
    return None


def _refused_webhook(config: Config) -> Refusal | None:
    if config.alerts.webhook_url and config.node.role == "log":
        return Refusal("alerts.webhook_url", value=None, why="a webhook needs node.role = all")
    return None


def checked_webhook_url(text: str) -> str:
    """Return a URL that a node can post to. Raises Unreadable, without quoting it."""
    try:
        url = urlsplit(text)
        is_valid = url.scheme in ("https", "http") and url.hostname and url.port != 0 and re.fullmatch("[!-~]+", text)
    except ValueError:
        is_valid = False
    if not is_valid:
        raise Unreadable("must be an https:// or http:// URL in ASCII, without spaces")
    if "@" in url.netloc:
        raise Unreadable("can't have a user or a password; put the secret into its path or query")
    return text


# ---------------------------------------------------------------- ports


def _refused_ports(config: Config) -> Refusal | None:
    listen = config.listen
    used: dict[int, str] = {}
    ports = (("http", listen.http), ("grpc", listen.grpc), ("admin", listen.admin), ("fabric", listen.fabric))
    for name, port in ports:
        if port > PORT_MAX:
            return Refusal("listen.port_base", listen.port_base, f"{PORT_MAX - 3} at most: a node has four ports")
        if port in used and port != 0:
            return Refusal(f"listen.{name}_port", port, f"listen.{used[port]}_port is the same")
        used[port] = name
    return None


# ---------------------------------------------------------------- nodes

NODE_NAME = r"[a-zA-Z0-9][a-zA-Z0-9._-]{0,62}"


def normalize_members(text: str) -> str:
    """Normalize a list such as "node-1 = 10.0.0.1:5122; node-2=…" for `parse_members`. Raises Unreadable.

    Duplicates are refused, as they come from a half-edited copy of a line and would found a smaller cluster than
    intended.
    """
    found = []
    for part in re.split(r"[\s,;]+", re.sub(r"\s*=\s*", "=", strip_input(text))):
        if not part:
            continue
        name, equals, address = part.partition("=")
        if not equals or not re.fullmatch(NODE_NAME, name):
            raise Unreadable(f"{part!r} is not of the form name=host:port")
        try:
            found.append((name, host_port(address)))
        except Unreadable as error:
            raise Unreadable(f"{address!r} {error}") from None
    for what, given in (("the name", [name for name, _ in found]), ("the address", [address for _, address in found])):
        for one, count in Counter(given).items():
            if count > 1:
                raise Unreadable(f"{what} {one} appears {count} times")
    return ",".join(f"{name}={address}" for name, address in found)


def parse_members(text: str) -> dict[str, str]:
    """Return the address of each node in a list that `normalize_members` has normalized."""
    parts = [part.partition("=") for part in text.split(",") if part]
    return {name: address for name, _, address in parts}


def _refused_nodes(config: Config) -> Refusal | None:
    cluster, name = config.cluster, config.node.name
    if cluster.nodes and cluster.join:
        return Refusal("cluster.join", cluster.join, "cluster.nodes is also set: a node either founds or joins")
    if cluster.nodes and name not in parse_members(cluster.nodes):
        why = f"this node (node.name is {name}) is not among them; a node added later sets cluster.join instead"
        return Refusal("cluster.nodes", cluster.nodes, why)
    if name in parse_members(cluster.join):
        return Refusal("cluster.join", cluster.join, f"this node (node.name is {name}) can't join itself")
    if cluster.join and not cluster.address and config.listen.host in WILDCARD_HOSTS:
        why = f"others can't reach {config.listen.host}, where this node listens: set an address that they can reach"
        return Refusal("cluster.address", cluster.address, why)
    return None


# ---------------------------------------------------------------- processes

SERVER_NAME_LENGTH_MAX = 60
"""Longest name of a server with several processes, which leaves space for a process's suffix in a node's name."""


def _refused_processes(config: Config) -> Refusal | None:
    node = config.node
    if node.processes == 1:
        return None
    if sys.platform != "linux":
        why = "several processes need Linux, whose kernel distributes the connections of a port among them"
    elif node.role == "log":
        why = "a node with the role log runs as one process"
    elif node.processes > node.partitions:
        enough = -(-node.processes // node.partitions) * node.partitions
        why = (
            f"there are only {node.partitions} partitions (node.partitions), and each is served by one process. Use at "
            f"most {node.partitions} processes, or raise node.partitions. If the data directory has fewer, first stop "
            f"all nodes and run `holdfast cluster recover DIRECTORY... --partitions {enough}`, or restore a backup "
            f"with `holdfast restore URL --partitions {enough}`"
        )
    elif len(node.name) > SERVER_NAME_LENGTH_MAX:
        why = f"several processes need a node.name of at most {SERVER_NAME_LENGTH_MAX} characters"
    else:
        why = "" if config.cluster.alone else _fabric_ports_problem(config)
    return Refusal("node.processes", node.processes, why) if why else None


def _fabric_ports_problem(config: Config) -> str:
    listen = config.listen
    ports = range(listen.fabric, listen.fabric + config.node.processes)
    if listen.fabric == 0:
        return "in a cluster, several processes need a listen.fabric_port other than 0"
    needed = f"the processes need the ports {ports[0]} to {ports[-1]} (from listen.fabric_port on)"
    for name, port in (("http", listen.http), ("grpc", listen.grpc), ("admin", listen.admin)):
        if port in ports:
            return f"{needed}, but listen.{name}_port is {port}"
    return f"{needed}, but the last port is {PORT_MAX}" if ports[-1] > PORT_MAX else ""


# ---------------------------------------------------------------- security


def _refused_security(config: Config) -> Refusal | None:
    for names in (("certificate", "key"), ("node_certificate", "node_key", "node_ca")):
        given = [name for name in names if getattr(config.security, name)]
        if given and len(given) < len(names):
            others = " and ".join(f"security.{name}" for name in names if name not in given)
            return Refusal(f"security.{given[0]}", getattr(config.security, given[0]), f"{others} must be set as well")
    missing = missing_security_settings(config)
    if missing and not config.security.insecure:
        why = (
            f"others reach this address: set {', '.join(missing)}; or security.insecure = true, if everyone on that "
            "network may have full access"
        )
        return Refusal("listen.host", config.listen.host, why)
    return None


def missing_security_settings(config: Config) -> list[str]:
    """Return the security settings that are missing for a node that listens on an external address."""
    security = config.security
    if is_loopback(config.listen.host):
        return []
    missing = []
    if not security.certificate:
        missing += ["security.certificate", "security.key"]
    if not (security.tokens or security.sign_on):
        missing.append("security.tokens")
    if not (config.cluster.alone or config.cluster.on_unix_sockets or security.node_certificate):
        missing += ["security.node_certificate", "security.node_key", "security.node_ca"]
    return missing


def is_loopback(host: str) -> bool:
    """Return whether the host is a loopback address or localhost. Any other name could resolve to anything."""
    try:
        return ip_address(host.strip("[]")).is_loopback
    except ValueError:
        return host == "localhost"

"""A node that requires tokens, with a worker of the same app and version in each of three namespaces."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any
from uuid import uuid4

from benchmarks.harness.processes import Process
from holdfast import Credentials, IngressError, SyncClient, TerminalError
from holdfast_cluster.core.security.permissions import ROLES, ROLES_THAT_NAME_SERVICES
from holdfast_cluster.core.security.tokens import make_token
from tests.cluster.real_node import RealNode, start_node
from tests.cluster.security.tenants import Response, entry, http
from tests.system.namespaces import app
from tests.waiting import eventually

NAMESPACES = ("staging", "production", "default")
PAIRS = [("staging", "production"), ("staging", "default"), ("default", "production")]
"""The namespace of a request, and the one at which it is aimed."""
OWNER = "owner"
UNTOUCHED = [OWNER] * 4
"""The result of an order that has received only the messages of `Team.finish`."""


@dataclass(frozen=True)
class Order:
    """A run of `app.run`. Its key is used in no other namespace."""

    namespace: str
    key: str
    id: str
    awakeable: str


@dataclass
class Team:
    """One namespace. Its requests don't name it: it comes from their token."""

    namespace: str
    node: RealNode
    tokens: dict[str, str]
    """By role; also ``limited``, for the ingress of `app.order` only, and ``root``, for the whole cluster."""
    client: SyncClient

    def ingress(self, method: str, path: str, body: Any = None, role: str = "ingress", **headers: str) -> Response:
        return http(self.node.http, method, path, body, self.tokens[role], **headers)

    def rest(self, method: str, path: str, body: Any = None, role: str = "admin") -> Response:
        return http(self.node.admin, method, path, body, self.tokens[role])

    def metadata(self, role: str) -> tuple[tuple[str, str], ...]:
        return (("authorization", f"Bearer {self.tokens[role]}"),)

    def start_order(self) -> Order:
        key = uuid4().hex
        handle = self.client.send(app.run[key])
        return Order(self.namespace, key, handle.id, next(iter(handle.stream(str))))

    def finish(self, order: Order) -> list[str] | str:
        """Send an order all that it waits for, and return its result or its error."""
        with suppress(IngressError, TerminalError):  # Another message has ended it.
            self.client.resolve_awakeable(order.awakeable, OWNER)
            self.client.signal(order.id, "go", OWNER)
            self.client.publish(app.paid[order.key], OWNER)
            self.client.send(app.note[order.key], OWNER)
        try:
            return self.client.attach(app.run[order.key])
        except TerminalError as error:
            return error.message

    @cached_property
    def ended_order(self) -> Order:
        order = self.start_order()
        assert self.finish(order) == UNTOUCHED
        return order


def _write_tokens(file: Path) -> dict[str, dict[str, str]]:
    root = make_token("root")
    entries, tokens = [entry(root, "admin")], {namespace: {"root": root} for namespace in NAMESPACES}
    kinds = {role: (role, ["*"] if role in ROLES_THAT_NAME_SERVICES else None) for role in ROLES}
    for namespace in NAMESPACES:
        for name, (role, services) in (kinds | {"limited": ("ingress", ["order"])}).items():
            token = tokens[namespace][name] = make_token(f"{namespace}-{name}")
            entries.append(entry(token, role, services, f'namespaces = ["{namespace}"]'))
    file.write_text("".join(entries))
    return tokens


@contextmanager
def serving_teams(directory: Path) -> Iterator[dict[str, Team]]:
    """Yield the teams by namespace. Commands of `RealNode.cli` use the token ``root``."""
    tokens = _write_tokens(directory / "tokens.toml")
    with ExitStack() as stack:
        node = start_node(directory, "--set", f"security.tokens={directory / 'tokens.toml'}")
        stack.callback(node.process.kill)
        node.environment["HOLDFAST_TOKEN"] = tokens["default"]["root"]
        teams = {}
        for namespace, own in tokens.items():
            environment = {"HOLDFAST_CONNECT": node.address, "HOLDFAST_VERSION": "v1", "HOLDFAST_TOKEN": own["worker"]}
            log = directory / f"{namespace}.log"
            worker = Process(namespace, [sys.executable, "-m", app.__name__], log, environment | {"WHERE": namespace})
            worker.start()
            stack.callback(worker.kill)
            client = stack.enter_context(SyncClient(node.address, credentials=Credentials(token=own["admin"])))
            team = teams[namespace] = Team(namespace, node, own, client)
            eventually(
                lambda team=team: team.ingress("POST", "/tools/where").status == 200, "it serves", process=worker
            )
        yield teams

"""A cluster that requires tokens, with the data of two owners, and a token of every kind.

The limited tokens cover ``shop*``. The name of everything else contains `FOREIGN`, and every payload contains `SECRET`.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass, field
from functools import cache
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

from benchmarks.harness.cluster import Cluster, Machine
from holdfast_cluster.core.security.permissions import ROLES, ROLES_THAT_NAME_SERVICES
from holdfast_cluster.core.security.tokens import digest, make_token
from tests.cluster.real_node import RealNode
from tests.waiting import eventually

SECRET = "s3cret"
FOREIGN = "vault"
FOREIGN_KEY = "f0reign"
"""The key of the other owner's objects. Unlike its services' names, no request contains it unless it is echoed."""
SECONDS = 60


@dataclass(frozen=True)
class Response:
    status: int
    text: str
    headers: dict[str, str]

    @property
    def json(self) -> Any:
        return json.loads(self.text)


@cache
def session_cookie(port: int, token: str) -> str:
    """Sign in to the web UI, and return the value of the Cookie header. A token that is refused gets a forged one."""
    with closing(HTTPConnection("127.0.0.1", port, timeout=SECONDS)) as connection:
        connection.request("POST", "/ui/session", token)
        return connection.getresponse().getheader("set-cookie", f"holdfast={token}").partition(";")[0]


def http(port: int, method: str, path: str, body: Any = None, token: str | None = None, **headers: str) -> Response:
    """Send a request. A body that is not bytes is sent as JSON, and ``_`` in the name of a header becomes ``-``."""
    sent = {"accept": "application/json"} | {name.replace("_", "-"): value for name, value in headers.items()}
    if token is not None:
        sent["authorization"] = f"Bearer {token}"
    if body is not None and not isinstance(body, bytes):
        body, sent["content-type"] = json.dumps(body), "application/json"
    connection = HTTPConnection("127.0.0.1", port, timeout=SECONDS)
    try:
        connection.request(method, path, body, sent)
        response = connection.getresponse()
        return Response(response.status, response.read().decode(errors="replace"), dict(response.getheaders()))
    finally:
        connection.close()


@dataclass
class Data:
    """The names and ids of one owner's data."""

    service: str
    key: str
    invocations: dict[str, str] = field(default_factory=dict)
    """The id of an invocation of each handler."""
    deployment: str = ""
    awakeable: str = ""
    job: str = ""

    @property
    def schedule(self) -> str:
        return f"{self.service}-nightly"


@dataclass
class Tenants:
    cluster: Cluster
    nodes: list[RealNode]
    file: Path
    tokens: dict[str, str]
    """By name: each role, each role with ``-limited``, ``expired`` and ``unknown``."""
    own: Data
    other: Data

    @property
    def node(self) -> RealNode:
        return self.nodes[-1]

    def ingress(self, token: str, method: str, path: str, body: Any = None, **headers: str) -> Response:
        return http(self.node.http, method, path, body, self.tokens[token], **headers)

    def rest(self, token: str, method: str, path: str, body: Any = None) -> Response:
        return http(self.node.admin, method, path, body, self.tokens[token])

    def rows(self, token: str, statement: str) -> list[dict[str, Any]]:
        response = self.rest(token, "POST", "/query", {"query": statement})
        assert response.status == 200, response
        assert "missing" not in response.json
        return response.json["rows"]

    def send(self, path: str, body: Any = None, **headers: str) -> str:
        response = self.ingress("admin", "POST", f"/{path}/send", body, **headers)
        assert response.status == 202, response
        return response.json["invocationId"]

    def populate(self, data: Data) -> None:
        """Create an invocation in each state, a schedule, a limit rule and a job, and wait until they have settled."""
        base, value = f"{data.service}/{data.key}", f"{SECRET} of {data.key}"
        ids = data.invocations
        ids["store"] = self.send(f"{base}/store", value, idempotency_key="first", x_note=value)
        ids["run"] = self.send(f"{data.service}_flow/{data.key}/run", value)
        for handler in ("fail", "crash", "retry", "hold"):
            ids[handler] = self.send(f"{base}/{handler}", value)
        ids["queued"] = self.send(f"{base}/store", value)
        schedule = {"target": f"{base}/store", "input": value, "cron": "0 0 29 2 *"}
        assert self.rest("admin", "PUT", f"/schedules/{data.schedule}", schedule).status == 200
        assert self.rest("admin", "PUT", f"/limits/rules/{data.service}%2Fhold", {"at_once": 3}).status == 200
        job = {"action": "purge", "filter": {"service": data.service, "handler": "none"}}
        data.job = self.rest("admin", "POST", "/jobs", job).json["id"]
        of_service = f"FROM sys_invocation WHERE target_service_name = '{data.service}'"
        [callee] = eventually(
            lambda: self.rows(
                "admin", f"SELECT id, pinned_deployment_id {of_service} AND target_handler_name = 'wait'"
            ),
            "the call has arrived",
        )
        ids["wait"] = callee["id"]
        journal = f"/invocations/{ids['wait']}/journal"
        data.awakeable = eventually(lambda: self.rest("admin", "GET", journal).json["awaiting"], "it waits")[0]["id"]
        data.deployment = self.rest("admin", "GET", f"/services/{data.service}").json["deployment_id"]
        for name, condition in (
            ("fail", "status = 'completed'"),
            ("crash", "status = 'paused'"),
            ("retry", "last_failure IS NOT NULL"),
        ):
            statement = f"SELECT id {of_service} AND id = '{ids[name]}' AND {condition}"
            eventually(lambda statement=statement: self.rows("admin", statement), f"{name}: {condition}")
        assert self.ingress("admin", "GET", f"/holdfast/attach/{ids['run']}").status == 200


def entry(token: str, role: str, services: list[str] | None = None, more: str = "") -> str:
    listed = "" if services is None else f"services = {json.dumps(services)}\n"
    return f'[{token.split("_")[1]}]\nrole = "{role}"\nsha256 = "{digest(token)}"\n{listed}{more}\n'


def write_tokens(file: Path) -> dict[str, str]:
    tokens = {name: make_token(name) for name in ("expired", "unknown")}
    entries = [entry(tokens["expired"], "admin", more="expires = 2020-01-31")]
    for role in ROLES:
        tokens[role], tokens[f"{role}-limited"] = make_token(role), make_token(f"{role}-limited")
        entries.append(entry(tokens[role], role, ["*"] if role in ROLES_THAT_NAME_SERVICES else None))
        entries.append(entry(tokens[f"{role}-limited"], role, ["shop*"]))
    tokens["exact"] = make_token("exact")
    entries.append(entry(tokens["exact"], "operator", ["shop"]))
    tokens["gate"] = make_token("gate")
    entries.append(entry(tokens["gate"], "operator", ["vault_gate"]))
    file.write_text("".join(entries))
    return tokens


@contextmanager
def serving_tenants(directory: Path, nodes: int = 1, *settings: str) -> Iterator[Tenants]:
    """Run the nodes and both apps. No service has been called yet."""
    file = directory / "tokens.toml"
    tokens = write_tokens(file)
    cluster = Cluster(directory, (Machine(),) * nodes, settings=(f"security.tokens={file}", *settings))
    environment = {"HOLDFAST_TOKEN": tokens["admin"]}
    real = [
        RealNode(directory, process, port, port + 1, port + 2, environment)
        for process, port in zip(cluster.nodes, cluster.ports, strict=True)
    ]
    with ExitStack() as stack:
        stack.callback(cluster.close)
        cluster.start()
        for name in ("shop", FOREIGN):
            socket = directory / f"{name}.sock"
            stack.callback(real[0].app(socket, "-m tests.cluster.security.tenants_app", SERVICES=name).kill)
            real[0].done("deployments", "register", f"unix:{socket}")
        yield Tenants(cluster, real, file, tokens, Data("shop", "own"), Data(FOREIGN, FOREIGN_KEY))

"""A system under test that is up, and requests to the admin API that Holdfast and Restate share."""

from __future__ import annotations

import json
import ssl
import urllib.request
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from holdfast import Credentials

REQUEST_SECONDS_MAX = 30.0


@dataclass(frozen=True)
class Running:
    """``ports`` holds each node's HTTP port; its gRPC port is the next one, and its admin port the one after that."""

    ports: Sequence[int]
    node_pids: Sequence[int]
    app_pid: int
    client: Credentials | None = None
    """For calls, if the nodes have TLS and tokens."""
    administrator: Credentials | None = None
    worker_pids: Sequence[int] = ()

    @property
    def admin_port(self) -> int:
        return self.ports[0] + 2

    def admin(self, method: str, path: str, body: object = None) -> Any:
        return admin_request(self.admin_port, self.administrator, method, path, body)


def admin_request(port: int, credentials: Credentials | None, method: str, path: str, body: object = None) -> Any:
    """Send JSON, and return the JSON of the response. Raises OSError."""
    head, scheme, tls = {"content-type": "application/json", "accept": "application/json"}, "http", None
    if credentials is not None:
        head["authorization"] = f"Bearer {credentials.token}"
        scheme, tls = "https", ssl.create_default_context(cafile=credentials.ca)
    content = None if body is None else json.dumps(body).encode()
    request = urllib.request.Request(f"{scheme}://127.0.0.1:{port}{path}", content, head, method=method)
    with urllib.request.urlopen(request, timeout=REQUEST_SECONDS_MAX, context=tls) as answer:
        return json.load(answer)

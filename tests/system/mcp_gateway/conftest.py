"""One node with tokens, its app and an HTTP gateway, which the tests of a module share."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from holdfast import Client, Credentials
from holdfast.codec import PLAINTEXT, Codec
from holdfast_cluster.core.security.tokens import digest, make_token
from tests.cluster.real_node import RealNode, start_node
from tests.shared_nodes import shared
from tests.system.mcp_gateway.gateways import APP, HttpGateway, RawClient

ROLES = {
    "gateway": "operator",
    "counting-gateway": "operator",
    "root": "admin",
    "ada": "ingress",
    "bob": "ingress",
    "viewer": "read-only",
}
SERVICES = {
    "gateway": ["shop", "counter", "publish", "internal"],
    "counting-gateway": ["counter"],
    "counting": ["count*"],
}


@dataclass
class Deployment:
    node: RealNode
    gateway: HttpGateway
    tokens: dict[str, str]

    def raw(self, name: str = "ada") -> RawClient:
        return RawClient(self.gateway.url, self.tokens[name])

    def client(self, codec: Codec | None = PLAINTEXT) -> Client:
        return Client(self.node.address, credentials=Credentials(token=self.tokens["root"]), codec=codec)


@pytest.fixture(scope="module")
def deployed():
    with TemporaryDirectory(prefix="holdfast-test-", ignore_cleanup_errors=True) as name:  # short, for a Unix socket
        directory = Path(name)
        tokens = {name: make_token(name) for name in (*ROLES, "counting")}
        entries = [
            f'[{name}]\nrole = "{ROLES.get(name, "ingress")}"\nsha256 = "{digest(token)}"\n'
            + (f"services = {SERVICES[name]}\n" if name in SERVICES else "")
            for name, token in tokens.items()
        ]
        (directory / "tokens.toml").write_text("".join(entries))
        (directory / "gateway.token").write_text(tokens["gateway"])
        node = start_node(directory, "--set", f"security.tokens={directory / 'tokens.toml'}")
        node.environment["HOLDFAST_TOKEN"] = tokens["root"]
        try:
            app = node.app(directory / "app.sock", f"-m {APP}")
            try:
                node.done("deployments", "register", f"unix:{directory / 'app.sock'}")
                options = ["--tokens", str(directory / "tokens.toml"), "--token-file", str(directory / "gateway.token")]
                with HttpGateway(directory, node.grpc, *options, "--allow-origin", "https://chat.example") as gateway:
                    yield shared(Deployment(node, gateway, tokens), node.address, token=tokens["root"])
            finally:
                app.kill()
        finally:
            node.process.kill()

"""An OpenID Connect provider in a thread, whose keys, tokens and outages a test controls."""

import hashlib
import json
import threading
import time
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from uuid import uuid4

import jwt
from cryptography.hazmat.primitives.asymmetric import ec

from holdfast_cluster.core.security.sign_on.oauth import base64url
from tests.repository.documents import blocks
from tests.repository.sources import ROOT
from tests.waiting import SECONDS_MAX

AUDIENCE = "https://holdfast.example.com"
PAGE = ROOT / "docs/operations/security.md"
PROVIDERS_PAGE = ROOT / "deploy/sign-on.md"


def manual_example(start):
    """Return the manual's code block that starts with this text."""
    [text] = [block.text for block in (*blocks(PAGE), *blocks(PROVIDERS_PAGE)) if block.text.startswith(start)]
    return text


def write_sign_on(directory, issuer, *, before="", after=""):
    """Write the manual's file: `platform` administers; `developers` operate staging and read production."""
    path, example = directory / "sign-on.toml", manual_example("issuer =")
    path.write_text(before + example.replace("https://login.example.com", issuer) + after)
    path.chmod(0o600)
    return path


def at_hash(access_token):
    return base64url(hashlib.sha256(access_token.encode()).digest()[:16])


class FakeProvider(ThreadingHTTPServer):
    def __init__(self, handler=None):
        super().__init__(("127.0.0.1", 0), handler or _Handler)
        self.issuer = issuer = f"http://127.0.0.1:{self.server_port}"
        self.discovery = {"issuer": issuer, "jwks_uri": f"{issuer}/keys"}
        self.discovery |= {"authorization_endpoint": f"{issuer}/authorize", "token_endpoint": f"{issuer}/token"}
        self.discovery["userinfo_endpoint"] = f"{issuer}/userinfo"
        self.issued = {}
        self.userinfo = {}
        self.statuses = {}
        self.requests = []
        self.is_down = False
        self.responds = threading.Event()
        self.responds.set()
        self.rotate()

    def rotate(self):
        self.key, self.key_id = ec.generate_private_key(ec.SECP256R1()), uuid4().hex
        self.published = [jwt.algorithms.ECAlgorithm.to_jwk(self.key.public_key(), True) | {"kid": self.key_id}]

    def token(self, *groups, key=None, algorithm="ES256", **changes):
        """Return a token for Ada. A claim that is changed to None is left out."""
        return self.signed({"groups": groups} | changes, key, algorithm)

    def signed(self, changes, key=None, algorithm="ES256"):
        claims = {"iss": self.issuer, "aud": AUDIENCE, "sub": "u1", "exp": time.time() + 3600}
        claims |= {"email": "ada@example.com", "email_verified": True} | changes
        payload = json.dumps({name: value for name, value in claims.items() if value is not None}).encode()
        return jwt.api_jws.encode(payload, self.key if key is None else key, algorithm, {"kid": self.key_id})


class _Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        server = self.server
        self.rfile.read(int(self.headers.get("content-length", 0)))
        server.requests.append(self.path)
        server.responds.wait(SECONDS_MAX)
        documents = {"/keys": {"keys": server.published}, "/token": server.issued, "/userinfo": server.userinfo}
        document = documents.get(self.path, server.discovery)
        self.send_response(
            server.statuses.get(self.path, 502 if server.is_down else 400 if "error" in document else 200)
        )
        self.end_headers()
        self.wfile.write(json.dumps(document).encode())

    def do_POST(self):
        self.do_GET()

    def log_message(self, *arguments):
        pass


@contextmanager
def fake_provider(server=None):
    with server or FakeProvider() as server:
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        try:
            yield server
        finally:
            server.responds.set()
            server.shutdown()

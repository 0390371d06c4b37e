"""Serves the web UI of an embedded node.

Every user of the machine can reach a loopback port, so it requires a token. The node's Unix socket still needs none.
"""

from __future__ import annotations

import logging
import os
import secrets
from contextlib import suppress
from pathlib import Path

from holdfast_cluster.admin.listener import LIMITS, AdminHttp
from holdfast_cluster.admin.rest.dispatch import Rest
from holdfast_cluster.admin.ui.pages import Pages
from holdfast_cluster.admin.ui.sign_in import SignIn
from holdfast_cluster.core.http.server import HttpServer
from holdfast_cluster.core.ingress.http_api import IngressHttp
from holdfast_cluster.core.security.guards import guard_http
from holdfast_cluster.core.security.permissions import Permission
from holdfast_cluster.core.security.sessions import Sessions
from holdfast_cluster.core.security.tokens import Tokens, digest, make_token
from holdfast_cluster.embedding.folder import SOCKETS, UI_LINK, UI_TOKENS
from holdfast_cluster.node.node import Node
from holdfast_log.runtime.connections import UNAVAILABLE_ERRNOS

logger = logging.getLogger(__name__)

HOST, IPV6_HOST = "127.0.0.1", "::1"
HOST_NAME_BYTES = 12
TOKEN_NAME = "owner"


async def open_web_ui(node: Node) -> str:
    """Listen until the process ends, and return a URL that signs in. Raises OSError."""
    token = make_token(TOKEN_NAME)
    port = await HttpServer("admin", _pages(node, token), LIMITS).start(HOST, 0)
    return _link(HOST, port, token)


async def open_site_ui(node: Node, port: int) -> None:
    """Listen until the process ends, and save the link that signs in. A failure only warns, so the site's work goes on.

    The link is not logged, since others may read a site's log. It has a random host name, because a browser sends the
    cookies of 127.0.0.1 to every port there, and so to the servers of the machine's other users.
    """
    token, file = make_token(TOKEN_NAME), f"{SOCKETS}/{UI_LINK}"
    try:
        with suppress(FileNotFoundError):
            os.unlink(file)  # A node that has died leaves its link behind.
        bound = await _listen_on_localhost(_pages(node, token), port)
        with os.fdopen(os.open(file, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "w") as opened:
            opened.write(_link(f"{secrets.token_hex(HOST_NAME_BYTES)}.localhost", bound, token) + "\n")
    except OSError as error:
        logger.warning("the site runs without its web UI, which can't be opened on port %d: %s", port, error)


async def _listen_on_localhost(pages: Pages, port: int) -> int:
    """Listen on both loopback addresses, and return the port. Raises OSError.

    Browsers try ::1 first for a name below localhost, so another program that listened there would get the token.
    """
    server = HttpServer("admin", pages, LIMITS)
    bound = await server.start(HOST, port)
    try:
        await HttpServer("admin", pages, LIMITS).start(IPV6_HOST, bound)
    except OSError as error:
        if error.errno not in UNAVAILABLE_ERRNOS:  # Otherwise this machine has no IPv6.
            await server.close(grace_seconds=0)
            raise
    return bound


def _link(host: str, port: int, token: str) -> str:
    return f"http://{host}:{port}/ui/#token={token}"  # Browsers send no fragment to any server.


def _pages(node: Node, token: str) -> Pages:
    tokens, admin = _only(token), node.administration
    rest = Rest(admin.servicer, admin.queries)
    sessions = Sessions(tokens, node.base.config.security)
    return Pages(
        guard_http(AdminHttp(node.status, rest), tokens, rest.permission, checks_services=True),
        guard_http(IngressHttp(node.ingress), tokens, Permission.CALL, checks_services=True),
        SignIn(sessions, None, secure=False, grpc_port=lambda: 0, socket=node.base.addresses.of("grpc")),
    )


def _only(token: str) -> Tokens:
    Path(UI_TOKENS).write_text(f'[{TOKEN_NAME}]\nrole = "admin"\nsha256 = "{digest(token)}"\n')
    return Tokens(UI_TOKENS)

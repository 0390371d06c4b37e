"""``holdfast mcp``: serves handlers as MCP tools until it is stopped."""

from __future__ import annotations

import asyncio
import logging
import os
import pkgutil
import re
import socket
import sys
from collections.abc import Coroutine
from contextlib import redirect_stdout
from importlib import import_module
from importlib.util import find_spec
from typing import TYPE_CHECKING, Any
from urllib.parse import urlsplit

import click

from holdfast_cluster.cli.common.durations import DurationType
from holdfast_cluster.cli.common.failure import FAILED, USAGE, CommandFailed
from holdfast_cluster.cli.common.options import connection_options, credential_environment
from holdfast_proto.frameworks import checked_framework
from holdfast_proto.installation import install_hint
from holdfast_proto.notation.quantity import parse_size
from holdfast_proto.notation.text import Unreadable, file_path, host_port

if TYPE_CHECKING:
    from holdfast.codec import Codec
    from holdfast_cluster.programs.mcp.authorization import ProtectedResource
    from holdfast_cluster.programs.mcp.clients import Limits
    from holdfast_cluster.programs.mcp.node_client import NodeClient

logger = logging.getLogger(__name__)

DEFAULT_HOST, DEFAULT_PORT = "127.0.0.1", 8090
RESULT_BYTES_MIN = 10_000
"""A smaller limit would leave no room for the parts of a large result."""
_WILDCARDS = ("0.0.0.0", "[::]")
_HOST = re.compile(r"[A-Za-z0-9_.-]+|\[[0-9A-Fa-f:.]+\]")
_ORIGIN = re.compile(rf"[a-z][a-z0-9+.-]*://({_HOST.pattern})(:[0-9]+)?")


@click.command()
@click.option(
    "--http",
    is_flag=False,
    flag_value=f"{DEFAULT_HOST}:{DEFAULT_PORT}",
    metavar="[[HOST:]PORT]",
    help=f"Serve streamable HTTP instead of stdio; without a value, on {DEFAULT_HOST}:{DEFAULT_PORT}.",
)
@click.option("--tokens", metavar="FILE", help="The file of the tokens that HTTP clients need; see holdfast token.")
@click.option("--sign-on", metavar="FILE", help="Accept the tokens of the provider in this file; needs --url.")
@click.option("--url", metavar="URL", help="The gateway's URL, as clients that sign on are given it.")
@click.option("--audience", metavar="TEXT", help="The audience of the provider's tokens, if it is not --url.")
@click.option("--certificate", metavar="FILE", help="Serve HTTPS with this PEM certificate.")
@click.option("--key", metavar="FILE", help="The certificate's private key.")
@click.option("--allow-host", multiple=True, metavar="NAME", help="A host name in clients' URLs; repeatable.")
@click.option("--allow-origin", multiple=True, metavar="URL", help="An Origin header to accept; repeatable.")
@click.option("--insecure", is_flag=True, help="Serve HTTP without the tokens or TLS that would be required.")
@click.option("--codec", metavar="MODULE:NAME", help="The app's codec, to encode inputs, answers and results.")
@click.option(
    "--wait",
    "wait_s",
    type=DurationType(),
    help="Answer a longer call with a handle. Default: 45s, and no limit for the Python client.",
)
@click.option("--max-result", metavar="SIZE", help="Offer a larger result in parts. Default: what the client takes.")
@click.option(
    "--log-level",
    type=click.Choice(("debug", "info", "warning", "error"), case_sensitive=False),
    default="info",
    show_default=True,
    help="Minimum level to log.",
)
@connection_options
def mcp(
    http: str | None, codec: str | None, wait_s: float | None, max_result: str | None, log_level: str, address: str,
    **http_options: Any,
) -> None:  # fmt: skip
    """Serve the handlers that have mcp=True as tools of the Model Context Protocol.

    A call is a durable task, which survives the loss of this process, the app and a node. If the cluster requires
    tokens, this command needs an operator's. See docs/integrations/mcp.md.

    \b
    Examples:
      holdfast mcp
      holdfast mcp --http
      holdfast mcp --http 8090 --tokens tokens.toml --token-file gateway.token
    """
    if http is None and (given := [name for name, value in http_options.items() if value]):
        raise CommandFailed(f"--{given[0].replace('_', '-')} has no effect without --http", USAGE)
    _check_package()
    from holdfast._client.credentials import Credentials
    from holdfast_cluster.programs.mcp.node_client import NodeClient
    from holdfast_cluster.programs.mcp.stdio import serve_stdio

    limits = _limits(wait_s, max_result)
    environment = credential_environment()
    _set_up_logging(log_level.lower())
    try:
        credentials = Credentials.from_environment(environment)
        node = NodeClient(address, credentials, None if codec is None else _load_codec(codec))
        if http is None:
            serving = serve_stdio(node, credentials.token, limits)
        else:
            serving = _prepare_http(node, http, limits, has_token=credentials.token is not None, **http_options)
    except (Unreadable, ValueError) as error:
        raise CommandFailed(str(error), USAGE) from None
    except OSError as error:
        raise CommandFailed(f"{error.filename}: {error.strerror}" if error.filename else str(error), USAGE) from None
    asyncio.run(serving)


def _check_package() -> None:
    if find_spec("mcp") is None:
        raise CommandFailed(f"this command needs additional packages: {install_hint('mcp')}", USAGE)
    try:
        with checked_framework("holdfast mcp", "mcp"):
            from holdfast_cluster.programs.mcp.compatibility import check_names

            check_names()
            for transport in ("stdio", "http"):
                import_module(f"holdfast_cluster.programs.mcp.{transport}")
    except ImportError as error:
        raise CommandFailed(str(error), USAGE) from None


def _limits(wait_s: float | None, max_result: str | None) -> Limits:
    from holdfast_cluster.programs.mcp.clients import Limits

    if wait_s is not None and wait_s <= 0:
        raise CommandFailed("--wait must be above zero", USAGE)
    try:
        result_bytes = None if max_result is None else parse_size(max_result)
    except ValueError as error:
        raise CommandFailed(f"--max-result: {error}", USAGE) from None
    if result_bytes is not None and result_bytes < RESULT_BYTES_MIN:
        raise CommandFailed(f"--max-result must be at least {RESULT_BYTES_MIN} bytes", USAGE)
    return Limits(wait_s, result_bytes)


def _set_up_logging(level: str) -> None:
    from holdfast_cluster.core.config.config import LoggingConfig
    from holdfast_cluster.core.config.log_format import set_up_logging

    set_up_logging(LoggingConfig(level=level), "")  # type: ignore[arg-type]  # click has checked it
    for library in ("mcp", "uvicorn", "sse_starlette"):  # At lower levels they log whole messages, and session ids.
        logging.getLogger(library).setLevel(max(logging.WARNING, logging.getLogger().level))


def _load_codec(name: str) -> Codec:
    sys.path.insert(0, os.getcwd())
    try:
        with redirect_stdout(sys.stderr):  # Under stdio, stdout belongs to the protocol.
            codec: Codec = pkgutil.resolve_name(name)
    except (ImportError, AttributeError, ValueError) as error:
        raise CommandFailed(f"--codec {name}: {error}", USAGE) from None
    if isinstance(codec, type | str | bytes) or not (hasattr(codec, "encode") and hasattr(codec, "decode")):
        raise CommandFailed(f"--codec {name} must name the instance that the app passes as codec=", USAGE)
    return codec


def _prepare_http(
    node: NodeClient, address: str, limits: Limits, *, has_token: bool, tokens: str | None, certificate: str | None,
    key: str | None, allow_host: tuple[str, ...], allow_origin: tuple[str, ...], insecure: bool,
    sign_on: str | None, url: str | None, audience: str | None,
) -> Coroutine[Any, Any, None]:  # fmt: skip
    """Check the options, bind the port, and return the coroutine that serves it. Raises CommandFailed, OSError."""
    from holdfast_cluster.core.config.rules import is_loopback
    from holdfast_cluster.core.security.tokens import Tokens
    from holdfast_cluster.programs.mcp.http import HttpOptions, serve_http
    from holdfast_log.runtime.tls import Tls, TlsFiles

    with_host = f"{DEFAULT_HOST}:{address}" if address.isdecimal() else address
    try:
        host, _, port = host_port(with_host, port_min=0).rpartition(":")
    except Unreadable as error:
        raise CommandFailed(f"--http {address!r} {error}", USAGE) from None
    if (certificate is None) != (key is None):
        raise CommandFailed("pass --certificate and --key together", USAGE)
    resource = _resource(sign_on, url, audience)
    if url is not None:
        allow_host = (*allow_host, re.sub(r":\d+$", "", urlsplit(url).netloc))
    is_local, is_open = is_loopback(host), tokens is None and resource is None
    missing = ["--tokens"] if is_open and (has_token or not is_local) else []
    missing += ["--certificate", "--key"] if certificate is None and not is_local else []
    if missing:
        risk = f"everyone who reaches {host} could " + ("use the tools" if is_open else "read the tokens")
        if not insecure:
            raise CommandFailed(f"{risk}: pass {', '.join(missing)}, or accept that with --insecure", USAGE)
        logger.warning("%s (--insecure is set)", risk)
    _check_names(host, allow_host, allow_origin)
    options = HttpOptions(
        tokens=None if is_open else Tokens(tokens and file_path(tokens), resource.provider if resource else None),
        resource=resource,
        tls=Tls(TlsFiles(file_path(certificate), file_path(key)), protocols=("http/1.1",))
        if certificate and key
        else None,
        hosts=allow_host if host in _WILDCARDS else (host, *allow_host),
        origins=allow_origin,
    )
    family = socket.AF_INET6 if host.startswith("[") else socket.AF_INET
    try:
        listener = socket.create_server((host.strip("[]"), int(port)), family=family)
    except OSError as error:
        raise CommandFailed(f"can't listen on {host}:{port}: {error.strerror}", FAILED) from None
    return serve_http(node, listener, options, limits)


def _resource(sign_on: str | None, url: str | None, audience: str | None) -> ProtectedResource | None:
    from holdfast_cluster.core.security.security import open_provider
    from holdfast_cluster.core.security.sign_on.oauth import SignOnFailed, check_url
    from holdfast_cluster.programs.mcp.authorization import ProtectedResource

    if sign_on is None or url is None:
        if sign_on or url or audience:
            raise CommandFailed("to accept a provider's tokens, pass both --sign-on and --url", USAGE)
        return None
    try:
        check_url(url)
    except SignOnFailed as error:
        raise CommandFailed(f"--url {error}", USAGE) from None
    return ProtectedResource(url, open_provider(file_path(sign_on), audience or url))


def _check_names(host: str, allow_host: tuple[str, ...], allow_origin: tuple[str, ...]) -> None:
    if host in _WILDCARDS and not allow_host:
        raise CommandFailed(f"on {host}, pass --allow-host with each host name that clients' URLs have", USAGE)
    for name in allow_host:
        if not _HOST.fullmatch(name):
            raise CommandFailed(f"--allow-host {name!r} must be one host name or address, without a port", USAGE)
    for origin in allow_origin:
        if not _ORIGIN.fullmatch(origin):
            raise CommandFailed(f"--allow-origin {origin!r} must be an origin, such as https://chat.example", USAGE)

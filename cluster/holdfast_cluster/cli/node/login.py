"""``holdfast login`` and ``logout``: the code flow of a native app, with a redirect to loopback (RFC 8252)."""

from __future__ import annotations

import queue
import secrets
import sys
import threading
import time
import webbrowser
from http.server import BaseHTTPRequestHandler
from socketserver import ThreadingTCPServer
from typing import Any

import click
import msgspec

from holdfast_cluster.cli.common.connection import RPC_SECONDS_MAX, connect, failure_of, login_path
from holdfast_cluster.cli.common.dry_run import print_dry_run
from holdfast_cluster.cli.common.failure import FAILED, UNAVAILABLE, USAGE, CommandFailed
from holdfast_cluster.cli.common.logins import Login, LoginFile
from holdfast_cluster.cli.common.options import (
    TOKEN_FILE,
    client_options,
    credential_environment,
    dry_run_option,
    is_dry_run,
    timeout_option,
)
from holdfast_cluster.cli.common.output import print_json, printable
from holdfast_cluster.core.security.sign_on.oauth import (
    Client,
    CodeFlow,
    Endpoints,
    ProviderApi,
    ProviderUnavailable,
    SignOnFailed,
)

CALLBACK_PATH = "/callback"
DEFAULT_PORT = 8250
"""Many providers compare the whole redirect URI, although RFC 8252 says that they must accept any port."""
_POLL_SECONDS = 0.05


@click.command()
@click.option("--no-browser", is_flag=True, help="Only print the URL of the provider's page.")
@click.option(
    "--port",
    type=click.IntRange(1, 65_535),
    help=f"The local port to which the browser returns. Default: {DEFAULT_PORT}.",
)
@click.option("--print-token", is_flag=True, help="Print a valid token of the stored login, without signing in.")
@timeout_option("How long to wait for the browser.", "5m")
@dry_run_option
@client_options
def login(no_browser: bool, port: int | None, print_token: bool, timeout_s: float, address: str, as_json: bool) -> None:
    """Sign in at the cluster's OpenID Connect provider, in a browser.

    Later commands for the same address use the login and renew it, unless they are given a token. See
    docs/operations/security.md.

    The tokens are stored in holdfast/logins under XDG_CONFIG_HOME or ~/.config. If the provider has a private CA, set
    SSL_CERT_FILE for all commands, since any of them may renew the login.

    \b
    Examples:
      holdfast login --address holdfast.example.com:8081 --ca system
      holdfast login --no-browser
      holdfast login --print-token
    """
    file = LoginFile(login_path(address))
    if print_token:
        if no_browser or port is not None or is_dry_run():
            raise CommandFailed("--no-browser, --port and --dry-run have no effect with --print-token", USAGE)
        token = file.token()
        _report(as_json, token, token=token)
        return
    if any(credential_environment().get(name) for name in (TOKEN_FILE, "HOLDFAST_TOKEN")):
        raise CommandFailed(f"commands would use your token instead: unset HOLDFAST_TOKEN and {TOKEN_FILE}", USAGE)
    client = _client_of(address)
    if is_dry_run():
        print_dry_run(f"sign in at {client.issuer}, with the client {client.client_id}", as_json, issuer=client.issuer)
        return
    try:
        signed_in = _sign_in(client, port, timeout_s, opens_browser=not no_browser)
    except SignOnFailed as error:
        raise CommandFailed(str(error), UNAVAILABLE if isinstance(error, ProviderUnavailable) else FAILED) from None
    if (refusal := _refusal(address, signed_in.token)) is not None:
        raise CommandFailed(f"{address} does not accept the provider's token: {refusal[0]}", FAILED)
    file.store(signed_in)
    _report(as_json, f"signed in to {address}", address=address, issuer=client.issuer)


@click.command()
@dry_run_option
@client_options
def logout(address: str, as_json: bool) -> None:
    """Delete the login for an address, and revoke its refresh token if the provider can.

    \b
    Example:
      holdfast logout --address holdfast.example.com:8081
    """
    paths = [path for tls in (True, False) if (path := login_path(address, tls=tls)).exists()]
    if is_dry_run():
        print_dry_run(f"delete {', '.join(map(str, paths)) or 'nothing'}", as_json)
        return
    for removed in [LoginFile(path).remove() for path in paths]:
        try:
            api = ProviderApi(removed.client.issuer)
            if removed.refresh_token is not None and (endpoints := api.discover()).revocation_endpoint:
                api.revoke(endpoints, removed.client, removed.refresh_token)
        except SignOnFailed as error:
            raise CommandFailed(f"the login was deleted, but not revoked: {error}", FAILED) from None
    text = f"signed out of {address}" if paths else f"not signed in to {address}"
    _report(as_json, text, address=address, was_signed_in=bool(paths))


def _report(as_json: bool, text: str, **document: object) -> None:
    if as_json:
        print_json(document)
    else:
        click.echo(text)


def _client_of(address: str) -> Client:
    refusal = _refusal(address, None)
    if refusal is None:
        raise CommandFailed(
            f"{address} has no sign-on provider (security.sign_on); see docs/operations/security.md",
            FAILED,
        )
    client: Client | None = msgspec.json.decode(refusal[1], type=Client | None)
    if client is None:
        raise CommandFailed(f"the sign-on file of {address} names no client without a secret (cli_client_id)", FAILED)
    return client


def _refusal(address: str, token: str | None) -> tuple[str, bytes] | None:
    """Return the node's reason and challenge if it asks the holder of ``token`` to sign in."""
    import grpc

    from holdfast_cluster.core.security.guards import LOGIN_METADATA, SIGN_ON_METADATA

    with connect(address, anonymous=True) as node:
        # Every kind of node has this method, and answers it without a quorum.
        reflect = node.channel.stream_stream("/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo")
        try:
            authorization = () if token is None else (("authorization", f"Bearer {token}"),)
            metadata = (*authorization, (LOGIN_METADATA, "1"))
            list(reflect(iter(()), timeout=RPC_SECONDS_MAX, metadata=metadata))
        except grpc.RpcError as error:
            trailers: Any = error.trailing_metadata()
            if (challenge := dict(trailers or ()).get(SIGN_ON_METADATA)) is not None:
                return error.details() or "", challenge
            codes = grpc.StatusCode
            if error.code() not in (codes.UNAUTHENTICATED, codes.PERMISSION_DENIED, codes.INVALID_ARGUMENT):
                raise failure_of(error, address) from error
    return None


def _sign_in(client: Client, port: int | None, timeout_s: float, *, opens_browser: bool) -> Login:
    """Raises SignOnFailed, CommandFailed."""
    api = ProviderApi(client.issuer)
    with _listen(client, api, api.discover(), port) as server:
        url = server.flow.url(server.endpoints)
        click.echo(f"To sign in to {printable(client.audience or client.client_id)}, open\n{url}", err=True)
        if opens_browser:  # Some browsers don't return until they are closed.
            threading.Thread(target=webbrowser.open, args=(url,), daemon=True).start()
        return server.wait(timeout_s)


def _listen(client: Client, api: ProviderApi, endpoints: Endpoints, port: int | None) -> _CallbackServer:
    """Raises CommandFailed."""
    try:
        return _CallbackServer(client, api, endpoints, DEFAULT_PORT if port is None else port)
    except OSError as error:
        problem = f"can't listen on 127.0.0.1:{DEFAULT_PORT if port is None else port}: {error.strerror}"
    if port is not None:
        raise CommandFailed(problem, FAILED)
    click.echo(f"warning: {problem}; using another port, which some providers refuse", err=True)
    return _listen(client, api, endpoints, port=0)


class _CallbackServer(ThreadingTCPServer):
    """Has a thread for each connection, because browsers open connections that they never use."""

    daemon_threads = True
    allow_reuse_address = sys.platform != "win32"  # There it would share a port that another program listens on.

    def __init__(self, client: Client, api: ProviderApi, endpoints: Endpoints, port: int) -> None:
        super().__init__(("127.0.0.1", port), _Callback)
        self.endpoints = endpoints
        self._client = client
        self._api = api
        self.flow = self._flow_of(client.first_attempt())
        self.outcomes = queue.SimpleQueue[Login | SignOnFailed]()

    def wait(self, timeout_s: float) -> Login:
        """Raises SignOnFailed."""
        threading.Thread(target=self.serve_forever, args=(_POLL_SECONDS,), daemon=True).start()
        deadline = time.monotonic() + timeout_s
        try:
            while self.outcomes.empty() and time.monotonic() < deadline:
                time.sleep(_POLL_SECONDS)  # On Windows, Ctrl-C would not interrupt a wait for the queue.
            outcome = self.outcomes.get_nowait()
        except queue.Empty:
            advice = f"the provider must allow the redirect URI {self.flow.redirect_uri}"
            raise SignOnFailed(f"no browser came back within {timeout_s:g} s; {advice}") from None
        finally:
            self.shutdown()
        if isinstance(outcome, SignOnFailed):
            raise outcome
        return outcome

    def redeem(self, query: str) -> Login | SignOnFailed | None:
        """Return the outcome of the flow, or None if it was replaced by a second attempt."""
        flow = self.flow
        try:
            issued = self._api.redeem(self.endpoints, flow.client, flow.grant(query))
            if not flow.client.needs_resource(issued):
                return Login.of(flow.client, issued)
        except SignOnFailed as error:
            return error
        self.flow = self._flow_of(self._client)
        return None

    def _flow_of(self, client: Client) -> CodeFlow:
        return CodeFlow(client, f"http://127.0.0.1:{self.server_address[1]}{CALLBACK_PATH}", secrets.token_bytes(32))


class _Callback(BaseHTTPRequestHandler):
    server: _CallbackServer
    timeout = RPC_SECONDS_MAX

    def do_GET(self) -> None:
        server = self.server
        path, _, query = self.path.partition("?")
        if path != CALLBACK_PATH or not server.flow.is_answered_by(query):
            self.send_error(404)
            return
        if (outcome := server.redeem(query)) is None:
            self.send_response(302)
            self.send_header("location", server.flow.url(server.endpoints))
            self.end_headers()
            return
        try:
            self.send_response(200)
            self.send_header("content-type", "text/plain")
            self.end_headers()
            self.wfile.write(b"You can close this page. The terminal shows the result of holdfast login.\n")
        finally:
            server.outcomes.put(outcome)

    def log_message(self, format: str, *args: Any) -> None:
        """Log nothing, because the request holds the code."""

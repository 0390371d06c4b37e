"""Serves `mcp_shop` over stdio or streamable HTTP, and builds each framework's client for it."""

import json
import os
import secrets
import signal
import sys
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from tests.agents import mcp_shop
from tests.agents.providers.clients import HTTP

SECONDS_MAX = 600
ADD, ORDER = [("add", {"item": "PROMPT"})], [("order", {})]


class Shop:
    def __init__(self, folder):
        self.ledger = folder / "ledger"

    def __enter__(self):
        return self

    def __exit__(self, *error):
        assert error[0] or not self.sessions(), "a session was left open"

    def toolset(self, **options):
        from pydantic_ai.mcp import MCPToolset

        return MCPToolset(self.transport(), id="shop", init_timeout=SECONDS_MAX, **options)

    def adapter(self):
        from langchain.mcp import MCPAdapter

        return MCPAdapter(self.transport())


class StdioShop(Shop):
    def __init__(self, folder, keep_alive=False):
        super().__init__(folder)
        self._pids, self._keep_alive = folder / "pids", keep_alive
        self._pids.touch()
        self.params = {"command": sys.executable, "args": ["-IS", mcp_shop.__file__, str(self.ledger), str(self._pids)]}

    @property
    def opened(self):
        return len(self._pids.read_text().split())

    def sessions(self):
        return [pid for pid in map(int, self._pids.read_text().split()) if exists(pid)]

    def forget(self):
        for pid in self.sessions():
            os.kill(pid, signal.SIGKILL)

    def server(self, kind=None, **options):
        from agents.mcp import MCPServerStdio

        return (kind or MCPServerStdio)(self.params, client_session_timeout_seconds=SECONDS_MAX, **options)

    def transport(self):
        from fastmcp.client.transports import StdioTransport

        return StdioTransport(**self.params, keep_alive=self._keep_alive)


class HttpShop(Shop):
    def __init__(self, folder):
        super().__init__(folder)
        self.baskets, self.opened = {}, 0
        self.unknown_status = 404
        self.refusals = 0  # how many of the next requests get the status 503
        self._server = ThreadingHTTPServer(("127.0.0.1", 0), Requests)
        self._server.shop = self
        self.url = f"http://127.0.0.1:{self._server.server_port}/mcp"
        threading.Thread(target=self._server.serve_forever, args=(0.05,), daemon=True).start()

    def __exit__(self, *error):
        self._server.shutdown()
        self._server.server_close()
        super().__exit__(*error)

    def sessions(self):
        return list(self.baskets)

    def forget(self):
        self.baskets.clear()

    def server(self, **options):
        from agents.mcp import MCPServerStreamableHttp

        params = {"url": self.url, "timeout": SECONDS_MAX, "httpx_client_factory": http_client}
        return MCPServerStreamableHttp(params, name="shop", client_session_timeout_seconds=SECONDS_MAX, **options)

    def transport(self, **options):
        from fastmcp.client.transports import StreamableHttpTransport

        return StreamableHttpTransport(self.url, httpx_client_factory=http_client, **options)


class Requests(BaseHTTPRequestHandler):
    def do_POST(self):
        shop, session = self.server.shop, self.headers["mcp-session-id"]
        message = json.loads(self.rfile.read(int(self.headers["content-length"])))
        if shop.refusals:
            shop.refusals -= 1
            return self._reply(503)
        if message.get("method") == "initialize":
            shop.baskets[session := secrets.token_hex()] = []
            shop.opened += 1
        if session and session not in shop.baskets:
            return self._reply(shop.unknown_status)
        if "id" not in message:
            return self._reply(202)
        return self._reply(200, mcp_shop.answer(message, shop.baskets.get(session), shop.ledger), session)

    def do_GET(self):
        self._reply(405)

    def do_DELETE(self):
        self.server.shop.baskets.pop(self.headers["mcp-session-id"], None)
        self._reply(200)

    def log_message(self, *_):
        pass

    def _reply(self, status, body="", session=None):
        self.send_response(status)
        self.send_header("content-type", "application/json")
        self.send_header("content-length", str(len(body)))
        if session:
            self.send_header("mcp-session-id", session)
        self.end_headers()
        self.wfile.write(body.encode())


def http_client(**options):
    from httpx2 import AsyncClient

    return AsyncClient(**HTTP, **options | {"timeout": SECONDS_MAX})


def exists(pid):
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return False
    return True

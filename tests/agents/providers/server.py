"""A provider on loopback, behind a gateway that may end its streams early and without an error."""

import json
import secrets
import threading
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from holdfast.agents.scripted import Request
from tests.agents.providers.formats import FORMATS, as_chat


@dataclass(frozen=True)
class Refusal:
    status: int
    error: dict


class Provider(ThreadingHTTPServer):
    request_queue_size = 128

    def __init__(self, api, script):
        """``script`` takes a `Request`, and returns a `Message` or a `Refusal`."""
        super().__init__(("127.0.0.1", 0), Connection)
        self.api, self.script, self.requests = api, script, []
        self.bodies = []  # The requests in their own format.
        self.gateway = lambda events: events
        # The adapters remember a model by its address, and a later test may get the same port.
        self.url = f"http://127.0.0.1:{self.server_port}/{secrets.token_hex(4)}"

    @property
    def forms(self):
        return ["stream" if request.body["stream"] else "whole" for request in self.requests]


class Connection(BaseHTTPRequestHandler):
    disable_nagle_algorithm = True

    def do_POST(self):
        body = json.loads(self.rfile.read(int(self.headers["content-length"])))
        self.server.bodies.append(body)
        streams = bool(body.get("stream")) or ":streamGenerateContent" in self.path
        self.server.requests.append(request := Request(body | {"messages": as_chat(body), "stream": streams}))
        if isinstance(reply := self.server.script(request), Refusal):
            self.respond(reply.status, "application/json", json.dumps({"error": reply.error}))
            return
        whole, events = FORMATS[self.server.api](reply, body, secrets.token_hex(6))
        if streams:
            self.respond(200, "text/event-stream", "".join(self.server.gateway(events)))
        else:
            self.respond(200, "application/json", json.dumps(whole))

    def respond(self, status, kind, content):
        with suppress(ConnectionError):  # Tests crash the client's app.
            self.send_response(status)
            self.send_header("content-type", kind)
            self.send_header("content-length", str(len(content)))
            self.end_headers()
            self.wfile.write(content.encode())

    def log_message(self, *_):
        pass


@contextmanager
def providing(api, script):
    with Provider(api, script) as provider:
        thread = threading.Thread(target=provider.serve_forever, args=(0.01,))
        thread.start()
        try:
            yield provider
        finally:
            provider.shutdown()
            thread.join()

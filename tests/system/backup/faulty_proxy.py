"""An HTTP proxy on loopback that interrupts chosen requests to an S3 server."""

import threading
from contextlib import closing, contextmanager, suppress
from enum import Enum, auto
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from itertools import product
from urllib.parse import urlsplit

SECONDS_MAX = 60


class Fault(Enum):
    HALF_REQUEST = auto()
    """The server receives half of the body, and then the connection closes."""
    LOST_RESPONSE = auto()
    """The server performs the request, but the client receives nothing."""
    HALF_RESPONSE = auto()
    """The client receives half of the response."""


class FaultyProxy(ThreadingHTTPServer):
    request_queue_size = 128

    def __init__(self, server_url: str) -> None:
        super().__init__(("127.0.0.1", 0), _Forwarder)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.upstream = urlsplit(server_url).netloc
        self.planned: list[tuple[str, str, Fault]] = []
        """The faults that have not been injected yet, each with the method and the path segment that it waits for."""
        self._lock = threading.Lock()

    def plan(self, method, segments, faults) -> None:
        """Inject each fault once, in order, for each of the path segments."""
        with self._lock:
            self.planned += product([method], segments, faults)

    def take_fault(self, method: str, target: str) -> Fault | None:
        segments = urlsplit(target).path.split("/")
        with self._lock:
            for planned in self.planned:
                if planned[0] == method and planned[1] in segments:
                    self.planned.remove(planned)
                    return planned[2]
        return None


class _Forwarder(BaseHTTPRequestHandler):
    """Forwards one request per connection. The Host header stays as it is, because the signature covers it."""

    def forward(self) -> None:
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        fault = self.server.take_fault(self.command, self.path)
        with closing(HTTPConnection(self.server.upstream, timeout=SECONDS_MAX)) as upstream:
            sent = body[: len(body) // 2] if fault is Fault.HALF_REQUEST else body
            upstream.request(self.command, self.path, sent, dict(self.headers))
            if fault is Fault.HALF_REQUEST:
                return
            response = upstream.getresponse()
            content = response.read()
        if fault is Fault.LOST_RESPONSE:
            return
        replaced = ("connection", "content-length", "transfer-encoding")
        lines = [
            f"HTTP/1.1 {response.status} {response.reason}",
            "Connection: close",
            f"Content-Length: {len(content)}",
        ]
        lines += [f"{name}: {value}" for name, value in response.getheaders() if name.lower() not in replaced]
        whole = "\r\n".join([*lines, "", ""]).encode("latin-1") + content
        missing_bytes = (len(content) or len(whole)) // 2 if fault is Fault.HALF_RESPONSE else 0
        with suppress(ConnectionError):  # The node has stopped meanwhile.
            self.wfile.write(whole[: len(whole) - missing_bytes])

    do_GET = do_PUT = do_POST = do_DELETE = forward


@contextmanager
def faulty_proxy(server_url: str):
    with FaultyProxy(server_url) as proxy:
        thread = threading.Thread(target=proxy.serve_forever, args=(0.02,))
        thread.start()
        try:
            yield proxy
        finally:
            proxy.shutdown()
            thread.join()

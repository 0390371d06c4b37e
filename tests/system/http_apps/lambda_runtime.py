"""Runs a function in awslambdaric, AWS's Python runtime, which polls a mock of Lambda's Runtime API on loopback."""

from __future__ import annotations

import json
import sys
import threading
import time
import uuid
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from queue import SimpleQueue
from typing import Any

from benchmarks.harness.processes import Process

TIMEOUT_SECONDS = 60


@contextmanager
def running(folder: Path, source: str, environment: dict[str, str]) -> Iterator[Callable[[Any, Any], Any]]:
    """Serve ``handler`` of the module ``source``, and yield a function that invokes it. Its log is function.log."""
    events, responses, one_at_a_time = SimpleQueue[Any](), SimpleQueue[tuple[str, Any]](), threading.Lock()

    class RuntimeApi(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"

        def do_GET(self) -> None:
            assert self.path == "/2018-06-01/runtime/invocation/next"
            if (event := events.get()) is None:
                self.close_connection = True
                return
            body = json.dumps(event).encode()
            self.send_response(200)
            self.send_header("Lambda-Runtime-Aws-Request-Id", str(uuid.uuid4()))
            self.send_header("Lambda-Runtime-Deadline-Ms", str(int((time.time() + TIMEOUT_SECONDS) * 1000)))
            self.send_header("Content-Type", "application/json")
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

        def do_POST(self) -> None:
            responses.put((self.path, json.loads(self.rfile.read(int(self.headers["content-length"])))))
            self.send_response(202)
            self.send_header("Content-Length", "0")
            self.end_headers()

    def invoke(event: Any, context: Any) -> Any:
        with one_at_a_time:
            events.put(event)
            path, response = responses.get(timeout=TIMEOUT_SECONDS)
        assert path.endswith("/response"), response
        return response

    (folder / "function.py").write_text(source)
    with ThreadingHTTPServer(("127.0.0.1", 0), RuntimeApi) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        environment = {**environment, "AWS_LAMBDA_RUNTIME_API": f"127.0.0.1:{server.server_port}"}
        command = [sys.executable, "-m", "awslambdaric", "function.handler"]
        process = Process("function", command, folder / "function.log", environment, folder)
        process.start()
        try:
            yield invoke
        finally:
            process.kill()
            events.put(None)
            server.shutdown()

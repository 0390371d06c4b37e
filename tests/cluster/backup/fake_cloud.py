"""An object store on loopback that speaks as much S3 as a backup uses, and misbehaves as real services do."""

import os
import re
import threading
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qsl, unquote, urlsplit

PAGE_KEYS = 7


def isolate(monkeypatch, **variables):
    """Replace the machine's cloud settings, so that no client looks for credentials at a metadata address."""
    for name in list(os.environ):
        if name.startswith(("AWS_", "AZURE_", "GOOGLE_")) or name.upper().endswith(("_PROXY", "_CA_BUNDLE")):
            monkeypatch.delenv(name)
    safe = {
        "AWS_EC2_METADATA_DISABLED": "true",
        "AWS_CONFIG_FILE": os.devnull,
        "AWS_SHARED_CREDENTIALS_FILE": os.devnull,
    }
    for name, value in (safe | variables).items():
        monkeypatch.setenv(name, str(value))


class FakeCloud(ThreadingHTTPServer):
    def __init__(self, tls):
        super().__init__(("127.0.0.1", 0), _Request)
        if tls is not None:
            self.socket = tls.wrap_socket(self.socket, server_side=True)
        self.url = f"http{'s' if tls else ''}://127.0.0.1:{self.server_port}"
        self.objects: dict[str, bytes] = {}
        self.requests: list[str] = []
        self.intercept = lambda request: None
        """May return a status and a body, which replace the normal response."""
        self.order = sorted


class _Request(BaseHTTPRequestHandler):
    def serve(self):
        target = urlsplit(self.path)
        self.key = unquote(target.path).removeprefix("/bucket").lstrip("/")
        self.body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        self.server.requests.append(self.command)
        status, body = self.server.intercept(self) or self._perform(dict(parse_qsl(target.query)))
        body = body.encode() if isinstance(body, str) else body
        self.send_response(status)
        for name, value in {
            "Content-Length": len(body),
            "ETag": '"1"',
            "Last-Modified": self.date_time_string(),
        }.items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(body)

    do_GET = do_PUT = do_POST = serve

    def _perform(self, query):
        objects = self.server.objects
        if self.command == "PUT":
            if self.key in objects:
                return 412, ""
            objects[self.key] = self.body
            return 200, ""
        if self.command == "POST":
            for key in re.findall("<Key>(.*?)</Key>", self.body.decode()):
                objects.pop(key, None)
            return 200, "<DeleteResult></DeleteResult>"
        if self.key:
            return (200, objects[self.key]) if self.key in objects else (404, "")
        # Like a directory bucket, it has no start-after.
        keys = self.server.order([key for key in objects if key.startswith(query.get("prefix", ""))])
        if "delimiter" in query:
            prefix = query.get("prefix", "")
            names = {rest.partition("/")[0] for key in keys if "/" in (rest := key.removeprefix(prefix))}
            folders = (f"<CommonPrefixes><Prefix>{prefix}{name}/</Prefix></CommonPrefixes>" for name in names)
            return 200, f"<ListBucketResult>{''.join(folders)}</ListBucketResult>"
        start = int(query.get("continuation-token", 0))
        rows = [
            f"<Contents><Key>{key}</Key><Size>{len(objects[key])}</Size>"
            "<LastModified>2026-01-01T00:00:00Z</LastModified></Contents>"
            for key in keys[start : start + PAGE_KEYS]
        ]
        if start + PAGE_KEYS < len(keys):
            rows.append(f"<NextContinuationToken>{start + PAGE_KEYS}</NextContinuationToken>")
        return 200, f"<ListBucketResult>{''.join(rows)}</ListBucketResult>"

    def log_message(self, *arguments):
        pass


@contextmanager
def fake_cloud(tls=None):
    with FakeCloud(tls) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        try:
            yield server
        finally:
            server.shutdown()
            thread.join()

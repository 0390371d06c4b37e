"""A bucket in memory, on 127.0.0.1, that speaks as much S3 as a backup uses, and answers as slowly as a distant one.

A real server behind `slow_link.py` would take longer to fill, and would compete with the measured process for the CPU.
"""

from __future__ import annotations

import asyncio
import os
import re
from bisect import bisect_left, bisect_right, insort
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from threading import Thread
from urllib.parse import parse_qsl, unquote, urlsplit

import uvloop

URL = "s3://bucket"
PAGE_KEYS = 1_000
PACKET_BYTES = 16 * 1024
"""The unit in which responses take turns on a narrow link."""

_HEAD = 'HTTP/1.1 {} -\r\nContent-Length: {}\r\nETag: "1"\r\nLast-Modified: Thu, 01 Jan 2026 00:00:00 GMT\r\n\r\n'
_ROW = "<Contents><Key>{}</Key><Size>{}</Size><LastModified>2026-01-01T00:00:00Z</LastModified></Contents>"


class Bucket:
    """The attributes may be changed while it serves."""

    def __init__(self) -> None:
        self.latency_seconds = 0.0
        self.at_once_max = 0
        """Unless 0, requests beyond this number get 503 SlowDown."""
        self.bytes_per_second = 0.0
        """Unless 0, all responses share a link of this speed."""
        self.requests = Counter[str]()
        """By kind: GET, PUT, LIST or DELETE."""
        self.most_at_once = 0
        self.objects: dict[str, bytes] = {}
        self._keys: list[str] = []
        self._at_once = 0
        self._link = asyncio.Lock()

    def fill(self, objects: dict[str, bytes]) -> None:
        """Add objects while no client is at work."""
        self.objects |= objects
        self._keys = sorted(self.objects)

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with suppress(asyncio.IncompleteReadError, ConnectionError):  # The client has closed the connection.
            while True:
                head = (await reader.readuntil(b"\r\n\r\n")).decode()
                length = re.search(r"(?i)\ncontent-length: (\d+)", head)
                body = await reader.readexactly(int(length[1]) if length else 0)
                method, target, _ = head.split(" ", 2)
                self._at_once += 1
                self.most_at_once = max(self.most_at_once, self._at_once)
                is_throttled = 0 < self.at_once_max < self._at_once
                await asyncio.sleep(self.latency_seconds)
                self._at_once -= 1
                slow_down = (503, b"<Error><Code>SlowDown</Code></Error>")
                status, content = slow_down if is_throttled else self._perform(method, target, body)
                await self._send(writer, _HEAD.format(status, len(content)).encode() + content)
        writer.close()

    async def _send(self, writer: asyncio.StreamWriter, response: bytes) -> None:
        size = PACKET_BYTES if self.bytes_per_second else len(response)
        for start in range(0, len(response), size):
            packet = response[start : start + size]
            if self.bytes_per_second:
                async with self._link:
                    await asyncio.sleep(len(packet) / self.bytes_per_second)
            if writer.is_closing():
                raise ConnectionResetError
            writer.write(packet)
            await writer.drain()

    def _perform(self, method: str, target: str, body: bytes) -> tuple[int, bytes]:
        parts = urlsplit(target)
        key = unquote(parts.path).removeprefix("/bucket").lstrip("/")
        kind = "DELETE" if method == "POST" else method if key else "LIST"
        self.requests[kind] += 1
        if kind == "GET":
            return (200, self.objects[key]) if key in self.objects else (404, b"")
        if kind == "LIST":
            return 200, self._list(dict(parse_qsl(parts.query))).encode()
        if kind == "PUT":
            if key in self.objects:
                return 412, b""
            self.objects[key] = body
            insort(self._keys, key)
            return 200, b""
        keys = re.findall("<Key>(.*?)</Key>", body.decode())
        for each in keys:
            if self.objects.pop(each, None) is not None:
                del self._keys[bisect_left(self._keys, each)]
        rows = "".join(f"<Deleted><Key>{each}</Key></Deleted>" for each in keys)
        return 200, f"<DeleteResult>{rows}</DeleteResult>".encode()

    def _list(self, query: dict[str, str]) -> str:
        prefix, keys, rows = query.get("prefix", ""), self._keys, list[str]()
        after = query.get("continuation-token") or query.get("start-after", "")
        while (position := bisect_right(keys, max(prefix, after))) < len(keys) and keys[position].startswith(prefix):
            if len(rows) == PAGE_KEYS:
                rows.append(f"<NextContinuationToken>{after}</NextContinuationToken>")
                break
            after = keys[position]
            folder, slash, _ = after.removeprefix(prefix).partition("/")
            if slash and "delimiter" in query:
                rows.append(f"<CommonPrefixes><Prefix>{prefix}{folder}/</Prefix></CommonPrefixes>")
                after = f"{prefix}{folder}/~"  # It sorts after every key in the folder.
            else:
                rows.append(_ROW.format(after, len(self.objects[after])))
        return f"<ListBucketResult>{''.join(rows)}</ListBucketResult>"


@contextmanager
def distant_bucket() -> Iterator[Bucket]:
    """Serve a bucket at `URL` in a thread, and replace the AWS settings of this process and its later children."""
    bucket, loop = Bucket(), uvloop.new_event_loop()
    server = loop.run_until_complete(asyncio.start_server(bucket.serve, "127.0.0.1", 0))
    for name in [name for name in os.environ if name.startswith("AWS_") or name.upper().endswith("_PROXY")]:
        del os.environ[name]
    os.environ.update(
        AWS_ENDPOINT_URL=f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}",
        AWS_REGION="us-east-1",
        AWS_ACCESS_KEY_ID="benchmark",
        AWS_SECRET_ACCESS_KEY="benchmark",
        AWS_EC2_METADATA_DISABLED="true",
        AWS_CONFIG_FILE=os.devnull,
        AWS_SHARED_CREDENTIALS_FILE=os.devnull,
    )
    Thread(target=loop.run_forever, daemon=True).start()
    try:
        yield bucket
    finally:
        loop.call_soon_threadsafe(server.close)

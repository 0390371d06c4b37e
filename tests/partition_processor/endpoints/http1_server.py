"""An HTTP/1.1 server on loopback that gives every request the same response and keeps its connections alive."""

from __future__ import annotations

import asyncio
import contextlib


def response(body, status=200, **fields):
    lines = [f"HTTP/1.1 {status} X", f"content-length: {len(body)}"]
    lines += [f"{name.replace('_', '-')}: {value}" for name, value in fields.items()]
    return "\r\n".join(lines).encode() + b"\r\n\r\n" + body


class Http1Server:
    def __init__(self):
        self.response = b""
        self.connections = []

    async def __aenter__(self):
        self.listener = await asyncio.start_server(self._serve, "127.0.0.1", 0)
        self.url = f"http://127.0.0.1:{self.listener.sockets[0].getsockname()[1]}"
        return self

    async def __aexit__(self, *_):
        self.listener.close()
        for writer, _ in self.connections:
            writer.transport.abort()
        await asyncio.gather(*(task for _, task in self.connections))

    async def _serve(self, reader, writer):
        self.connections.append((writer, asyncio.current_task()))
        with contextlib.suppress(asyncio.IncompleteReadError, ConnectionError):
            while True:
                head = (await reader.readuntil(b"\r\n\r\n")).lower()
                await reader.readexactly(int(head.partition(b"content-length: ")[2].partition(b"\r")[0]))
                writer.write(self.response)

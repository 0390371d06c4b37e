"""The frames of the TCP transport over Unix sockets, between the processes of a server that is in no cluster.

An address is the path of a socket. The permissions of its directory decide who may connect.
"""

from __future__ import annotations

import asyncio

from holdfast_log.network.transport_tcp import TcpBatchStream, TcpTransport


class UnixTransport(TcpTransport):
    async def listen(self, host: str, port: int = 0) -> int:
        """Listen at the path ``host``, replacing the socket of an earlier process. Raises OSError."""
        self._serving = set()
        self._server = await asyncio.get_running_loop().create_unix_server(
            lambda: TcpBatchStream(self._options, self._on_connection), host
        )
        self.address = host
        return port

    async def _dial_stream(self, peer: str, address: str) -> TcpBatchStream:
        loop = asyncio.get_running_loop()
        async with asyncio.timeout(self._options.hello_seconds_max):
            _, stream = await loop.create_unix_connection(lambda: TcpBatchStream(self._options), address)
        return stream

"""A lean HTTP/2 implementation (RFC 9113) for high-volume connections: sessions with apps, and endpoints over HTTP.

| module | contents |
|---|---|
| `frames` | frame encoding, and the constants of the RFC |
| `headers` | header blocks: encoded without a dynamic table, and decoded with a cache |
| `connection` | the protocol's state machine, without IO, for both ends |
| `protocol` | a connection on asyncio |
"""

from holdfast_proto.http2.connection import Connection, Http2Stream, Receiver, Settings, StreamLost
from holdfast_proto.http2.frames import ErrorCode, error_name
from holdfast_proto.http2.headers import Head, fields_block, request_block, response_block
from holdfast_proto.http2.protocol import Http2Protocol, connect

__all__ = [
    "Connection",
    "ErrorCode",
    "Head",
    "Http2Protocol",
    "Http2Stream",
    "Receiver",
    "Settings",
    "StreamLost",
    "connect",
    "error_name",
    "fields_block",
    "request_block",
    "response_block",
]

"""A lean HTTP/2 (RFC 9113) for connections that carry much: the session with an app, endpoints over HTTP.

| file | |
|---|---|
| `frames` | the bytes of frames, and the numbers of the RFC |
| `headers` | header blocks: written without a table, read once for each that differs |
| `connection` | the rules, without IO, for both ends |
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

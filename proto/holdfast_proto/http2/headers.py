"""Header blocks (HPACK, RFC 7541): encoded without a dynamic table, and decoded with a cache.

Peers repeat the same request headers and the same 200 response. An encoded block is therefore plain bytes that can be
stored and sent many times, and a decoded block is cached by its bytes, together with its validation. The cache is
correct only while a block does not depend on earlier ones; see `HeadReader`.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from functools import lru_cache
from typing import Final

from hpack import Decoder

Fields = Iterable[tuple[bytes, bytes]]

DEFAULT_TABLE_BYTES = 4_096
"""Size of the dynamic table with which every connection starts."""
EMPTY_TABLE = b"\x20"
"""A dynamic table size update to zero, which satisfies any limit that a peer may announce."""
CACHED_HEADS_MAX = 256
CACHED_FIELDS_MAX = 256
"""Maximum number of cached encodings of request lines, and of fields. Most of them repeat."""
CACHED_BLOCK_BYTES_MAX = 2_048
_SECRET = frozenset({b"authorization", b"cookie", b"proxy-authorization", b"set-cookie"})
_HTTP1_ONLY = frozenset({b"connection", b"proxy-connection", b"keep-alive", b"transfer-encoding", b"upgrade"})
_PSEUDO = frozenset({b":method", b":scheme", b":authority", b":path", b":status"})
_NAME: Final = re.compile(rb"[!#$%&'*+.^_`|~0-9a-z-]+")
_BAD_VALUE: Final = re.compile(rb"[\0\r\n]|^[ \t]|[ \t]$")
_STATUS: Final = re.compile(rb"[1-5][0-9][0-9]")
_INDEX_OF_STATUS = {200: b"\x88", 204: b"\x89", 206: b"\x8a", 304: b"\x8b", 400: b"\x8c", 404: b"\x8d", 500: b"\x8e"}

VALUE_SEPARATORS = {b"cookie": b"; ", b"idempotency-key": b"\n"}
"""The separators for the values of a repeated header, where the default comma is wrong. No value can contain a newline,
so one idempotency key with a comma can be distinguished from two keys.
"""


class Head:
    """Decoded headers or trailers. An instance is shared by all messages with the same block, so do not change it."""

    __slots__ = (
        "authority",
        "content_length",
        "fields",
        "headers",
        "method",
        "path",
        "prepared",
        "problem",
        "scheme",
        "status",
    )

    def __init__(self, fields: Fields) -> None:
        pseudo: dict[bytes, bytes] = {}
        self.fields = plain = list[tuple[bytes, bytes]]()
        self.headers: dict[bytes, bytes] = {}
        """The regular headers by name. The values of a repeated name are joined, as RFC 9110 allows."""
        self.problem = ""
        """The reason why the headers are malformed, if they are; the stream is then refused."""
        self.prepared: object = None
        """A slot in which the receiver may cache what it derives from these headers."""
        for name, value in fields:
            if name[:1] == b":":
                if plain or name in pseudo or name not in _PSEUDO:
                    self.problem = f"the pseudo-header {name!r} is unknown, repeated or out of place"
                pseudo[name] = value
            else:
                self._add(name, value)
                plain.append((name, value))
        self.method = pseudo.get(b":method", b"")
        self.scheme = pseudo.get(b":scheme", b"")
        self.authority = pseudo.get(b":authority", b"")
        self.path = pseudo.get(b":path", b"")
        status = pseudo.get(b":status", b"")
        self.status = int(status) if _STATUS.fullmatch(status) else 0
        length = self.headers.get(b"content-length")
        self.content_length = -1  # The header is absent.
        if length is not None:
            if length.isdigit() and len(length) < 20:
                self.content_length = int(length)
            else:
                self.problem = f"content-length is {length!r}"
        if any(map(_BAD_VALUE.search, pseudo.values())):
            self.problem = "a pseudo-header has a line end or space around it"

    def _add(self, name: bytes, value: bytes) -> None:
        if not _NAME.fullmatch(name):
            self.problem = f"{name!r} is not a valid header name"
        elif _BAD_VALUE.search(value):
            self.problem = f"the header {name.decode()} has a line end or space around it"
        elif name in _HTTP1_ONLY or (name == b"te" and value.lower() != b"trailers"):
            self.problem = f"the header {name.decode()} is not allowed in HTTP/2"
        earlier = self.headers.get(name)
        self.headers[name] = value if earlier is None else earlier + VALUE_SEPARATORS.get(name, b", ") + value

    @property
    def is_request(self) -> bool:
        return bool(self.method and not self.status and (self.method == b"CONNECT" or (self.scheme and self.path)))

    @property
    def is_trailer(self) -> bool:
        return not (self.status or self.method or self.scheme or self.path or self.authority)


class HeadReader:
    """Decodes the header blocks of one connection, in order, because each may change the dynamic table.

    A cached result is used only if the table is empty, and was empty with the same size when the block was first
    decoded. That is nearly always the case, because our settings ask peers not to use the table.
    """

    def __init__(self, list_bytes_max: int) -> None:
        self._decoder = Decoder(list_bytes_max)
        self._cache: dict[bytes, Head] = {}
        self._cache_table_size = 0  # The table's maximum size when the cached blocks were decoded.

    def read(self, block: bytes) -> Head:
        """Decode a block. Raises HPACKError, after which no later block of the connection can be decoded."""
        table = self._decoder.header_table
        before = -1 if table.dynamic_entries else table.maxsize
        if before == self._cache_table_size:
            known = self._cache.get(block)
            if known is not None:
                return known
        head = Head([(bytes(name), bytes(value)) for name, value in self._decoder.decode(block, raw=True)])
        if table.maxsize == before and not table.dynamic_entries and len(block) <= CACHED_BLOCK_BYTES_MAX:
            if before != self._cache_table_size or len(self._cache) >= CACHED_HEADS_MAX:
                self._cache.clear()
                self._cache_table_size = before
            self._cache[block] = head
        return head


def request_block(method: bytes, scheme: bytes, authority: bytes, path: bytes, fields: Fields = ()) -> bytes:
    """Encode the headers of a request. Field names must be lower case."""
    return _request_line(method, scheme, authority, path) + fields_block(fields)


@lru_cache(maxsize=CACHED_FIELDS_MAX)
def _request_line(method: bytes, scheme: bytes, authority: bytes, path: bytes) -> bytes:
    start = b"\x83" if method == b"POST" else b"\x82" if method == b"GET" else b"\x02" + _string_literal(method)
    start += b"\x87" if scheme == b"https" else b"\x86" if scheme == b"http" else b"\x06" + _string_literal(scheme)
    return start + b"\x01" + _string_literal(authority) + b"\x04" + _string_literal(path)


def response_block(status: int, fields: Fields = ()) -> bytes:
    return (_INDEX_OF_STATUS.get(status) or b"\x08" + _string_literal(b"%d" % status)) + fields_block(fields)


def fields_block(fields: Fields) -> bytes:
    """Encode regular fields, as trailers or to append to a request or response block."""
    return b"".join([_field(name, value) for name, value in fields])


@lru_cache(maxsize=CACHED_FIELDS_MAX)
def _field(name: bytes, value: bytes) -> bytes:
    return (b"\x10" if name in _SECRET else b"\x00") + _string_literal(name) + _string_literal(value)


def _string_literal(text: bytes) -> bytes:
    """Encode a string literal. Huffman coding would cost more than it saves on a local network."""
    size = len(text)
    if size < 127:
        return bytes((size,)) + text
    size -= 127
    length = bytearray((127,))
    while size >= 128:
        length.append(size & 127 | 128)
        size >>= 7
    length.append(size)
    return bytes(length) + text

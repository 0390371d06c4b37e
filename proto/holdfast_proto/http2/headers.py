"""Header blocks (HPACK, RFC 7541): written without a table, and read once for each that differs.

Peers say the same again and again: the same request line and headers, the same 200. So a block that we write is plain
bytes that its user may keep and send many times, and a block that was read is remembered by its bytes, with all that
was checked about it. That is right only while nothing depends on what came before: see `HeadReader`.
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
HEADS_REMEMBERED_MAX = 256
LINES_REMEMBERED_MAX = 256
"""Of those that we write: most are the same again."""
BLOCK_REMEMBERED_BYTES_MAX = 2_048
_SECRET = frozenset({b"authorization", b"cookie", b"proxy-authorization", b"set-cookie"})
_OF_HTTP_1 = frozenset({b"connection", b"proxy-connection", b"keep-alive", b"transfer-encoding", b"upgrade"})
_PSEUDO = frozenset({b":method", b":scheme", b":authority", b":path", b":status"})
_NAME: Final = re.compile(rb"[!#$%&'*+.^_`|~0-9a-z-]+")
_BAD_VALUE: Final = re.compile(rb"[\0\r\n]|^[ \t]|[ \t]$")
_STATUS: Final = re.compile(rb"[1-5][0-9][0-9]")
_INDEX_OF_STATUS = {200: b"\x88", 204: b"\x89", 206: b"\x8a", 304: b"\x8b", 400: b"\x8c", 404: b"\x8d", 500: b"\x8e"}

BETWEEN = {b"cookie": b"; ", b"idempotency-key": b"\n"}
"""What stands between the values of a header that comes several times, where that is no comma. A line end is in no
value, so one key that has a comma is told from two.
"""


class Head:
    """What stands before a body, or behind it (trailers). Shared by all that said the same: never changed."""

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
        """A repeated name is joined with a comma, as RFC 9110 allows."""
        self.problem = ""
        """What makes it malformed; the stream is then refused."""
        self.prepared: object = None
        """What its user made of it, for his own use."""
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
        self.content_length = -1  # nothing is said
        if length is not None:
            if length.isdigit() and len(length) < 20:
                self.content_length = int(length)
            else:
                self.problem = f"content-length is {length!r}"
        if any(map(_BAD_VALUE.search, pseudo.values())):
            self.problem = "a pseudo-header has a line end or space around it"

    def _add(self, name: bytes, value: bytes) -> None:
        if not _NAME.fullmatch(name):
            self.problem = f"{name!r} is no name of a header"
        elif _BAD_VALUE.search(value):
            self.problem = f"the header {name.decode()} has a line end or space around it"
        elif name in _OF_HTTP_1 or (name == b"te" and value.lower() != b"trailers"):
            self.problem = f"the header {name.decode()} has no place in HTTP/2"
        earlier = self.headers.get(name)
        self.headers[name] = value if earlier is None else earlier + BETWEEN.get(name, b", ") + value

    @property
    def is_request(self) -> bool:
        return bool(self.method and not self.status and (self.method == b"CONNECT" or (self.scheme and self.path)))

    @property
    def is_trailer(self) -> bool:
        return not (self.status or self.method or self.scheme or self.path or self.authority)


class HeadReader:
    """Blocks of one connection, in their order: each may change a table that later ones refer to. A block is looked up
    by its bytes only while that table is empty and was empty, with the same size, when it was first read: then it
    means the same. As we ask peers to keep none, that is nearly always so."""

    def __init__(self, list_bytes_max: int) -> None:
        self._decoder = Decoder(list_bytes_max)
        self._known: dict[bytes, Head] = {}
        self._known_size = 0  # of the empty table, when they were read

    def read(self, block: bytes) -> Head:
        """Raises HPACKError: nothing that follows on the connection can be understood."""
        table = self._decoder.header_table
        before = -1 if table.dynamic_entries else table.maxsize
        if before == self._known_size:
            known = self._known.get(block)
            if known is not None:
                return known
        head = Head([(bytes(name), bytes(value)) for name, value in self._decoder.decode(block, raw=True)])
        if table.maxsize == before and not table.dynamic_entries and len(block) <= BLOCK_REMEMBERED_BYTES_MAX:
            if before != self._known_size or len(self._known) >= HEADS_REMEMBERED_MAX:
                self._known.clear()
                self._known_size = before
            self._known[block] = head
        return head


def request_block(method: bytes, scheme: bytes, authority: bytes, path: bytes, fields: Fields = ()) -> bytes:
    """The block that begins a request. Names are lower case."""
    return _request_line(method, scheme, authority, path) + fields_block(fields)


@lru_cache(maxsize=LINES_REMEMBERED_MAX)
def _request_line(method: bytes, scheme: bytes, authority: bytes, path: bytes) -> bytes:
    start = b"\x83" if method == b"POST" else b"\x82" if method == b"GET" else b"\x02" + _text(method)
    start += b"\x87" if scheme == b"https" else b"\x86" if scheme == b"http" else b"\x06" + _text(scheme)
    return start + b"\x01" + _text(authority) + b"\x04" + _text(path)


def response_block(status: int, fields: Fields = ()) -> bytes:
    return (_INDEX_OF_STATUS.get(status) or b"\x08" + _text(b"%d" % status)) + fields_block(fields)


def fields_block(fields: Fields) -> bytes:
    """Of trailers, or to be put behind one of the others."""
    return b"".join([_field(name, value) for name, value in fields])


@lru_cache(maxsize=LINES_REMEMBERED_MAX)
def _field(name: bytes, value: bytes) -> bytes:
    return (b"\x10" if name in _SECRET else b"\x00") + _text(name) + _text(value)


def _text(text: bytes) -> bytes:
    """A string, not compressed: that costs more than it saves between neighbours."""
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

"""Text as people save and type it: the one place through which files, arguments and settings written by people go.

::

    saved   UTF-8, with or without a byte-order mark; UTF-16 and UTF-32, as PowerShell and Excel write; any line ends
    typed   spaces, quotes and invisible marks around a value; http:// before an address, a slash behind it

What is plain becomes what was meant. What is not raises `Unreadable`, whose message says what it is and what to do.
"""

from __future__ import annotations

import codecs
import json
import os
import re
from pathlib import Path
from typing import Any, NoReturn

PORT_MAX = 65_535

_MARKS = (  # UTF-32 first: its little-endian mark begins like that of UTF-16
    (codecs.BOM_UTF8, "utf-8-sig"),
    (codecs.BOM_UTF32_LE, "utf-32"),
    (codecs.BOM_UTF32_BE, "utf-32"),
    (codecs.BOM_UTF16_LE, "utf-16"),
    (codecs.BOM_UTF16_BE, "utf-16"),
)
_COMPRESSED = {b"\x1f\x8b": "gzip", b"PK\x03\x04": "zip"}
_QUOTES = {'"': '"', "'": "'", "\N{LEFT DOUBLE QUOTATION MARK}": "\N{RIGHT DOUBLE QUOTATION MARK}"}
_INVISIBLE = "\N{ZERO WIDTH NO-BREAK SPACE}\N{ZERO WIDTH SPACE}\N{LEFT-TO-RIGHT MARK}"
_ASKS_A_NODE = re.compile(r"`holdfast (?!dev|server|kafka|outbox|config|token|identity|simulate)[^`]+(?<!--help)(?=`)")
_CONTROL = re.compile(r"[\x00-\x1f\x7f-\x9f\u2028\u2029\u200e\u200f\u202a-\u202e\u2066-\u2069]")


class Unreadable(ValueError):
    """The message is for people: it follows the name of what can't be read."""


# ---------------------------------------------------------------- saved


def decode(data: bytes, charset: str = "") -> str:
    """``charset`` is what the sender says that it is; a mark in the text goes before it. Raises Unreadable."""
    encoding = next((name for mark, name in _MARKS if data.startswith(mark)), "") or charset or _guess(data)
    try:
        return data.decode(encoding)
    except LookupError:
        raise Unreadable(f"is said to be {charset[:40]!r}, which is no known character set: send UTF-8") from None
    except UnicodeDecodeError as error:
        for magic, what in _COMPRESSED.items():
            if data.startswith(magic):
                raise Unreadable(f"is compressed ({what}): unpack it first") from None
        name, line = encoding.removesuffix("-sig").upper(), data.count(b"\n", 0, error.start) + 1
        raise Unreadable(
            f"is not {name}: line {line} has the byte 0x{data[error.start]:02x}; save it as UTF-8"
        ) from None


def _guess(data: bytes) -> str:
    """UTF-16 without a mark has a zero beside each of the first characters, since all that we read begins in ASCII."""
    if len(data) >= 2 and len(data) % 2 == 0 and (data[0] == 0) is not (data[1] == 0):
        return "utf-16-be" if data[0] == 0 else "utf-16-le"
    return "utf-8"


def read(path: str | Path) -> str:
    """A file, with line ends as here. Raises Unreadable, OSError."""
    return decode(Path(path).read_bytes()).replace("\r\n", "\n").replace("\r", "\n")


def read_secret(path: str | Path) -> str:
    """The token that a file has. Raises Unreadable, OSError."""
    return secret(read(path))


def json_bytes(data: bytes, charset: str = "") -> bytes:
    """The same JSON in UTF-8 without a mark, as the standard wants it. Not parsed. Raises Unreadable."""
    return data if data.isascii() and b"\0" not in data[:4] else decode(data, charset).encode()


_AS_SENT = re.compile(r"(utf-(8|16|32)(-[lb]e)?|iso8859-[0-9]+|cp125[0-9])(;bom)?")
"""What `as_sent` takes. ASCII is the same in all of them, or they are Unicode: no text passes for another."""


def original_encoding(data: bytes, plain: bytes, charset: str = "") -> str:
    """What `as_sent` needs to make ``data`` of ``plain``, which `json_bytes` gave for it. Empty: that can't be done."""
    mark, encoding = next(((mark, name) for mark, name in _MARKS if data.startswith(mark)), (b"", ""))
    encoding = encoding.removesuffix("-sig") or charset or _guess(data)
    if mark and encoding != "utf-8":
        encoding += "-le" if mark[0] == 0xFF else "-be"
    how = codecs.lookup(encoding).name + (";bom" if mark else "")
    return how if _AS_SENT.fullmatch(how) and restore_encoding(plain, how) == data else ""


def restore_encoding(plain: bytes, how: str) -> bytes:
    """The bytes that came, of a text in UTF-8: signatures are made over them. ``how`` may be anybody's: what can't be
    written so stays as it is, since a question mark in its place would make one text pass for another."""
    if _AS_SENT.fullmatch(how) is None:
        return plain
    encoding, _, mark = how.partition(";")
    try:
        text = plain.decode()
        return (f"\ufeff{text}" if mark else text).encode(encoding)
    except (UnicodeError, LookupError):
        return plain


def check_json(data: bytes) -> None:
    """Of what `json_bytes` gave. Raises Unreadable, with no more than the reason."""
    try:
        value = _STRICT_JSON.decode(data.decode(json.detect_encoding(data), "surrogatepass"))
        if b"\\u" in data:
            json.dumps(value, ensure_ascii=False).encode()
    except RecursionError:
        raise Unreadable("nested too deeply") from None
    except Unreadable:
        raise
    except UnicodeEncodeError as error:
        half = ascii(error.object[error.start])[1:-1]
        raise Unreadable(f"{half} is half of a character: a text was cut there") from None
    except ValueError as error:
        raise Unreadable(str(error)) from None


def _refuse_constant(name: str) -> NoReturn:
    raise Unreadable(f"{name} is no JSON value: a number must be finite, or null")


_STRICT_JSON = json.JSONDecoder(parse_constant=_refuse_constant)
"""`json.loads` with options would make a decoder for each call."""


# ---------------------------------------------------------------- typed


def strip_input(text: str) -> str:
    """Without what stands around a value by mistake: `docker --env-file`, for one, keeps the quotes of a line."""
    text = text.strip().strip(_INVISIBLE).strip()
    if len(text) > 1 and _QUOTES.get(text[0]) == text[-1]:
        return text[1:-1].strip()
    return text


def file_path(text: str) -> str:
    """Of a file or directory, ``~`` replaced. Raises Unreadable."""
    plain = os.path.expanduser(strip_input(text).removeprefix("file://"))
    if plain.startswith("~"):
        raise Unreadable("this machine knows no such home directory")
    if any(part.startswith(("$", "%")) and len(part) > 1 for part in plain.split("/")):
        raise Unreadable("variables are not replaced here: write the path out")
    if " #" in plain:
        raise Unreadable("a comment needs its own line")
    return plain


def secret(text: str) -> str:
    """A token. Raises Unreadable, which does not show it."""
    plain = strip_input(text)
    if re.fullmatch(r"[!-~]+", plain) is None:
        raise Unreadable("holds no token: that is one word, as `holdfast token` prints it")
    return plain


_SCHEME = re.compile(r"([a-z][a-z0-9+.-]*)://", re.IGNORECASE)
_ADDRESS = re.compile(r"(\[[0-9a-fA-F:.]+(?:%\w+)?\]|[^\s:/@?#\[\]=,;]+)(?::([0-9]+))?")


def host_name(text: str) -> str:
    """To listen on, without brackets. Raises Unreadable."""
    plain = _without_scheme(strip_input(text))
    bare = plain.removeprefix("[").removesuffix("]")
    if bare.count(":") > 1:  # IPv6
        return bare
    match = _ADDRESS.fullmatch(plain)
    if match is None:
        raise Unreadable("is no host name or IP address")
    if match[2]:
        raise Unreadable(f"has a port: it takes the host alone, {match[1]}")
    return match[1]


def grpc_target(text: str, port: int | None = None) -> tuple[str, bool]:
    """What gRPC dials, and whether the address says that it speaks TLS. Raises Unreadable."""
    plain = strip_input(text)
    if plain.startswith(_GRPC_SCHEMES):
        return plain, False
    if re.search(r"[0-9][,;]\s*\S", plain):
        raise Unreadable(
            "names several: write ipv4:10.0.0.1:8081,10.0.0.2:8081, or a name that stands for all in the DNS"
        )
    return host_port(plain, port), plain.lower().startswith(("https://", "grpcs://"))


_GRPC_SCHEMES = ("unix:", "unix-abstract:", "dns:", "ipv4:", "ipv6:", "xds:")
"""Of gRPC itself, and left to it."""


def host_port(text: str, port: int | None = None, port_min: int = 1) -> str:
    """``host:port``, IPv6 in brackets. ``port`` is taken when there is none. Raises Unreadable."""
    plain = _without_scheme(strip_input(text))
    if plain.count(":") > 1 and not plain.startswith("["):
        raise Unreadable("is not of the form host:port; an IPv6 address needs brackets, as in [::1]:8081")
    match = _ADDRESS.fullmatch(plain)
    if match is None or (match[2] is None and port is None):
        raise Unreadable("is not of the form host:port, as in 127.0.0.1:8081")
    number = match[2] or str(port)
    if not port_min <= int(number[:9]) <= PORT_MAX:
        raise Unreadable(f"has the port {number}; ports go from {port_min} to {PORT_MAX}")
    return f"{match[1]}:{int(number)}"


def format_address(host: str, port: int) -> str:
    """One text, with the brackets that IPv6 needs there."""
    return f"[{host}]:{port}" if ":" in host and not host.startswith("[") else f"{host}:{port}"


def _without_scheme(text: str) -> str:
    scheme = _SCHEME.match(text)
    return text if scheme is None else text[scheme.end() :].rstrip("/")


# ---------------------------------------------------------------- shown


CONTINUATION = "\n  | "
"""Precedes each further line of a message, so that none can be mistaken for a message of its own."""


def escaped(text: str, keep: str = "") -> str:
    """Replace each character that controls a terminal or ends a line with its escape sequence, except those in
    ``keep``."""
    return _CONTROL.sub(lambda found: found[0] if found[0] in keep else repr(found[0])[1:-1], text)


def marked_lines(text: str) -> str:
    """Return a text of several lines, such as a traceback, with control characters escaped and each line after the
    first marked as a continuation."""
    return escaped(text, keep="\n\t").replace("\n", CONTINUATION)


def printable_json(document: Any, indent: int | None = None) -> str:
    """Return JSON that keeps letters beyond ASCII, but escapes all characters that control a terminal or end a line."""
    encoded = json.dumps(document, indent=indent, ensure_ascii=False)
    return _CONTROL.sub(lambda found: found[0] if found[0] == "\n" else f"\\u{ord(found[0]):04x}", encoded)


def one_line(text: Any, characters_max: int = 2_000) -> str:
    """What others said, for a log or a terminal: nothing in it ends the line, colours it or turns it around."""
    shown = escaped(str(text)[: characters_max + 1])
    return shown if len(shown) <= characters_max else f"{shown[:characters_max]}…"


def with_address_option(text: str, address: str) -> str:
    """``text`` with the commands in it as they have to be typed to ask the node at ``address``. Empty: they do so by
    themselves."""
    return _ASKS_A_NODE.sub(rf"\g<0> --address {address}", text) if address else text


# ---------------------------------------------------------------- looked for


def attribute_text(value: str | float) -> str:
    """An attribute of an invocation as people write it, and look for it: 12, not 12.0; true."""
    if isinstance(value, bool):
        return "true" if value else "false"
    if isinstance(value, float) and value.is_integer():
        return str(int(value))
    return str(value)


def parse_attribute(text: str) -> str | float:
    """What is written like a number or a truth is one."""
    if text in ("true", "false"):
        return text == "true"
    for kind in (int, float):
        try:
            value = kind(text)
        except ValueError:
            continue
        if abs(value) < 1 << 63 and attribute_text(value) == text:
            return value
    return text

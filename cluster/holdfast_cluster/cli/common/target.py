"""Parsing of the TARGET and BODY arguments of `call`, `send` and similar commands."""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from holdfast_cluster.cli.common.failure import USAGE, CommandFailed
from holdfast_proto.notation.text import Unreadable, check_json, json_bytes, one_line

if TYPE_CHECKING:
    from holdfast_proto import ingress_pb2


def request_of(
    target: str, body: str | None, headers: Sequence[str], idempotency_key: str | None, raw: bool
) -> ingress_pb2.InvokeRequest:
    from holdfast_proto import ingress_pb2

    service, key, handler = split_target(target)
    content = body_bytes(body, raw)
    request_headers = {name.lower(): value for name, value in map(parse_pair, headers)}
    if content and not raw:
        request_headers.setdefault("content-type", "application/json")
    return ingress_pb2.InvokeRequest(
        target=ingress_pb2.Target(service=service, handler=handler, key=key),
        body=content,
        headers=request_headers,
        idempotency_key=idempotency_key,
    )


def split_target(target: str) -> tuple[str, str | None, str]:
    """Return service, key and handler. The key is everything between the first and last slash."""
    parts = target.strip("/").split("/")
    if len(parts) < 2 or not all((parts[0], parts[-1])):
        raise CommandFailed(f"target {target!r} is neither SERVICE/HANDLER nor SERVICE/KEY/HANDLER", USAGE)
    key = "/".join(parts[1:-1]) if len(parts) > 2 else None
    return parts[0], key, parts[-1]


def body_bytes(body: str | None, raw: bool | None, argument: str = "BODY") -> bytes:
    """Read a body with `read_argument`, and check that it is JSON unless ``raw`` is true.

    ``raw`` is None for commands without ``--raw``. ``argument`` is the argument's name in error messages.
    """
    return checked_body(read_argument(body, argument), raw, argument)


def checked_body(content: bytes, raw: bool | None, argument: str) -> bytes:
    hint = "" if raw is None else f"; --raw uses {argument} unchanged"
    if content and not raw:
        try:
            content = json_bytes(content)
        except Unreadable as error:
            raise CommandFailed(f"{argument} {error}{hint}", USAGE) from None
        try:
            check_json(content)
        except Unreadable as error:
            excerpt = one_line(content[:240].decode(errors="replace"), 60)
            raise CommandFailed(
                f"{argument} is not JSON ({error}): {excerpt}; a string needs its own quotes, like '\"Ada\"'{hint}",
                USAGE,
            ) from None
    return content


def read_argument(body: str | None, argument: str) -> bytes:
    """Return the bytes of an argument: "-" reads stdin, and "@path" reads a file."""
    if body is None:
        return b""
    if body in ("-", "@-"):  # "@-" is curl's spelling.
        return sys.stdin.buffer.read()
    if body.startswith("@"):
        try:
            return Path(body[1:]).expanduser().read_bytes()
        except OSError as error:
            raise CommandFailed(f"can't read {argument} from {body[1:]}: {error.strerror}", USAGE) from None
    return os.fsencode(body)


def parse_pair(text: str) -> tuple[str, str]:
    """Split NAME=VALUE."""
    name, equals, value = text.partition("=")
    if not equals or not name.strip():
        raise CommandFailed(f"{text!r} is not of the form NAME=VALUE", USAGE)
    return name.strip(), value

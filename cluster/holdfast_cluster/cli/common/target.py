"""TARGET and BODY arguments of `call` and `send`."""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from holdfast_cluster.cli.common.failure import USAGE, CommandFailed
from holdfast_proto.text import Unreadable, check_json, json_bytes, one_line

if TYPE_CHECKING:
    from holdfast_proto import ingress_pb2


def request_of(
    target: str, body: str | None, headers: Sequence[str], idempotency_key: str | None, raw: bool
) -> ingress_pb2.InvokeRequest:
    """Raises CommandFailed."""
    from holdfast_proto import ingress_pb2

    service, key, handler = split_target(target)
    content = body_bytes(body, raw)
    sent = {name.lower(): value for name, value in map(pair, headers)}
    if content and not raw:
        sent.setdefault("content-type", "application/json")
    return ingress_pb2.InvokeRequest(
        target=ingress_pb2.Target(service=service, handler=handler, key=key),
        body=content,
        headers=sent,
        idempotency_key=idempotency_key,
    )


def split_target(target: str) -> tuple[str, str | None, str]:
    """Service, key and handler. A key may hold slashes: the first part is the service, the last the handler."""
    parts = target.strip("/").split("/")
    if len(parts) < 2 or not all((parts[0], parts[-1])):
        raise CommandFailed(f"target {target!r} is neither SERVICE/HANDLER nor SERVICE/KEY/HANDLER", USAGE)
    key = "/".join(parts[1:-1]) if len(parts) > 2 else None
    return parts[0], key, parts[-1]


def body_bytes(body: str | None, raw: bool | None, argument: str = "BODY") -> bytes:
    """The bytes of BODY: "-" reads stdin, "@path" a file. Unless ``raw``, they must be JSON; None: the command has no
    --raw. ``argument`` is what the command calls it. Raises CommandFailed."""
    way_out = "" if raw is None else f"; --raw takes {argument} as it is"
    content = read_argument(body, argument)
    if content and not raw:
        try:
            content = json_bytes(content)
        except Unreadable as error:
            raise CommandFailed(f"{argument} {error}{way_out}", USAGE) from None
        try:
            check_json(content)
        except Unreadable as error:
            shown = one_line(content[:240].decode(errors="replace"), 60)
            raise CommandFailed(
                f"{argument} is not JSON ({error}): {shown}; a text needs its own quotes, like '\"Ada\"'{way_out}",
                USAGE,
            ) from None
    return content


def read_argument(body: str | None, argument: str) -> bytes:
    """The bytes of an argument: "-" reads stdin, "@path" a file. Raises CommandFailed."""
    if body is None:
        return b""
    if body in ("-", "@-"):  # curl writes the latter
        return sys.stdin.buffer.read()
    if body.startswith("@"):
        try:
            return Path(body[1:]).expanduser().read_bytes()
        except OSError as error:
            raise CommandFailed(f"can't read {argument} from {body[1:]}: {error.strerror}", USAGE) from None
    return os.fsencode(body)


def pair(text: str) -> tuple[str, str]:
    """Raises CommandFailed."""
    name, equals, value = text.partition("=")
    if not equals or not name.strip():
        raise CommandFailed(f"{text!r} is not of the form NAME=VALUE", USAGE)
    return name.strip(), value

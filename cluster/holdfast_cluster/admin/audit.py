"""The audit log: a record of each change that was requested from this node, over gRPC or REST.

A record is written as a line of the node's log, and into a replicated table (see `audit_table`). The caller is
identified by the name of its token, never by the secret. A record shows the names and numbers of the request, but not
the values of bytes and maps, because state, headers and metadata may be private, nor the credentials in a URL.
"""

from __future__ import annotations

import logging
import re
from collections.abc import Awaitable, Iterator
from itertools import islice
from typing import Any, TypeVar

import grpc
from google.protobuf.message import Message

from holdfast_cluster.admin.audit_table import AuditTable
from holdfast_cluster.admin.documents import enum_name
from holdfast_cluster.routing.admin_error import AdminError
from holdfast_cluster.security.caller import ANONYMOUS
from holdfast_cluster.security.tokens import TOKEN
from holdfast_partition_processor.model.audit import AuditOutcome
from holdfast_proto import admin_pb2 as pb

logger = logging.getLogger(__name__)

M = TypeVar("M", bound=Message)

VALUE_CHARACTERS_MAX = 200
ITEMS_MAX = 1_000
"""Items shown of a list or map. All ids of a valid SteerInvocations request fit."""
TARGET_CHARACTERS_MAX = 4_000
"""The length of a target in the table, which fits 100 ids of invocations."""
DETAIL_CHARACTERS_MAX = 500
_SCALARS = (str, int, float)
_UNCERTAIN = (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.DEADLINE_EXCEEDED, grpc.StatusCode.INTERNAL)
_URL = re.compile(r"""://[^\s'"]+""")


def caller_name(authorization: str | bytes | None) -> str:
    """Return the name of the token in an Authorization header that has already been accepted."""
    text = authorization.decode("latin-1") if isinstance(authorization, bytes) else authorization or ""
    found = TOKEN.search(text)
    return found[1] if found is not None else ANONYMOUS


class AuditLog:
    """Records requests. A node without partitions has no ``table``, and writes only the lines."""

    def __init__(self, table: AuditTable | None = None) -> None:
        self._table = table

    async def run(self, caller: str, method: str, request: Message, work: Awaitable[M], per_item: bool = False) -> M:
        """Await the work for a request, and return or raise once its record is durable.

        With ``per_item``, the work records its successes itself."""
        try:
            response = await work
        except AdminError as error:
            self.failed(caller, method, request, error.status, error.message)
            await self.flush()
            raise
        except BaseException:
            self.interrupted(caller, method, request)
            raise
        if not per_item:
            self.done(caller, method, request, response)
        await self.flush()
        return response

    def done(self, caller: str, method: str, request: Message, response: Message | None = None) -> None:
        """Record a request that succeeded. Await `flush` before responding to it."""
        self._store(caller, method, request, log(caller, method, request), AuditOutcome.DONE, _created_id(response))

    def failed(self, caller: str, method: str, request: Message, status: grpc.StatusCode, reason: str) -> None:
        """Record a request that ended with an error."""
        outcome = AuditOutcome.UNKNOWN if status in _UNCERTAIN else AuditOutcome.REFUSED
        doubt = "; the outcome is unknown" if outcome is AuditOutcome.UNKNOWN else ""
        self._store(caller, method, request, log(caller, method, request, reason + doubt), outcome, reason)

    def interrupted(self, caller: str, method: str, request: Message) -> None:
        """Record a request that was cancelled or hit a bug, and that may have taken effect nevertheless."""
        target = _log(caller, method, request, ": interrupted, the outcome is unknown")
        self._store(caller, method, request, target, AuditOutcome.UNKNOWN, "interrupted")

    async def flush(self) -> None:
        """Wait until the records so far are durable."""
        if self._table is not None:
            await self._table.flush()

    def _store(
        self, caller: str, method: str, request: Message, target: str, outcome: AuditOutcome, detail: str
    ) -> None:
        if self._table is not None and not getattr(request, "dry_run", False):
            target = _shortened(target, TARGET_CHARACTERS_MAX)
            detail = _shortened(_without_credentials(detail), DETAIL_CHARACTERS_MAX)
            self._table.append(caller, method, target, outcome, detail, _service_of(request)[:VALUE_CHARACTERS_MAX])


def log(caller: str, method: str, request: Message, refusal: str | None = None) -> str:
    """Write only the line for a request, and return the description of its fields."""
    return _log(caller, method, request, "" if refusal is None else f": refused, {_without_credentials(refusal)}")


def _log(caller: str, method: str, request: Message, outcome: str) -> str:
    fields = " ".join(_describe_fields(request))
    logger.info("%s asked for %s %s%s", caller, method, fields, outcome, extra={"who": caller, "did": method})
    return fields


def _describe_fields(request: Message) -> Iterator[str]:
    for field, value in request.ListFields():
        if isinstance(value, _SCALARS):
            # The text is cut first, because repr() of megabytes is slow.
            shown = _without_credentials(value)[:VALUE_CHARACTERS_MAX] if isinstance(value, str) else value
            if field.enum_type is pb.Job.Action.DESCRIPTOR:  # Other enums were released as numbers.
                shown = enum_name(field.enum_type, int(value))
            yield f"{field.name}={shown!r}"[:VALUE_CHARACTERS_MAX]
        elif isinstance(value, Message):
            yield f"{field.name}=({' '.join(_describe_fields(value))})"
        elif not isinstance(value, bytes):
            more = ", …" if len(value) > ITEMS_MAX else ""
            yield f"{field.name}=[{', '.join(map(_item_name, islice(value, ITEMS_MAX)))}{more}]"


def _item_name(item: Any) -> str:
    return str(getattr(item, "name", "…") if isinstance(item, Message) else item)[:VALUE_CHARACTERS_MAX]


def _without_credentials(text: str) -> str:
    """Replace the user, the password and the query of each URL in a text."""

    def replaced(url: re.Match[str]) -> str:
        _, at, rest = url[0].removeprefix("://").rpartition("@")
        place, question_mark, _ = rest.partition("?")
        return f"://{'…@' if at else ''}{place}{'?…' if question_mark else ''}"

    return _URL.sub(replaced, text)


def _shortened(text: str, characters_max: int) -> str:
    return text if len(text) <= characters_max else text[: characters_max - 1] + "…"


def _service_of(request: Message) -> str:
    """Return the service that a request names, also in its filter or schedule, or an empty string."""
    for part in (request, getattr(request, "filter", None), getattr(request, "schedule", None)):
        if isinstance(service := getattr(part, "service", None), str):
            return service
    return ""


def _created_id(response: Message | None) -> str:
    """Return the id of the job, invocation or deployment that a response names, or an empty string."""
    deployment = getattr(response, "deployment", None)
    ids = (getattr(response, "id", ""), getattr(response, "invocation_id", ""), getattr(deployment, "id", ""))
    return next((each for each in ids if isinstance(each, str) and each), "")

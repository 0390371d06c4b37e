"""Errors with which the ingress refuses a request, over HTTP and gRPC. A failed invocation is a result, not an error.

=====  ==========================================================================================
code   meaning
=====  ==========================================================================================
307    an identified call belongs in another partition; nothing was started
400    the request is malformed, or breaks a rule of its handler
401    the URL of a stream has expired, or its signature is not valid
403    the token is limited to other services
404    no such service, handler or invocation
405    the method is not allowed
409    the workflow was already invoked, or a signal was sent to an invocation that has ended
413    the body is over the limit
415    the body's content encoding is not supported
422    the idempotency key was used before, with another body
429    the service or this node is overloaded; nothing was started
470    the invocation has no result yet
503    retry later: no leader, the node is stopping, the disk is full, or the request timed out
=====  ==========================================================================================
"""

from __future__ import annotations

from holdfast_cluster.core.http.message import STATUS_NOT_READY
from holdfast_log.types import LogError, Overloaded, PayloadTooLarge
from holdfast_partition_processor.catalog.catalog import CatalogError, InvalidInput, UnknownHandler, UnknownService
from holdfast_proto.features.refusals import NOTHING_STARTED, Reason
from holdfast_proto.journal.framing import SIZE_ADVICE
from holdfast_proto.names.identifiers import encode_invocation_id
from holdfast_proto.names.namespaces import local_name, without_prefixes

RETRY_SECONDS = 1


class IngressError(Exception):
    """A refused request. ``invocation_id`` is set if an invocation may exist anyway, so the client can attach to it."""

    def __init__(
        self,
        code: int,
        message: str,
        *,
        retry_after_seconds: int | None = None,
        invocation_id: bytes | None = None,
        reason: str = "",
        offset: int | None = None,
    ) -> None:
        message = without_prefixes(message)
        super().__init__(message)
        self.code = code
        self.message = message
        self.retry_after_seconds = retry_after_seconds
        self.invocation_id = invocation_id
        self.reason = reason
        """A `Reason`, or nothing."""
        self.offset = offset
        """The offset of the ingested record that is refused."""
        self.hold_seconds = 0
        """For a request that is released early, how much longer it would have waited for a leader."""


class Unregistered(IngressError):
    """The service or handler is not registered."""


class TimedOut(IngressError):
    """The request reached `ingress.request_timeout`. The invocation continues."""


def bad_request(message: str, reason: str = "") -> IngressError:
    return IngressError(400, message, reason=reason)


def only_for_handlers(subject: str, action: str) -> IngressError:
    """Return the refusal for a client that addresses a private handler."""
    return bad_request(f"{subject} is private: only other handlers may {action}", Reason.PRIVATE)


def private(service: str, handler: str) -> IngressError:
    """Return the refusal for a client that addresses an invocation of a private handler."""
    return only_for_handlers(f"{service}/{handler}", "signal it or read its results")


def from_catalog(error: CatalogError) -> IngressError:
    if isinstance(error, UnknownService | UnknownHandler):
        reason = Reason.UNKNOWN_HANDLER if isinstance(error, UnknownHandler) else ""
        return Unregistered(404, error.message, reason=reason)
    return bad_request(error.message, Reason.INVALID_INPUT if isinstance(error, InvalidInput) else "")


def from_log(error: LogError) -> IngressError:
    """Return the error for a command that the log refused, so that nothing was started."""
    if isinstance(error, PayloadTooLarge):
        return IngressError(413, f"{error}; {SIZE_ADVICE}")
    code = 429 if isinstance(error, Overloaded) else 503
    return IngressError(code, f"{error}{NOTHING_STARTED}", retry_after_seconds=RETRY_SECONDS)


def lost(error: LogError, invocation_id: bytes | None) -> IngressError:
    """Return the error for a command that was submitted but whose outcome this node does not know."""
    message = f"{error}; the request may have been accepted anyway"
    if invocation_id is not None:
        message += f", as invocation {encode_invocation_id(invocation_id)}"
    return IngressError(503, message, retry_after_seconds=RETRY_SECONDS, invocation_id=invocation_id)


def outcome_unknown(invocation_id: bytes) -> IngressError:
    """Return the error for a call that is too old to be resubmitted, and whose invocation the leader does not have."""
    message = (
        "this node lost contact with the call's leader, and can't tell whether invocation "
        f"{encode_invocation_id(invocation_id)} never started, or has run and was purged since"
    )
    return IngressError(503, message, retry_after_seconds=RETRY_SECONDS, invocation_id=invocation_id)


def timed_out(seconds: float, invocation_id: bytes) -> TimedOut:
    name = encode_invocation_id(invocation_id)
    return TimedOut(
        503,
        f"no result within {seconds:g} s (ingress.request_timeout); invocation {name} continues: attach to it",
        retry_after_seconds=RETRY_SECONDS,
        invocation_id=invocation_id,
    )


def not_found(invocation_id: bytes) -> IngressError:
    return IngressError(
        404, f"invocation {encode_invocation_id(invocation_id)} not found: never started here, or purged since"
    )


def has_ended(invocation_id: bytes) -> IngressError:
    message = f"invocation {encode_invocation_id(invocation_id)} has ended and accepts no more signals"
    return IngressError(409, message, invocation_id=invocation_id)


def not_ready(invocation_id: bytes) -> IngressError:
    return IngressError(
        STATUS_NOT_READY,
        f"invocation {encode_invocation_id(invocation_id)} has no result yet",
        invocation_id=invocation_id,
    )


def needs_codec(service: str) -> IngressError:
    return IngressError(
        400,
        f"{local_name(service)} has a codec, but this client has none, so nodes would store its values as plain text. "
        "Pass the app's codec, as in SyncClient(codec=...) or, for a task, Service(..., client=SyncClient(codec=...)). "
        "To send plain text on purpose, pass codec=holdfast.codec.PLAINTEXT",
        reason=Reason.NEEDS_CODEC,
    )

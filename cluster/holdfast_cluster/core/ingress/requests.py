"""Client requests that wait at the ingress, for a result or until an invocation or a signal is durable."""

from __future__ import annotations

from typing import Protocol

from holdfast_cluster.core.ingress.latency import IngressLatency
from holdfast_cluster.core.ingress.payloads import ResponseType
from holdfast_cluster.core.ingress.spans import RequestSpan
from holdfast_cluster.core.routing import ingress_error
from holdfast_cluster.core.routing.ingress_error import IngressError
from holdfast_cluster.core.routing.messages import Accepted, Answer, Refused, Replied, Result
from holdfast_cluster.core.routing.request import Request
from holdfast_cluster.core.routing.router import Router
from holdfast_log.runtime.latency import LatencyCounts
from holdfast_log.types import LogError
from holdfast_partition_processor.model.action import InvocationCompleted, Outcome
from holdfast_partition_processor.model.command import Failure

CLIENT_DISCONNECTED = Failure(499, "the client disconnected before the response")
NO_TYPE = ResponseType()


class RequestTracker(Protocol):
    """The part of `Ingress` that its requests call back. The methods are documented there."""

    router: Router
    latency: IngressLatency

    def accepted(self, request: CallRequest) -> None: ...
    def response_type_of(self, deployment: str, service: str, handler: str) -> ResponseType: ...
    def resend(self, request: IngressRequest, error: LogError, maybe_accepted: bool) -> None: ...
    def may_resend(self, request: IngressRequest) -> bool: ...
    def on_leader_overdue(self, request: IngressRequest, maybe_accepted: bool) -> None: ...
    def finished(self, request: IngressRequest) -> None: ...


class IngressRequest(Request):
    """A client's request that waits for an invocation's result or acceptance.

    ::

        WAITING ──▶ settled once, by whichever comes first: answered, expired, abandoned

    Losing the leader does not settle a request: `Router` sends it to the next one. The HTTP and gRPC ingresses deliver
    the outcome to their clients by overriding `on_result`, `on_accepted` and `on_refused`.
    """

    latency: LatencyCounts | None = None
    """Latency histogram of the called handler, if the request has one."""
    started = 0.0
    maybe_accepted = False
    """Whether a former leader may have accepted the request. If so, no error may claim that nothing was started."""
    settled = False
    span: RequestSpan | None = None
    """The request's span, if it is traced."""

    def __init__(self, ingress: RequestTracker) -> None:
        self.ingress = ingress

    # ------------------------------------------------------------ for subclasses

    def on_answer(self, answer: Answer) -> None:
        """Handle any answer other than `Refused`."""
        raise NotImplementedError

    def on_refused(self, error: IngressError) -> None:
        """Send an error to the client."""
        raise NotImplementedError

    # ------------------------------------------------------------ Request

    def answered(self, answer: Answer) -> None:
        if self.settled:
            return
        if isinstance(answer, Refused):
            if self.maybe_accepted and answer.invocation_id is None and answer.retry_after_seconds is not None:
                self.ingress.resend(self, LogError(answer.message), maybe_accepted=False)
                return
            self._settle(answer)
            error = IngressError(
                answer.code, answer.message, retry_after_seconds=answer.retry_after_seconds,
                invocation_id=answer.invocation_id,
            )  # fmt: skip
            self.on_refused(error)
        else:
            self.on_answer(answer)
            self._settle(answer.failure if isinstance(answer, Result) else None)

    def on_submitted(self) -> None:
        if self.ingress.router.alone:
            del self.question  # There is no other leader to retry at, and the body may be large.

    def on_leader_unavailable(self, error: LogError, maybe_accepted: bool) -> None:
        if not self.settled:
            self.ingress.resend(self, error, maybe_accepted)

    def may_resend(self) -> bool:
        return self.ingress.may_resend(self)

    def on_leader_overdue(self, maybe_accepted: bool) -> None:
        self.ingress.on_leader_overdue(self, maybe_accepted)

    # ------------------------------------------------------------ settling

    def refuse(self, error: IngressError) -> None:
        """End the request with an error, unless it is already settled."""
        self.withdraw()
        if self._settle(error):
            self.on_refused(error)

    def abandon(self) -> None:
        """Settle the request because its client has disconnected. The invocation continues."""
        self.withdraw()
        self._settle(CLIENT_DISCONNECTED)

    def _settle(self, failure: Failure | IngressError | Refused | None) -> bool:
        """Mark the request as settled. Return False if it already was."""
        if self.settled:
            return False
        self.settled = True
        self.ingress.finished(self)
        if self.span is not None:
            self.span.end(self.id, None if failure is None else failure.message)
        return True


class InvokeRequest(IngressRequest):
    """A request that starts an invocation."""

    response_type = NO_TYPE


class CallRequest(InvokeRequest):
    """A request that waits for a result. ``stored`` and ``expires_ms`` are copied from the `Result`."""

    stored = False
    expires_ms = 0

    def on_result(self, value: bytes | None, failure: Failure | None) -> None:
        """Send the invocation's result to the client. Exactly one of the arguments is set."""
        raise NotImplementedError

    def completed(self, result: InvocationCompleted) -> None:
        if self.state is not None:  # The request joined an existing invocation, so the leader adds details.
            super().completed(result)
        elif not self.settled:
            self.holder = None
            self.on_result(result.value, result.failure)
            self._settle(result.failure)

    def answered(self, answer: Answer) -> None:
        if isinstance(answer, Accepted) and not self.settled:
            self.ingress.accepted(self)
        else:
            super().answered(answer)

    def on_answer(self, answer: Answer) -> None:
        assert isinstance(answer, Result), answer
        self.stored, self.expires_ms = answer.stored, answer.expires_ms
        if answer.ran is not None:
            self.response_type = self.ingress.response_type_of(*answer.ran)
            self.latency = self.ingress.latency.of(*answer.ran[1:])
        self.on_result(answer.value, answer.failure)


class SendRequest(InvokeRequest):
    """A request that waits until the invocation is durable."""

    def on_accepted(self, previously: bool, execute_at_ms: int) -> None:
        """Report that the invocation is durable. ``previously`` means that an earlier request started it."""
        raise NotImplementedError

    def on_answer(self, answer: Answer) -> None:
        assert isinstance(answer, Accepted), answer
        self.on_accepted(answer.previously, answer.execute_at_ms)


class SignalRequest(IngressRequest):
    """A request that waits until a signal, such as the completion of an awakeable, is durable.

    With ``must_arrive`` it is refused if the invocation has ended. Otherwise that is no error, because an awakeable may
    be completed twice.
    """

    must_arrive = False

    def on_accepted(self) -> None:
        """Report to the client that the signal is durable."""
        raise NotImplementedError

    def on_answer(self, answer: Answer) -> None:
        assert isinstance(answer, Replied), answer
        if answer.outcome is Outcome.NOT_FOUND:
            self.on_refused(ingress_error.not_found(self.id))
        elif answer.outcome is Outcome.ALREADY_COMPLETED and self.must_arrive:
            self.on_refused(ingress_error.has_ended(self.id))
        elif answer.outcome is Outcome.INVALID:
            self.on_refused(IngressError(409, answer.detail, invocation_id=self.id))
        else:
            self.on_accepted()

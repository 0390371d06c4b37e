"""Client requests that wait at the ingress, for a result or until an invocation or a signal is durable."""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Callable
from http import HTTPStatus

from holdfast_cluster.core.ingress.latency import IngressLatency
from holdfast_cluster.core.ingress.payloads import ResponseType, response_type
from holdfast_cluster.core.ingress.spans import RequestSpan
from holdfast_cluster.core.routing import ingress_error
from holdfast_cluster.core.routing.ingress_error import RETRY_SECONDS, IngressError
from holdfast_cluster.core.routing.local_leader import refusal
from holdfast_cluster.core.routing.messages import (
    Accepted,
    Answer,
    Attach,
    Question,
    ReadStream,
    Refused,
    Replied,
    Result,
    StartCall,
    StartSend,
)
from holdfast_cluster.core.routing.request import Request
from holdfast_cluster.core.routing.router import LEADERLESS_SECONDS_MAX, Router
from holdfast_log.runtime.latency import LatencyCounts
from holdfast_log.types import LogError, LogFull, NotLeader
from holdfast_partition_processor.catalog.catalog import Catalog, CatalogError
from holdfast_partition_processor.model.action import InvocationCompleted, Outcome
from holdfast_partition_processor.model.command import Failure
from holdfast_proto.features.refusals import NOTHING_STARTED, Reason

SWEEP_SECONDS = 1.0
"""Interval at which the deadlines of all requests are checked."""
LEADERLESS_SWEEP_SECONDS = 0.2
"""The same while a partition has no leader."""
RELEASE_SECONDS = 2.0
"""Time without a leader after which requests are released to clients that can move. Most elections take less."""
SECOND_LOSS_SECONDS_MIN = 1.0
SECOND_LOSS_SECONDS_MAX = 60.0
"""A request is also released if it loses its route twice, this far apart. Closer losses are one outage, which ends the
direct route and then a relayed one. More distant ones are unrelated.
"""
RESUBMIT_SECONDS_MAX = 60.0
"""Time during which a call is resubmitted, after its leader or its first node has vanished. Later its result may have
been purged and it would run twice, so the request only attaches to it.
"""
FULL_SECONDS_MAX = 5.0
"""Time for which a request is retried after LogFull. A full leader has handed over by then, if it can."""

CLIENT_DISCONNECTED = Failure(499, "the client disconnected before the response")
NO_TYPE = ResponseType()


def no_leader(partition: int) -> LogError:
    return LogError(f"this node reaches no leader of partition {partition}, another node may")


class OutstandingRequests:
    """The requests that wait on this node. It limits their number and their duration, and records their latency."""

    def __init__(self, router: Router, catalog: Callable[[], Catalog], *, count_max: int, seconds_max: float) -> None:
        self.router = router
        self.count_max = count_max
        self.seconds_max = seconds_max
        self.closing = False
        self.marks_stored_results = False
        """Only an embedded node does. A server gives a repeated gRPC call a response equal to the first."""
        self.latency = IngressLatency()
        self.waiting: dict[IngressRequest, None] = {}
        """Ordered by start time, and so by deadline. A caller that routes a request without `ask` adds it here."""
        self._catalog = catalog
        self._loop = asyncio.get_running_loop()
        self._sweeper = self._loop.call_later(SWEEP_SECONDS, self._sweep)

    def prepare(self, request: IngressRequest, invocation_id: bytes) -> None:
        """Set the request's id, partition and start time. Raises IngressError if the node can't accept it."""
        if self.closing:
            raise IngressError(503, "the node is stopping", retry_after_seconds=RETRY_SECONDS)
        limit = self.count_max
        if len(self.waiting) >= limit:
            raise IngressError(
                429, f"{limit} requests wait on this node (ingress.requests_outstanding_max){NOTHING_STARTED}",
                retry_after_seconds=RETRY_SECONDS,
            )  # fmt: skip
        request.id = invocation_id
        request.partition = self.router.partition_of(invocation_id)
        request.started = time.monotonic()

    def ask(self, request: IngressRequest, question: Question) -> None:
        """Track the request as outstanding, and route it to its partition's leader."""
        request.question = question
        self.waiting[request] = None
        self.router.ask(request)

    def finished(self, request: IngressRequest) -> None:
        """Stop tracking a settled request and record its latency."""
        # All values are None, so this tests whether the request was outstanding.
        if self.waiting.pop(request, self) is None:
            (request.latency or self.latency.other).observe(time.monotonic() - request.started)

    def response_type_of(self, deployment: str, service: str, handler: str) -> ResponseType:
        """Return the response content type of the deployment that ran the handler, or else of the latest one."""
        catalog = self._catalog()
        try:
            if deployment in catalog.deployments:
                resolved = catalog.resolve_at(deployment, service, handler)
            else:
                resolved = catalog.resolve(service, handler)
        except CatalogError:
            return ResponseType()
        return response_type(resolved.handler.output)

    def close(self) -> None:
        """Stop accepting requests, and refuse the outstanding ones with a retryable error."""
        self.closing = True
        self._sweeper.cancel()
        for request in list(self.waiting):
            request.refuse(IngressError(
                503, "the node is stopping; the invocation continues", retry_after_seconds=RETRY_SECONDS,
                invocation_id=request.id, reason=Reason.STOPPING,
            ))  # fmt: skip

    def _sweep(self) -> None:
        """Fail the requests that have exceeded `ingress.request_timeout`, and release those that lack a leader."""
        pause = SWEEP_SECONDS if self.router.ready else min(SWEEP_SECONDS, LEADERLESS_SWEEP_SECONDS)
        self._sweeper = self._loop.call_later(pause, self._sweep)  # first, in case a request's callback raises
        seconds = self.seconds_max
        started_before = time.monotonic() - seconds
        late = []
        for request in self.waiting:
            if request.started > started_before:
                break
            late.append(request)
        for request in late:
            request.refuse(ingress_error.timed_out(seconds, request.id))
        router = self.router
        patience = 0.0 if router.is_unreliable else RELEASE_SECONDS
        if unled := {each for each in range(router.partitions) if router.leaderless_seconds(each) > patience}:
            for request in [each for each in self.waiting if each.can_move and each.partition in unled]:
                request.release()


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
    age_seconds = 0.0
    """If a client repeats the request, the time from its first attempt until ``started``."""
    maybe_accepted = False
    """Whether a former leader may have accepted the request. If so, no error may claim that nothing was started."""
    can_move = False
    """Whether the client has declared that it repeats the request after a 503; see `release`."""
    has_become_attach = False
    """Whether the client has made a call, and this node now only attaches to that call's invocation."""
    route_lost_at = -math.inf
    settled = False
    span: RequestSpan | None = None
    """The request's span, if it is traced."""

    def __init__(self, outstanding: OutstandingRequests) -> None:
        self.outstanding = outstanding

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
                self._resend(LogError(answer.message), maybe_accepted=False)
                return
            if self.has_become_attach and answer.code == HTTPStatus.NOT_FOUND:
                self.refuse(self._missing_invocation())
                return
            self._settle(answer)
            error = IngressError(
                answer.code, answer.message, retry_after_seconds=answer.retry_after_seconds,
                invocation_id=answer.invocation_id, reason=answer.reason,
            )  # fmt: skip
            self.on_refused(error)
        else:
            self.on_answer(answer)
            self._settle(answer.failure if isinstance(answer, Result) else None)

    def on_submitted(self) -> None:
        if self.outstanding.router.alone:
            del self.question  # There is no other leader to retry at, and the body may be large.

    def on_leader_unavailable(self, error: LogError, maybe_accepted: bool) -> None:
        if not self.settled:
            self._resend(error, maybe_accepted)

    def on_route_lost(self) -> None:
        """Release the request if this node keeps losing its routes, though it may never lack a leader for long."""
        if self.settled or not self.can_move:
            return
        now = time.monotonic()
        if now - self.route_lost_at > SECOND_LOSS_SECONDS_MAX:
            self.route_lost_at = now
        if now - self.route_lost_at >= SECOND_LOSS_SECONDS_MIN or self.outstanding.router.is_unreliable:
            self.release()

    def may_resend(self) -> bool:
        """Return whether to resend the request. An old one must not restart an invocation that may have been purged."""
        if self._is_too_old_to_resubmit():
            if isinstance(self.question, StartCall):
                self.become_attach()
            elif isinstance(self.question, StartSend):
                self.refuse(ingress_error.lost(NotLeader(self.partition, None), self.id))
                return False
        return True

    def become_attach(self) -> None:
        """Ask only for the result of the invocation that this call may have started."""
        self.question, self.has_become_attach = Attach(self.id), True

    def _is_too_old_to_resubmit(self) -> bool:
        return time.monotonic() - self.started + self.age_seconds > RESUBMIT_SECONDS_MAX

    def _missing_invocation(self) -> IngressError:
        """Return the error for a call whose invocation is not found. It names the invocation, which may have run.

        The SDK repeats a call after a 503, and only an old repetition starts nothing. So a young call, whose invocation
        an operator must have purged, keeps the 404.
        """
        if self._is_too_old_to_resubmit():
            return ingress_error.outcome_unknown(self.id)
        error = ingress_error.not_found(self.id)
        error.invocation_id = self.id
        return error

    def on_leader_overdue(self, maybe_accepted: bool) -> None:
        """Send the client to another node after a long time without a leader.

        This applies only if nothing was started, or if the request is safe to repeat. Other requests keep waiting.
        """
        error = no_leader(self.partition)
        if not maybe_accepted and not isinstance(self.question, Attach | ReadStream):
            self.refuse(ingress_error.from_log(error))
        elif self.may_repeat():
            self.refuse(ingress_error.lost(error, self.id))

    def release(self) -> None:
        """Hand the request back to a client that can move, because this node may be cut off from the others.

        All nodes may be without a leader, so the client learns how long `on_leader_overdue` would have let it wait.
        """
        router, cause = self.outstanding.router, no_leader(self.partition)
        is_unsent = router.is_unsent(self) and not isinstance(self.question, Attach | ReadStream)
        error = ingress_error.from_log(cause) if is_unsent else ingress_error.lost(cause, self.id)
        if is_unsent or self.may_repeat():
            seconds = LEADERLESS_SECONDS_MAX - router.leaderless_seconds(self.partition)
        else:
            seconds = self.started + self.outstanding.seconds_max - time.monotonic()
        error.hold_seconds = max(0, math.ceil(seconds))
        self.refuse(error)

    def may_repeat(self) -> bool:
        """Return whether the client can repeat the request without anything happening twice."""
        if isinstance(self.question, StartCall | StartSend):
            return self.question.command.idempotency_key is not None
        return isinstance(self.question, Attach | ReadStream)

    def _resend(self, error: LogError, maybe_accepted: bool) -> None:
        """Retry a request whose leader stepped down or is full. With ``maybe_accepted`` it may have taken effect."""
        self.maybe_accepted |= maybe_accepted
        full_for_long = isinstance(error, LogFull) and time.monotonic() - self.started > FULL_SECONDS_MAX
        if self.outstanding.router.alone or full_for_long:
            reported = ingress_error.lost(error, self.id) if self.maybe_accepted else ingress_error.from_log(error)
            self.answered(refusal(reported))
        else:
            self.outstanding.router.resend(self)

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
        self.outstanding.finished(self)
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
            # The call was submitted as a send, and is durable now.
            self.maybe_accepted = True
            self.become_attach()
            self.outstanding.router.ask(self)
        else:
            super().answered(answer)

    def on_answer(self, answer: Answer) -> None:
        assert isinstance(answer, Result), answer
        self.stored, self.expires_ms = answer.stored, answer.expires_ms
        if answer.ran is not None:
            self.response_type = self.outstanding.response_type_of(*answer.ran)
            self.latency = self.outstanding.latency.of(*answer.ran[1:])
        self.on_result(answer.value, answer.failure)


class SendRequest(InvokeRequest):
    """A request that waits until the invocation is durable."""

    suggested_key = b""
    """For an identified request, the partition key that this node would have chosen."""
    finds_only_its_own = False
    """Whether the request only looks for the invocation of its own earlier attempt."""
    refuses_failed_key = False
    """Whether the client wants an error if its key names failed work."""

    def on_accepted(self, previously: bool, execute_at_ms: int) -> None:
        """Report that the invocation is durable. ``previously`` means that an earlier request started it."""
        raise NotImplementedError

    def on_answer(self, answer: Answer) -> None:
        assert isinstance(answer, Accepted), answer
        if answer.failed_key is not None:
            self.answered(answer.failed_key)
        else:
            self.on_accepted(answer.previously and not self.finds_only_its_own, answer.execute_at_ms)


class SignalRequest(IngressRequest):
    """A request that waits until a signal, such as the completion of an awakeable, is durable.

    With ``must_arrive`` it is refused if the invocation has ended. Otherwise that is no error, because an awakeable may
    be completed twice.
    """

    must_arrive = False
    refusing_services: frozenset[str] = frozenset()
    """The request is refused if its invocation belongs to one of these; see `plain_text`."""

    def may_repeat(self) -> bool:
        return not self.must_arrive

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

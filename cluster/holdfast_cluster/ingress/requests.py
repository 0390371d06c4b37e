"""Clients that wait at the ingress: for a result, or until an invocation or a signal is durable."""

from __future__ import annotations

from typing import TYPE_CHECKING, ClassVar

from holdfast_cluster.ingress.payloads import AnswerType
from holdfast_cluster.ingress.spans import RequestSpan
from holdfast_cluster.routing import ingress_error
from holdfast_cluster.routing.ingress_error import IngressError
from holdfast_cluster.routing.messages import Accepted, Answer, Call, Refused, Replied, Result, Send
from holdfast_cluster.routing.request import Request
from holdfast_log.runtime.latency import LatencyCounts
from holdfast_log.types import LogError
from holdfast_partition_processor.model.action import InvocationCompleted, Outcome
from holdfast_partition_processor.model.command import Failure

if TYPE_CHECKING:
    from holdfast_cluster.ingress.ingress import Ingress

CLIENT_GONE = Failure(499, "the client went away before it was answered")
NO_TYPE = AnswerType()


class IngressRequest(Request):
    """A client who waits: for the result of an invocation, or for its acceptance.

    ::

        WAITING ──▶ settled once, by whichever comes first: answered, expired, abandoned

    A leader that vanishes is none of these: the question is asked again, see `Router`. The ingresses bring the answer
    to their client by subclassing: `on_result`, `on_accepted`, `on_refused`.
    """

    latency: LatencyCounts | None = None
    """Of the handler that it calls, if it does."""
    started = 0.0
    perhaps_taken = False
    """By a leader that is gone. Then no other one can say that nothing was started."""
    settled = False
    span: RequestSpan | None = None
    """If it is traced."""

    def __init__(self, ingress: Ingress) -> None:
        self.ingress = ingress

    # ------------------------------------------------------------ for subclasses

    def on_answer(self, answer: Answer) -> None:
        """Anything but a refusal."""
        raise NotImplementedError

    def on_refused(self, error: IngressError) -> None:
        raise NotImplementedError

    # ------------------------------------------------------------ Request

    def answered(self, answer: Answer) -> None:
        if self.settled:
            return
        if isinstance(answer, Refused):
            if self.perhaps_taken and answer.invocation_id is None and answer.retry_after_seconds is not None:
                self.ingress.ask_again(self, LogError(answer.message), taken=False)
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

    def handed_over(self) -> None:
        if self.ingress.router.alone:
            del self.question  # nobody else will be asked, and its body may be large

    def moved(self, error: LogError, taken: bool) -> None:
        if not self.settled:
            self.ingress.ask_again(self, error, taken)

    def may_ask_again(self) -> bool:
        return self.ingress.may_ask_again(self)

    def stranded(self, asked: bool) -> None:
        self.ingress.stranded(self, asked)

    # ------------------------------------------------------------ ends

    def refuse(self, error: IngressError) -> None:
        self.let_go()
        if self._settle(error):
            self.on_refused(error)

    def abandon(self) -> None:
        """The client is gone; the invocation goes on."""
        self.let_go()
        self._settle(CLIENT_GONE)

    def _settle(self, failure: Failure | IngressError | Refused | None) -> bool:
        """False: it was settled before."""
        if self.settled:
            return False
        self.settled = True
        self.ingress.finished(self)
        if self.span is not None:
            self.span.end(self.id, None if failure is None else failure.message)
        return True


class InvokeRequest(IngressRequest):
    """Starts an invocation."""

    asks: ClassVar[type[Call | Send]]
    answer_type = NO_TYPE


class CallRequest(InvokeRequest):
    """Waits for a result. ``stored``: an earlier call led to it, and it is there until ``expires_ms``, if that is not
    0."""

    asks = Call
    stored = False
    expires_ms = 0

    def on_result(self, value: bytes | None, failure: Failure | None) -> None:
        raise NotImplementedError

    def completed(self, result: InvocationCompleted) -> None:
        if self.state is not None:  # it did not begin the invocation itself: then there is more to say
            super().completed(result)
        elif not self.settled:
            self.place = None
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
            self.answer_type = self.ingress.answer_type_of(*answer.ran)
            self.latency = self.ingress.latency.of(*answer.ran[1:])
        self.on_result(answer.value, answer.failure)


class SendRequest(InvokeRequest):
    """Waits until the invocation is durable."""

    asks = Send

    def on_accepted(self, previously: bool, execute_at_ms: int) -> None:
        raise NotImplementedError

    def on_answer(self, answer: Answer) -> None:
        assert isinstance(answer, Accepted), answer
        self.on_accepted(answer.previously, answer.execute_at_ms)


class SignalRequest(IngressRequest):
    """Waits until a signal is durable, such as the completion of an awakeable. ``must_arrive``: it is refused when the
    invocation has ended; else nobody is told, as whoever completes an awakeable may do so twice."""

    must_arrive = False

    def on_accepted(self) -> None:
        raise NotImplementedError

    def on_answer(self, answer: Answer) -> None:
        assert isinstance(answer, Replied), answer
        if answer.outcome is Outcome.NOT_FOUND:
            self.on_refused(ingress_error.not_found(self.id))
        elif answer.outcome is Outcome.ALREADY_COMPLETED and self.must_arrive:
            self.on_refused(ingress_error.has_ended(self.id))
        else:
            self.on_accepted()

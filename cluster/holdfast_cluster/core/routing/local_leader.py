"""Serves the requests to a partition that this node leads, from its own clients and from other nodes.

This is the last stop of a `Request` after the `Router`. Its question (the operation, see `messages`) becomes a command
for the partition's processor or a read of its tables, and the outcome is passed back as the answer (the response).

Requests wait directly at the processor. Reads are linearizable: leadership is confirmed before the tables are read, so
a leader that was deposed while paused returns no stale data.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from operator import attrgetter
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from holdfast_cluster.core.routing import failed_keys, ingress_error
from holdfast_cluster.core.routing.admin_error import AdminError, NotPartitionLeader, Unavailable
from holdfast_cluster.core.routing.admission import Admission
from holdfast_cluster.core.routing.answers import refusal_of_answer
from holdfast_cluster.core.routing.expected_values import refusal_of_value
from holdfast_cluster.core.routing.ingress_error import IngressError
from holdfast_cluster.core.routing.messages import (
    Accepted,
    Administer,
    Administered,
    Answer,
    Attach,
    Deployed,
    Deployments,
    ReadStream,
    Refused,
    Replied,
    Result,
    StartCall,
    StartSend,
    StreamRead,
    Submit,
    Want,
)
from holdfast_cluster.core.routing.request import LeaderState, Request, RequestHolder
from holdfast_log.types import LogError, LogFull, NotLeader, SpaceLow
from holdfast_partition_processor.catalog.catalog import Catalog, CatalogError
from holdfast_partition_processor.leader.messages.ordered_sender import OnDurable
from holdfast_partition_processor.leader.messages.outbox import DELIVERY_SECONDS_MAX
from holdfast_partition_processor.leader.processor import PartitionProcessor
from holdfast_partition_processor.machine.delivery import is_duplicate
from holdfast_partition_processor.machine.deployments import read_catalog_rows
from holdfast_partition_processor.machine.events.fan_out import is_delivering
from holdfast_partition_processor.machine.invocation.calls import DUPLICATE_REQUEST
from holdfast_partition_processor.machine.invocation.queries import read_stream
from holdfast_partition_processor.machine.retention import original_input
from holdfast_partition_processor.machine.retention.retention import (
    is_gone_for_callers,
    may_be_called_again,
    purge_due_ms,
    result_due_ms,
)
from holdfast_partition_processor.model.action import InvocationCompleted, Outcome, Reply
from holdfast_partition_processor.model.command import (
    Command,
    HandlerType,
    Ingest,
    Invoke,
    NotifySignal,
    PublishEvent,
    Target,
)
from holdfast_partition_processor.model.features.stream import size_of
from holdfast_partition_processor.model.ids import publication_id
from holdfast_partition_processor.model.invocation import Invocation, Status
from holdfast_partition_processor.model.tables import EVENT_PUBLICATIONS, EVENT_WAITS
from holdfast_proto.features.events import SEAL_REASON, Receipt
from holdfast_proto.features.refusals import Reason
from holdfast_proto.names.identifiers import decode_invocation_id

logger = logging.getLogger(__name__)

STREAM_PAGE_BYTES = 256 * 1024
"""Size of one page of a stream. A reader requests the next page when it is ready, so a stalled reader costs one page.
"""
RECEIPT_POLL_SECONDS_MIN = 0.002
"""The first pause between two looks at a receipt that workflows have yet to answer, which takes one commit."""
CHECKED_WAITS_MAX = 1_000
"""Limits the time that the check of one event takes from the event loop."""

_WORKFLOW_RUN, _ACCEPTED = HandlerType.WORKFLOW_RUN, Outcome.ACCEPTED  # Enum members are slow to read.
Administration = Callable[[str, bytes], Awaitable[bytes]]
"""Runs an admin RPC on a partition that this node leads. Raises AdminError."""


def refusal(error: IngressError) -> Refused:
    """Convert an error to the response that carries it."""
    return Refused(error.code, error.message, error.retry_after_seconds, error.invocation_id, reason=error.reason)


_JOINED = LeaderState(joined=True)


async def _no_administration(method: str, request: bytes) -> bytes:
    raise Unavailable("this node serves no admin operations")


def is_private(catalog: Catalog, service: str, handler: str) -> bool:
    """Return whether the handler is private in the newest deployment that has it."""
    with suppress(CatalogError):
        return catalog.resolve(service, handler).settings.ingress_private
    for deployment in sorted(catalog.deployments.values(), key=attrgetter("created_at_ms"), reverse=True):
        with suppress(CatalogError):
            return catalog.resolve_at(deployment.id, service, handler).settings.ingress_private
    return False


class _Publisher(NamedTuple):
    """Waits for an event's last page. The event is durable, so the loss of leadership ends the wait too."""

    on_stream_items: Callable[[], None]

    def lost(self, error: LogError) -> None:
        self.on_stream_items()


class LocalLeader(RequestHolder):
    """The adapter between requests and the processor of one local partition."""

    def __init__(
        self,
        processor: PartitionProcessor,
        catalog: Callable[[], Catalog],
        *,
        administration: Administration = _no_administration,
        admission: Admission | None = None,
        has_fixed_apps: bool = False,
    ) -> None:
        """Without ``admission``, every new invocation is submitted immediately. See also `refusal_of_value`."""
        self._has_fixed_apps = has_fixed_apps
        self.processor = processor
        self._admission = admission
        self._catalog = catalog
        self._administration = administration

    def ask(self, request: Request) -> None:
        """Start serving a request. Its outcome is reported through the request's callbacks, now or later."""
        question = request.question
        request.holder, request.number, request.state = self, 0, None
        try:
            match question:
                case StartCall() | StartSend():
                    command = question.command
                    request.id = command.id
                    may_exist = command.idempotency_key is not None or command.target.type is _WORKFLOW_RUN
                    if command.target.type is _WORKFLOW_RUN and type(question) is StartCall:
                        command = replace(command, is_awaited=True)
                    if not may_exist and type(question) is StartCall:
                        self.call(request, command)
                    elif self._is_admitted(request, command, self._submit):
                        self._submit(request, command)
                case Submit():
                    if question.public_only and isinstance(question.command, NotifySignal):
                        request.id = question.command.id
                        self._confirm(request, partial(self._signal_if_public, request, question.command))
                    elif isinstance(question.command, NotifySignal):
                        self._submit_signal(request, question.command)
                    elif question.is_plain_event and isinstance(question.command, PublishEvent):
                        self._submit_plain_event(request, question.command)
                    else:
                        self._submit(request, question.command)
                case Attach(id=invocation_id):
                    request.id = invocation_id
                    self._confirm(request, partial(self._attach, request, question))
                case ReadStream(id=invocation_id):
                    request.id = invocation_id
                    if self.processor.invocation(invocation_id) is None:
                        self._confirm(request, partial(self.on_stream_items, request))
                    else:  # Committed items are valid even if this node has been deposed.
                        self.on_stream_items(request)
                case Deployments(index=index):
                    self._confirm(request, partial(self._send_catalog, request, index))
                case Administer():
                    self._confirm(request, partial(self._administer, request, question))
        except LogError as error:
            self._on_log_refused(request, error)

    def call(self, request: Request, command: Invoke) -> None:
        """Start an invocation with a new id. On this fast path the request waits for the result without a reply."""
        request.holder, request.number, request.state = self, 0, None
        try:
            if self._is_admitted(request, command, self._submit_call):
                self._submit_call(request, command)
        except LogError as error:
            self._on_log_refused(request, error)

    def _submit_call(self, request: Request, command: Invoke) -> None:
        """Submit a command and register the request for its result. Raises LogError."""
        self.processor.wait_for(command.id, request)
        self.processor.submit(command)
        request.on_submitted()

    def _is_admitted(self, request: Request, command: Invoke, submit: Callable[[Request, Invoke], None]) -> bool:
        """Return True if the caller may submit the command now. Otherwise ``submit`` is called later. Raises
        Overloaded.
        """
        if self._admission is None or self._admission.try_admit(self.processor, command):
            return True
        token = request.state = LeaderState()
        self._admission.hold(self.processor, command, partial(self._submit_held, request, command, submit, token))
        return False

    def _submit_held(
        self, request: Request, command: Invoke, submit: Callable[[Request, Invoke], None], token: LeaderState
    ) -> None:
        is_waiting = request.holder is self and request.state is token
        try:
            if is_waiting:
                request.state = None
                submit(request, command)
            else:  # An invocation does not depend on its client's connection, nor on the request's timeout.
                self.processor.submit(command)
        except LogError as error:
            if is_waiting:
                self._on_log_refused(request, error)
            else:
                logger.debug("a call of %s whose client has left was not started: %s", command.target.service, error)

    def _on_log_refused(self, request: Request, error: LogError) -> None:
        """Handle a command that the log refused: let the request retry if another leader may accept it, or else fail
        it.
        """
        if isinstance(error, NotLeader | LogFull) and not isinstance(error, SpaceLow):
            request.withdraw()
            request.on_leader_unavailable(error, maybe_accepted=False)
        else:
            self._refuse(request, ingress_error.from_log(error))

    def deliver(self, target: int, ingest: Ingest, durable: OnDurable, failed: Callable[[], None]) -> None:
        """Submit an outbox message or a producer's record. Raises LogError if it is not accepted."""
        # A source of type bytes is an external producer; messages of other partitions are not checked.
        if type(ingest.source) is bytes and type(ingest.message) is Invoke:
            if self._admission is not None:
                self._admission.check_backlog(self.processor, ingest.message)
            if self.processor.is_leading and is_duplicate(self.processor.storage, ingest.source, ingest.sequence):
                self.processor.submit(ingest, partial(durable, True), failed)
                return
            if ingest.message.idempotency_key is not None or ingest.message.target.type is _WORKFLOW_RUN:
                self.processor.submit(ingest, partial(self._on_keyed_record, ingest.message, durable), failed)
                return
        self.processor.submit(ingest, durable, failed)

    def _on_keyed_record(self, call: Invoke, durable: OnDurable) -> None:
        holder = failed_keys.failed_holder(self.processor, call)
        durable(False, b"" if holder is None else holder.id)

    def drop(self, request: Request) -> None:
        if request.number:
            self.processor.drop_request(request.number)
        self.processor.forget(request.id, request)
        if request.state is not None and request.state.task is not None:
            request.state.task.cancel()

    # ------------------------------------------------------------ calls

    def _submit(self, request: Request, command: Command) -> None:
        """Submit a command and register the request for its reply. Raises LogError."""
        request.number = self.processor.next_request(request)
        self.processor.submit(replace(command, request=request.number))

    def _submit_signal(self, request: Request, signal: NotifySignal) -> None:
        """Submit a signal, unless its handler is known to wait for another type. Raises LogError."""
        row = self.processor.invocation(signal.id)
        problem = refusal_of_answer(self.processor.storage, row, signal.notification) or refusal_of_value(
            self.processor, self._catalog, row, signal, has_fixed_apps=self._has_fixed_apps
        )
        if problem:
            self._refuse(request, IngressError(400, problem, invocation_id=signal.id))
        else:
            self._submit(request, signal)

    def _submit_plain_event(self, request: Request, event: PublishEvent) -> None:
        """Submit an event that its client has not encoded, unless a service with a codec waits. Raises LogError."""
        coded = self._catalog().services_with_codec
        for _, wait in list(self.processor.storage.scan(EVENT_WAITS, event.id, limit=CHECKED_WAITS_MAX)):
            if wait.service in coded and not wait.cancels and event.audience.includes(wait.service, wait.is_private):
                self._refuse(request, ingress_error.needs_codec(wait.service))
                return
        self._submit(request, event)

    def _signal_if_public(self, request: Request, signal: NotifySignal) -> None:
        """Submit a signal if its invocation is public. A signal for an unknown invocation is not submitted, because a
        private one could be created just before it.
        """
        row = self._invocation_in(signal.namespace, signal.id)
        if row is None:
            self._answer(request, Replied(Outcome.NOT_FOUND))
        elif not self._refuse_if_private(request, row.target):
            try:
                self._submit_signal(request, signal)
            except LogError as error:
                self._on_log_refused(request, error)

    def _refuse_if_private(self, request: Request, target: Target) -> bool:
        """Return whether the request was refused."""
        if not is_private(self._catalog(), target.service, target.handler):
            return False
        self._refuse(request, ingress_error.private(target.service, target.handler))
        return True

    def replied(self, request: Request, reply: Reply) -> None:
        """Handle the reply that applying the request's command produced: respond, or wait for the result."""
        question, request.number = request.question, 0
        if reply.detail and reply.outcome is Outcome.NAMESPACE_CLOSED:
            self._refuse(request, IngressError(410, reply.detail))
            return
        if isinstance(question, Submit):
            if type(question.command) is PublishEvent and reply.outcome is Outcome.DONE:
                self._send_receipt(request, question.command, reply)
            else:
                self._answer(request, Replied(reply.outcome, reply.detail))
            return
        assert isinstance(question, (StartCall, StartSend)), "other questions ask for no reply"
        previously = reply.outcome is not _ACCEPTED
        if previously and reply.outcome is Outcome.CONFLICT and (reply.detail or isinstance(question, StartCall)):
            message = reply.detail or "the workflow method was already invoked"
            self._refuse(request, IngressError(409, message, invocation_id=request.id))
            return
        if previously and (other_body := self._other_body(question.command)):
            self._refuse(request, other_body)
        elif isinstance(question, StartCall):
            request.state = _JOINED if previously else None
            request.on_submitted()
            self.processor.wait_for(request.id, request)
        else:
            execute_at_ms = question.command.execute_at_ms
            if previously or reply.detail == DUPLICATE_REQUEST:
                row = self.processor.invocation(request.id)
                execute_at_ms = row.execute_at_ms if row is not None else 0
            failed_key = self._failed_key(question.command, reply) if question.command.reports_failure else None
            self._answer(request, Accepted(previously, execute_at_ms, failed_key=failed_key))

    def _failed_key(self, command: Invoke, reply: Reply) -> Refused | None:
        """Return the error for a send whose key names failed work. The run of a new update counts too."""
        is_new = reply.outcome is _ACCEPTED and reply.detail != DUPLICATE_REQUEST
        call = command.start if is_new else command
        if call is None or (holder := failed_keys.failed_holder(self.processor, call)) is None:
            return None
        message = failed_keys.refusal_message(holder, call)
        return Refused(409, message, invocation_id=holder.id, reason=Reason.FAILED_KEY)

    def _send_receipt(self, request: Request, event: PublishEvent, reply: Reply) -> None:
        """Respond to a publisher once its subscribers' invocations exist, so that it can use their ids at once.

        Workflows answer whether they have started just after that, and their answers correct the stored receipt. The
        response also waits for the event's last page, so that the publisher's next event can't overtake this one.
        """
        token = request.state = LeaderState()
        receipt = msgspec.json.decode(reply.detail, type=Receipt)

        def respond(waited_seconds: float = 0.0) -> None:
            if request.holder is not self or request.state is not token:
                return
            record_id = publication_id(event.id, event.event_id)
            row = self.processor.storage.get(EVENT_PUBLICATIONS, b"", record_id) if self.processor.is_leading else None
            if row is not None and is_delivering(self.processor.storage, event.id, row.position):
                self.processor.wait_for_more(event.id, _Publisher(respond))
                return
            if row is not None and row.unanswered and waited_seconds < DELIVERY_SECONDS_MAX:
                pause = max(waited_seconds / 2, RECEIPT_POLL_SECONDS_MIN)
                asyncio.get_running_loop().call_later(pause, respond, waited_seconds + pause)
                return
            stored = receipt if row is None else msgspec.json.decode(row.receipt, type=Receipt)
            detail = msgspec.json.encode(replace(receipt, handlers=stored.handlers)).decode()
            self._answer(request, Replied(reply.outcome, detail))

        self.processor.when_created(map(decode_invocation_id, receipt.handlers.values()), respond)

    def completed(self, request: Request, result: InvocationCompleted) -> None:
        """Respond with the result of the invocation that the request waits for."""
        state = request.state
        if state is not None and state.ran is not None:
            expires_ms = _expires_ms(self.processor.invocation(request.id))
            self._answer(request, Result(result.value, result.failure, expires_ms=expires_ms, ran=state.ran))
        elif state is not None and state.joined:
            expires_ms = _expires_ms(self.processor.invocation(request.id))
            self._answer(request, Result(result.value, result.failure, True, expires_ms))
        else:
            self._answer(request, Result(result.value, result.failure))

    def _other_body(self, command: Invoke) -> IngressError | None:
        """Return the error for a call if the first one with its idempotency key had a different body."""
        row = None if command.idempotency_key is None else self.processor.invocation(command.id)
        if row is None or not original_input.differs_by_value(self.processor.storage, row, command):
            return None
        seal = original_input.seal_of(command) and original_input.first_seal(self.processor.storage, row)
        message = "this idempotency key was used before, with another body; nothing was started"
        return IngressError(422, message, invocation_id=row.id, reason=seal and SEAL_REASON + seal)

    # ------------------------------------------------------------ reads

    def _confirm(self, request: Request, then: Callable[[], None]) -> None:
        """Call ``then`` once leadership is confirmed and the tables are up to date. Raises LogError."""
        token = request.state = LeaderState()

        def confirmed(error: LogError | None) -> None:
            if request.holder is not self or request.state is not token:
                return  # it was dropped
            if error is not None:
                request.lost(error)
            else:
                then()

        self.processor.confirm(confirmed)

    def _invocation_in(self, namespace: str | None, invocation_id: bytes) -> Invocation | None:
        row = self.processor.invocation(invocation_id)
        if row is None or is_gone_for_callers(row, self.processor.clock_ms()):
            return None
        return row if namespace in (None, row.target.namespace) else None

    def _attach(self, request: Request, question: Attach) -> None:
        """Respond with the result or the stage of an existing invocation, or wait for its result."""
        row, want = self._invocation_in(question.namespace, request.id), question.want
        if row is None or (question.token and row.by_id != question.token):
            self._refuse(request, ingress_error.not_found(request.id))
            return
        if question.public_only and self._refuse_if_private(request, row.target):
            return
        if want is Want.EXISTENCE:
            self._answer(request, Accepted(True, row.execute_at_ms, stage=_STAGES.get(row.status, "started")))
            return
        ran = (row.deployment, row.target.service, row.target.handler)
        request.state = LeaderState(ran=ran)
        result = self.processor.result(request.id)
        if result is not None:
            self._answer(request, Result(result.value, result.failure, True, _expires_ms(row), ran))
        elif want is Want.RESULT_NOW:
            self._refuse(request, ingress_error.not_ready(request.id))
        else:
            self._wait(request)

    def _wait(self, request: Request) -> None:
        try:
            self.processor.wait_for(request.id, request)
        except NotLeader as error:
            request.lost(error)

    def on_stream_items(self, request: Request) -> None:
        """Answer with the available items of the stream, or wait for more."""
        question, processor = request.question, self.processor
        assert isinstance(question, ReadStream), "only stream readers wait for items"
        row = self._invocation_in(question.namespace, request.id)
        if row is None:
            self._refuse(request, ingress_error.not_found(request.id))
            return
        if question.public_only and self._refuse_if_private(request, row.target):
            return
        emitter = row.forwarded_to or request.id
        parts, following = read_stream(processor.storage, emitter, question.offset, STREAM_PAGE_BYTES)
        is_last_page = sum(size_of(part.values) for part in parts) < STREAM_PAGE_BYTES
        ended = processor.result(request.id) if is_last_page else None
        if ended is not None:
            ran = (row.deployment, row.target.service, row.target.handler)
            result = Result(ended.value, ended.failure, True, _expires_ms(row), ran)
            self._answer(request, StreamRead(parts, following, result))
        elif parts:
            self._answer(request, StreamRead(parts, following))
        else:
            try:
                processor.wait_for_more(request.id, request)
            except NotLeader as error:
                request.lost(error)

    def _send_catalog(self, request: Request, index: int) -> None:
        processor = self.processor
        rows = read_catalog_rows(processor.storage) if index < processor.deployments_index else None
        self._answer(request, Deployed.of(processor.applied_index, rows))

    # ------------------------------------------------------------ operators

    def _administer(self, request: Request, question: Administer) -> None:
        task = asyncio.get_running_loop().create_task(self._run_admin_rpc(request, question))
        request.state = LeaderState(task=task)

    async def _run_admin_rpc(self, request: Request, question: Administer) -> None:
        answer: Answer
        try:
            answer = Administered(await self._administration(question.method, question.request))
        except NotPartitionLeader as lost:
            request.lost(lost.why)
            return
        except AdminError as error:
            answer = Refused(error.status.value[0], error.message, http_status=error.http_status, reason=error.reason)
        except Exception:
            logger.exception("%s failed", question.method)
            answer = Refused(AdminError.status.value[0], f"{question.method} failed; the node's log has the details")
        self._answer(request, answer)

    # ------------------------------------------------------------ answers

    @staticmethod
    def _answer(request: Request, answer: Answer) -> None:
        request.holder = None
        request.answered(answer)

    @staticmethod
    def _refuse(request: Request, error: IngressError) -> None:
        request.withdraw()
        request.answered(refusal(error))


_STAGES = {
    Status.SCHEDULED: "created",
    Status.INBOXED: "created",
    Status.LIMITED: "created",
    Status.COMPLETED: "completed",
}
"""Stage names that Restate's clients expect; any other status is "started"."""


def _expires_ms(row: Invocation | None) -> int:
    """Return the time until which the result can be fetched by key or by id; 0 if it is not retained."""
    if row is None or row.status is not Status.COMPLETED:
        return 0
    due_ms = result_due_ms(row) if may_be_called_again(row) else purge_due_ms(row)
    return due_ms if due_ms > row.completed_ms else 0

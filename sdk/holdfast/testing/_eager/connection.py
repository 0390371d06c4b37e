"""Takes the place of a node for one eager send, so that the real client checks the request and provides the handle."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NoReturn

from holdfast._client.connection import OTHER_BODY
from holdfast._client.ingress import ingress_error
from holdfast._client.submission import CONFLICT
from holdfast._sdk_logger import SdkLogger
from holdfast.errors import TerminalError, UsageError
from holdfast.handler import HandlerDefinition
from holdfast.ingress_errors import IngressError
from holdfast.resources import Provider
from holdfast.testing._eager.job import SENDERS, Job, read_call
from holdfast_proto import admin_pb2 as admin
from holdfast_proto import ingress_pb2 as pb
from holdfast_proto.features.endings import CANCELLED_MESSAGE
from holdfast_proto.features.refusals import Reason
from holdfast_proto.names.namespaces import DEFAULT
from holdfast_proto.system.wall_clock import wall_clock_ms
from holdfast_proto.values.bodies import digest_of

logger = SdkLogger()

KeyedJobs = dict[tuple[str, str], tuple[Job, bytes]]
"""By task and idempotency key, a job and the digest of its arguments."""
_NEEDS_ENGINE = "a job of eager() has only result, output, status and cancel; test the rest with an Engine"


class JobConnection:
    """The part of a `Connection` that a send and its handle use."""

    job: Job
    is_due = False
    """Whether the send has created a job that must run now."""

    def __init__(self, task: HandlerDefinition, keyed: KeyedJobs, overrides: Mapping[Provider, Provider]) -> None:
        self._task = task
        self._keyed = keyed
        self._overrides = overrides

    async def send(self, sent: pb.SendRequest) -> pb.SendResponse:
        request, task = sent.request, self._task
        self.job = new = Job(task, await read_call(task, request.body), self._overrides)
        if key := request.idempotency_key:
            new.state.idempotency_key, digest = key, request.sorted_digest or digest_of(request.body)
            self.job, first_digest = self._keyed.setdefault((task.path, key), (new, digest))
            if digest != first_digest:
                raise IngressError(f"this idempotency key of {task.path} was used with other arguments", OTHER_BODY)
            if (first := self.job.state).failed and sent.request.refuses_failed_key:
                problem = f"nothing was started, because this idempotency key names {first.id}, which has failed"
                raise ingress_error(CONFLICT, f"{problem}. To start over, use a new key", first.id, Reason.FAILED_KEY)
        if self.job is new:
            if is_delayed := sent.delay_ms > 0 or sent.execute_at_ms > self.now_ms():
                new.state.scheduled_for_ms = sent.execute_at_ms or self.now_ms() + sent.delay_ms
            self.is_due = not (is_delayed and task in SENDERS.get())
            if not self.is_due:
                logger.warning("eager() leaves a job of %s scheduled: the task sends itself with a delay", task.path)
        state = self.job.state
        return pb.SendResponse(
            invocation_id=state.id, previously_accepted=self.job is not new, execution_time_ms=state.scheduled_for_ms
        )

    async def output(self, request: pb.AttachRequest) -> pb.OutputResponse:
        state = self.job.state
        if state.failed:
            return pb.OutputResponse(ready=True, response=pb.InvokeResponse(failure=state.failure))
        return pb.OutputResponse(
            ready=state.status == admin.COMPLETED, response=pb.InvokeResponse(value=self.job.result)
        )

    async def attach(self, request: pb.AttachRequest) -> pb.InvokeResponse:
        if not (output := await self.output(request)).ready:
            raise UsageError(f"this job of {self._task.path} has not ended, and eager() can't wait: use an Engine")
        return output.response

    async def cancel(self, request: pb.AttachRequest) -> None:
        if self.job.state.status == admin.RUNNING:
            raise UsageError("eager() can't cancel a running job: use an Engine")
        if self.job.state.status == admin.SCHEDULED:
            self.job.fail(TerminalError(CANCELLED_MESSAGE, code=409))

    async def administer(self, method: str, request: object, *, safe_to_repeat: bool) -> admin.InvocationDetail:
        if method != "GetInvocation":
            raise UsageError(_NEEDS_ENGINE)
        return admin.InvocationDetail(invocation=self.job.state)

    def stream(self, request: object) -> NoReturn:
        raise UsageError(_NEEDS_ENGINE)

    stream_url = stream

    def namespace(self) -> str:
        return DEFAULT

    def now_ms(self) -> int:
        return wall_clock_ms()

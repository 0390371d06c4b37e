"""Simulated clients. Each calls one handler and retries, on any node, until it has the result."""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import Protocol

from msgspec.structs import replace

from holdfast_log.runtime.virtual_time import VirtualTime
from holdfast_log.simulation.history import History, Milestones
from holdfast_log.types import LogError, SpaceLow
from holdfast_partition_processor.leader.processor import PartitionProcessor
from holdfast_partition_processor.machine.invocation.calls import DUPLICATE_REQUEST
from holdfast_partition_processor.model.action import InvocationCompleted, Outcome, Reply
from holdfast_partition_processor.model.command import (
    CallHead,
    Cancel,
    Command,
    EditState,
    Invoke,
    InvokeMany,
    Kill,
    PauseInvocation,
    ResumeInvocation,
)
from holdfast_partition_processor.model.ids import colocate_with_limit, invocation_id_of, partition_of_id
from holdfast_partition_processor.model.limits.flow import Flow, Limit, Use
from holdfast_partition_processor.simulation.handler_run import EDITED_KEY
from holdfast_partition_processor.simulation.plan import ClientCall, Edit, Operate
from holdfast_partition_processor.simulation.program import encode_program, target_of
from holdfast_proto import protocol_pb2 as pb

RESPONSE_TIMEOUT_SECONDS = 2.0
"""How long a client waits for a response before it sends the request again, possibly to another node."""
RETRY_SECONDS = 0.05
RETENTION_MS = 24 * 3600 * 1000
EDIT_REQUEST = 1 << 60
"""Base of the request ids of state edits. No client waits for the reply; it shows the checks when the edit applied."""

Request = Callable[[PartitionProcessor], None]
_OPERATIONS: dict[str, Callable[[bytes], Command]] = {"cancel": Cancel, "kill": Kill, "pause": PauseInvocation}


SIMULATED = Use("simulated", Limit(1))
"""A concurrency limit of one, which applies to three of every eight calls."""
FLOW = Flow((SIMULATED,))


class Cluster(Protocol):
    """The cluster as a client sees it."""

    def ask(self, partition: int, ask: Request) -> None:
        """Run ``ask`` in a node's process, preferably the leader's. The request may be lost."""


class Client:
    """The client of one call. Each try uses a new `ClientRequest`."""

    def __init__(
        self,
        call: ClientCall,
        partitions: int,
        rng: random.Random,
        cluster: Cluster,
        time: VirtualTime,
        history: History,
        milestones: Milestones,
        on_result: Callable[[InvocationCompleted], None],
        now_ms: Callable[[], int],
    ) -> None:
        target = target_of(call.key)
        # A flow lists the limits under which a call runs.
        flow = FLOW if call.number % 4 == 3 or call.number % 8 == 6 else None
        self.id = invocation_id_of(target, call.again, colocate_with_limit(rng.randbytes(24), flow))
        self.partition = partition_of_id(self.id, partitions)
        self.call = call
        self.result: InvocationCompleted | None = None
        self.may_be_paused = False
        self._cluster = cluster
        self._time = time
        self._history = history
        self.milestones = milestones
        self._on_result = on_result
        self._tries = 0
        value = pb.Value(content=encode_program(call.program))
        self._invoke = Invoke(
            self.id,
            target,
            pb.InputCommandMessage(value=value).SerializeToString(),
            by_id=b"client" + call.number.to_bytes(4, "big"),
            idempotency_key=call.again,
            execute_at_ms=now_ms() + call.delay_ms if call.delay_ms else 0,
            delay_ms=call.delay_ms,  # As from the ingress: the leader converts it to a time on its own clock.
            completion_retention_ms=RETENTION_MS,
            journal_retention_ms=RETENTION_MS,
            flow=flow,
        )

    def ask(self) -> None:
        """Send the call as a new try, unless it has its result, and retry if no response arrives in time."""
        if self.result is not None:
            return
        self._tries += 1
        waiter = ClientRequest(self, self._tries)
        self._cluster.ask(self.partition, waiter.submit)
        self._time.call_later(RESPONSE_TIMEOUT_SECONDS, lambda: self.retry(waiter.number))

    def retry(self, number: int) -> None:
        """Retry, unless try ``number`` has already been superseded."""
        if number == self._tries:
            self.ask()

    def invoke(self, request: int) -> Invoke:
        return replace(self._invoke, request=request)

    def submit_in_format_2(self, processor: PartitionProcessor) -> bool:
        """Submit every other plain call as the columnar command of format 2, and return whether this is one."""
        call, single = self.call, self._invoke
        if call.key is not None or call.again is not None or call.delay_ms or call.number % 2:
            return False
        head = CallHead(single.target, single.completion_retention_ms, single.journal_retention_ms, single.flow)
        processor.submit(InvokeMany((head,), (0,), single.id, (single.input,)))
        return True

    def accepted(self, reply: Reply) -> None:
        """Record the leader's reply to the call's `Invoke`."""
        self._history.note(f"call {self.call.number}: {reply.outcome.value}")
        if reply.outcome is Outcome.PREVIOUSLY_ACCEPTED or reply.detail == DUPLICATE_REQUEST:
            self.milestones.reach("asked again after it was accepted")

    def finished(self, result: InvocationCompleted) -> None:
        """Record the call's result, and have it checked. Only the first one counts."""
        if self.result is None:
            self._history.note(f"call {self.call.number} has its result")
        self._on_result(result)
        self.result = result

    def failed(self, number: int) -> None:
        """Schedule a retry, because try ``number`` has failed."""
        self._time.call_later(RETRY_SECONDS, lambda: self.retry(number))


class ClientRequest:
    """One try of a client's call. Implements `Waiter`."""

    def __init__(self, client: Client, number: int) -> None:
        self.number = number
        self.id = client.id
        self.partition = client.partition
        self._client = client

    def submit(self, processor: PartitionProcessor) -> None:
        """Submit the call and wait for its result. This runs in the process of the node that received the try."""
        client = self._client
        try:
            known = processor.result(client.id) if processor.is_leading and client._tries > 1 else None
            if known is not None:
                client.finished(known)
                return
            if client.may_be_paused:
                processor.submit(ResumeInvocation(client.id))
                client.milestones.reach("resumed after a pause")
            if self.number > 1 or not client.submit_in_format_2(processor):
                processor.submit(client.invoke(processor.next_request(self)))
            processor.wait_for(client.id, self)
        except SpaceLow:
            client.milestones.reach("refused for lack of space")
            client.failed(self.number)
        except LogError:
            client.failed(self.number)

    def replied(self, reply: Reply) -> None:
        self._client.accepted(reply)

    def completed(self, result: InvocationCompleted) -> None:
        self._client.finished(result)

    def lost(self, error: LogError) -> None:
        self._client.failed(self.number)


def operate(work: Operate, client: Client, cluster: Cluster) -> None:
    """Try once to cancel, kill or pause an invocation. The client that waits for the result resumes it."""
    command: Command = _OPERATIONS[work.what](client.id)
    client.may_be_paused = client.may_be_paused or work.what == "pause"
    _submit_once(command, client.partition, cluster)


def edit_state(work: Edit, partitions: int, cluster: Cluster) -> None:
    """Try once to store the edit's number in the object's state, as an operator would."""
    target, value = target_of(work.key), (EDITED_KEY, str(work.number).encode())
    # Set this one value, clear none, and leave the rest of the state in place.
    command = EditState(
        target.service, work.key, set=(value,), clear=(), replace=False, request=EDIT_REQUEST + work.number
    )
    _submit_once(
        command, partition_of_id(invocation_id_of(target, idempotency_key=None, fresh=bytes(24)), partitions), cluster
    )


def _submit_once(command: Command, partition: int, cluster: Cluster) -> None:
    def submit(processor: PartitionProcessor) -> None:
        try:
            processor.submit(command)
        except LogError:
            return  # The command is best effort.

    cluster.ask(partition, submit)

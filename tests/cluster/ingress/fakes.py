"""A fake partition that the test controls, and a catalog with one service of each kind."""

from __future__ import annotations

from collections.abc import Callable
from typing import cast

from holdfast_cluster.core.routing.local_leader import LocalLeader
from holdfast_cluster.core.routing.router import Router
from holdfast_log.types import LogError, Overloaded
from holdfast_partition_processor.catalog.catalog import Catalog
from holdfast_partition_processor.leader.processor import PartitionProcessor
from holdfast_partition_processor.leader.waiters import Waiter, Waiters
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.action import InvocationCompleted, Outcome, Reply
from holdfast_partition_processor.model.command import (
    Command,
    Deployment,
    Handler,
    HandlerOptions,
    HandlerType,
    Invoke,
    PayloadRule,
    Service,
    ServiceType,
)
from holdfast_partition_processor.model.invocation import Invocation, Status
from holdfast_partition_processor.tables.memory_store import MemoryStorage
from holdfast_proto.journal.framing import MessageType, encode_frame

JSON = PayloadRule(content_type="application/json")


def handler(name: str, kind: HandlerType, **options: int) -> Handler:
    return Handler(name, kind, JSON, JSON, HandlerOptions(**options))  # type: ignore[arg-type]


GREETER = Service(
    "greeter",
    ServiceType.SERVICE,
    (
        handler("greet", HandlerType.SERVICE),
        handler("secret", HandlerType.SERVICE, ingress_private=True),
        handler("forgotten", HandlerType.SERVICE, journal_retention_ms=0),
    ),
)
COUNTER = Service("counter", ServiceType.VIRTUAL_OBJECT, (handler("add", HandlerType.EXCLUSIVE),))
PUBLISH = Service(
    "publish",
    ServiceType.WORKFLOW,
    (handler("run", HandlerType.WORKFLOW_RUN), handler("approve", HandlerType.WORKFLOW_SHARED)),
)
CATALOG = Catalog.of([Deployment("dp_1", "x:1", 0, "sdk", 6, 6, (GREETER, COUNTER, PUBLISH), (1, 1, 1))])


class FakePartition:
    """The part of a PartitionProcessor that `Ingress` uses."""

    def __init__(self) -> None:
        self.partition = 0
        self.term = 1
        self.is_leading = True
        self.storage = MemoryStorage()
        self.waiters = Waiters()
        self.submitted: list[Command] = []
        self.refuses: LogError | None = None
        self.reads_refused = 0

    def router(self, catalog: Callable[[], Catalog]) -> Router:
        self._router = Router(1)
        self._router.host(LocalLeader(cast("PartitionProcessor", self), catalog))
        self._router.refresh()
        return self._router

    def clock_ms(self) -> int:
        return 0

    def several_nodes(self) -> None:
        self._router.alone = False

    def stop_leading(self) -> None:
        self.is_leading = False
        self._router.refresh()

    def lead_again(self) -> None:
        self.is_leading = True
        self._router.refresh()

    # ------------------------------------------------------------ called by the ingress

    def submit(self, command: Command) -> None:
        if self.refuses is not None:
            raise self.refuses
        self.submitted.append(command)

    def next_request(self, waiter: Waiter) -> int:
        return self.waiters.next_request(waiter)

    def drop_request(self, number: int) -> None:
        self.waiters.drop_request(number)

    def wait_for(self, invocation_id: bytes, waiter: Waiter) -> None:
        self.waiters.wait_for(invocation_id, waiter)

    def forget(self, invocation_id: bytes, waiter: Waiter) -> None:
        self.waiters.forget(invocation_id, waiter)

    def confirm(self, done: Callable[[LogError | None], None]) -> None:
        if self.reads_refused:
            self.reads_refused -= 1
            raise Overloaded("many reads wait already")
        done(None)

    def invocation(self, invocation_id: bytes) -> Invocation | None:
        return self.storage.get(t.INVOCATIONS, b"", t.sortable_id(invocation_id))

    def result(self, invocation_id: bytes) -> InvocationCompleted | None:
        row = self.invocation(invocation_id)
        if row is None or row.status is not Status.COMPLETED:
            return None
        return InvocationCompleted(
            invocation_id, self.storage.get(t.OUTPUT, t.sortable_id(invocation_id), b""), row.failure
        )

    # ------------------------------------------------------------ called by the test

    @property
    def invoke(self) -> Invoke:
        """The last command, which must be a call."""
        command = self.submitted[-1]
        assert isinstance(command, Invoke)
        return command

    @property
    def idle(self) -> bool:
        """Whether no request is waiting."""
        return not self.waiters.take_all()

    def reply(self, outcome: Outcome, request: int | None = None) -> None:
        number = request if request is not None else getattr(self.submitted[-1], "request", 0)
        waiter = self.waiters.take_request(number)
        if waiter is not None:
            waiter.replied(Reply(number, outcome))

    def complete(self, invocation_id: bytes, value: bytes) -> None:
        for waiter in self.waiters.take_invocation(invocation_id):
            waiter.completed(InvocationCompleted(invocation_id, value, None))

    def store(self, command: Invoke, status: Status, output: bytes = b"", completed_ms: int = 0) -> None:
        """Write the rows that applying ``command`` would produce."""
        row = Invocation(
            command.id, command.target, status, 0, 0, command.by, b"", (), command.idempotency_key,
            command.execute_at_ms, command.completion_retention_ms, command.journal_retention_ms,
            completed_ms=completed_ms,
        )  # fmt: skip
        self.storage.put(t.INVOCATIONS, b"", t.sortable_id(command.id), row)
        frame = t.Frame(encode_frame(MessageType.INPUT, command.input), 0)
        self.storage.put(t.JOURNAL, t.sortable_id(command.id), b"\0\0\0\0", frame)
        if status is Status.COMPLETED:
            self.storage.put(t.OUTPUT, t.sortable_id(command.id), b"", output)

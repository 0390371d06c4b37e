"""`ApplyContext`, the first argument of every function of the state machine.

Through it, a command reads and writes the partition's tables, sets timers, sends messages and requests actions.
"""

from __future__ import annotations

from collections import deque

from msgspec.structs import replace

from holdfast_partition_processor.catalog.rule_book import RuleBook
from holdfast_partition_processor.machine.journal.notification import completion
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.action import Action, Outcome, Reply, SetTimer, Ship
from holdfast_partition_processor.model.cluster.history import OUTBOX_COUNTER
from holdfast_partition_processor.model.cluster.release import DECLARATIONS_FORMAT, EVENTS_FORMAT
from holdfast_partition_processor.model.command import (
    FORMAT_VERSION,
    DeliverCall,
    Effects,
    Failure,
    GatheringVerdict,
    InvocationResponse,
    Invoke,
    JoinGathering,
    Message,
    ResponseSink,
)
from holdfast_partition_processor.model.features.ending import Ending
from holdfast_partition_processor.model.features.schedule import RUN_ENDED
from holdfast_partition_processor.model.ids import partition_of_id
from holdfast_partition_processor.model.limits.gathering import Stamp
from holdfast_partition_processor.model.tables import Storage
from holdfast_proto.protocol_pb2 import Notification
from holdfast_proto.values.declarations import DECLARATION_CHARACTERS_MAX

_STAMP_COUNTER = b"stamps"


class ApplyContext:
    """The tables, time and format for applying one log entry, and the actions and messages that it produces.

    ``now_ms`` is the leader's clock as recorded in the log. Messages to this partition wait in ``queue`` until the
    command that sends them is done; all others go through the outbox.
    """

    __slots__ = (
        "actions",
        "closed",
        "event_pages",
        "format",
        "freed",
        "index",
        "limit_rules",
        "now_ms",
        "partition",
        "partitions",
        "queue",
        "served",
        "shared_result_bytes",
        "storage",
    )  # fmt: skip

    def __init__(
        self,
        storage: Storage,
        partition: int,
        partitions: int,
        index: int,
        now_ms: int,
        format: int = FORMAT_VERSION,
    ) -> None:
        self.storage = storage
        self.partition = partition
        self.partitions = partitions
        self.index = index
        self.format = format
        """The entry's format. Behaviour of a newer format must not apply yet, since a replica may not have it."""
        self.now_ms = t.clamp_time(now_ms)
        self.actions: list[Action] = []
        self.queue: deque[Message | Effects | DeliverCall] = deque()
        self.freed: dict[bytes, None] = {}
        """The ids of limits that may be able to grant a permit to a waiter; see `permits.serve_freed_limits`."""
        self.served: dict[bytes, int] = {}
        """By the id of a limit, the waiters that it has served in this entry."""
        self.event_pages = 0, 0
        """The rows and bytes that pages of events have handled in this entry; see `fan_out.Budget`."""
        self.shared_result_bytes = 0
        """What the timers of `shared_results` have sent in this entry."""
        self.closed: tuple[str, ...] = ()
        """The namespaces that are being deleted; see `namespaces.deletion`."""
        self.limit_rules: RuleBook | None = None
        """The rules in the partition's tables; None until an entry of format 3 has brought them."""

    def reply(self, request: int, outcome: Outcome, detail: str = "") -> None:
        """Add a `Reply` action for the command with correlation number ``request``, unless that is 0."""
        if request:
            self.actions.append(Reply(request, outcome, detail))

    def send(self, message: Message) -> None:
        """Deliver a message to its partition exactly once."""
        recipient = message.sink.caller if isinstance(message, InvocationResponse) else message.id
        if type(message) is Invoke and message.flow is not None and message.flow.gather is not None:
            message = replace(message, stamp=message.stamp or self.stamp())
        target = partition_of_id(recipient, self.partitions)
        if target == self.partition:
            self.queue.append(message)
            return
        if type(message) is Invoke and self.format >= EVENTS_FORMAT:
            message = replace(message, sent_ms=self.now_ms)
        sequence = self.next_number(OUTBOX_COUNTER)
        self.storage.put(t.OUTBOX, target.to_bytes(2, "big"), sequence.to_bytes(8, "big"), message)
        self.actions.append(Ship(target, sequence, message))

    def send_first(self, message: JoinGathering | GatheringVerdict) -> None:
        """Like `send`, but ahead of the queued messages, so that a call keeps its place among an object's calls."""
        if partition_of_id(message.id, self.partitions) == self.partition:
            self.queue.appendleft(message)
        else:
            self.send(message)

    def stamp(self) -> Stamp:
        """Return the stamp for a call that is made now."""
        return Stamp(self.partition, self.now_ms, self.next_number(_STAMP_COUNTER))

    def respond(
        self,
        sink: ResponseSink,
        value: bytes | None,
        failure: Failure | None,
        standing_work: int | None = None,
        failed_step: str = "",
        ending: Ending = Ending.UNRECORDED,
        declaration: str = "",
    ) -> None:
        """Send a result to the caller that ``sink`` names."""
        if sink.notification == RUN_ENDED:
            value = None  # A schedule needs only the failure, if any.
        if is_well_formed(sink):
            body = completion(sink.completion_id, value, failure, declaration)
            if standing_work is not None or failed_step or ending:
                notes = Notification(standing_work=standing_work, failed_step=failed_step, ending=ending)
                body += notes.SerializeToString()
            if sink.seals:
                body += Notification(seals=sink.seals).SerializeToString()
            self.send(InvocationResponse(sink, body, standing_work or 0))

    def declaration_to_store(self, declaration: str) -> str:
        """Return the declaration of a message's value, or nothing while the previous release would drop it."""
        is_stored = self.format >= DECLARATIONS_FORMAT and len(declaration) <= DECLARATION_CHARACTERS_MAX
        return declaration if is_stored else ""

    def set_timer(self, due_ms: int, timer: bytes) -> None:
        """Store a timer's row, and request that the leader fires it at ``due_ms``. `tables.timer` builds ``timer``."""
        if not 0 <= due_ms <= t.TIME_MS_MAX:
            due_ms = t.clamp_time(due_ms)
        self.storage.put(t.TIMERS, b"", due_ms.to_bytes(8, "big") + timer, b"")  # `timer_key`
        self.actions.append(SetTimer(due_ms, timer))

    def drop_timer(self, due_ms: int, timer: bytes) -> None:
        """Delete a timer's row. The leader may still fire the timer, which is then ignored."""
        self.storage.delete(t.TIMERS, b"", t.timer_key(t.clamp_time(due_ms), timer))

    def next_number(self, name: bytes) -> int:
        """Increment the counter ``name`` in META and return its new value."""
        number = (self.storage.get(t.META, b"", name) or 0) + 1
        self.storage.put(t.META, b"", name, number)
        return number


def is_well_formed(sink: ResponseSink) -> bool:
    """Return whether the sink's numbers fit their stored fields. A log may hold any numbers."""
    return 0 <= sink.completion_id < 1 << 32 and 0 <= sink.notification < 1 << 16

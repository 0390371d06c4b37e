"""The tables of one partition: which row is stored under which key, in any `Storage`.

Each row has a two-part key. ``group`` holds the rows that are read together, such as an invocation's journal or an
object's state; ``sub`` names and orders the rows within a group. Tables that are scanned in order as a whole (timers,
deployments) have only the empty group.

table               group                    sub                             row
INVOCATIONS         b""                      sortable invocation id          Invocation
JOURNAL             sortable invocation id   index u32                       Frame (raw frame, time)
COMPLETED_COMMANDS  sortable invocation id   completion id u32, or signal    index of its (last) notification
                                             or task                         the number of calls that it has made
EVENTS              sortable invocation id   slot u8 of a ring buffer        Event
LOGS                sortable invocation id   number u32                      LoggedLines
STEP_RECORDS        sortable invocation id   completion id u32               StepRecord
                                             and a number u32                StepRecord with an increment
FAILED_STEPS        sortable invocation id   completion id u32               FailedStep
WAITING_UPDATES     sortable id of the run   sortable id of the update       the update's id
MISSING_CALLS       b""                      time u64, number u64, and       the service and the handler for which a
                                             sortable invocation id          stand-in waits
QUEUED_MESSAGES     b""                      sortable id of a stand-in       what it delivers in its turn
KEPT_FAILURES       b""                      completed u64, sortable id      its size in bytes
KEPT_FAILURE_BYTES  b""                      one fixed name                  the sum of those sizes
KEPT_STATE          sortable invocation id   number u32                      KeptRow
FAILURE_RULES       b""                      one fixed name                  FailureRules
RUN_COUNTS          b""                      18 bits of an invocation id     see `machine.invocation.references`
PRODUCER_GAPS       b""                      hash of the producer's name     ProducerGaps
PRODUCER_MARKS      b""                      hash of the producer's name     SequenceMarks, in partition 0
ATTRIBUTES          attribute                sortable invocation id          empty
OUTPUT              sortable invocation id   b""                             the result, once the journal is purged
                                             or as in COMPLETED_COMMANDS     see `machine.retention.late_results`
STREAMS             sortable invocation id   offset u64 of the last item     EmittedItems
STATE               object                   state key                       value bytes, or Expiring
EXPIRING            b""                      timer of the value              StateKey
LISTS               object                   list name                       ListHead
LIST_ITEMS          list id, segment u56     index u8 in the segment         ListItem
LIST_READERS        list id                  position u64, invocation id     empty; see `machine.objects.lists`
PROMISES            object                   promise name                    Promise
PROMISE_TERMS       b""                      timer of the promise            PromiseTerm
RUNNING             b""                      invocation id                   empty; it is INVOKED, and not spilled
QUEUES              b""                      queue id                        StoredQueue
QUEUE_KEYS          queue id                 id of a fairness key            QueueKey
QUEUE_TURNS         queue id                 number u64                      id of a fairness key
QUEUED_CALLS        queue id, id of the key  ready u64, number u64, and      empty; see `model.limits.spill`
                                             sortable invocation id
LOCKS               b""                      object                          Lock
INBOX               object                   sequence u64                    invocation id
TIMERS              b""                      due u64, kind u8, id, extra u32 empty; see `timer`
OUTBOX              target partition u16     sequence u64                    Message
SHARED_RESULTS      invocation id, and u32   page u32                        SharedResult
DEDUP               b""                      partition u16, or producer      highest sequence applied
DEPLOYMENTS         b""                      deployment id                   Deployment
OVERRIDES           b""                      service, or service/handler     HandlerOptions set by operators
NAMESPACES          b""                      "/", name                       Namespace
CLOSED_NAMESPACES   b""                      one fixed name                  names of those that are being deleted
META                b""                      name                            counters, format, time of a pause
SCHEDULES           b""                      schedule id                     Schedule
LARGE_READS         sortable invocation id   index u32 of the command        index of the entry with the value
DOCUMENTS           b""                      name                            bytes; see `PutDocument`
LIMIT_RULES         b""                      name or pattern                 LimitRule set by operators
LIMITS              b""                      limit id                        LimitState
LIMIT_QUEUE         limit id                 priority, round, number         Waiter
LIMIT_POSITIONS     limit id                 invocation id, step             the waiter's sub in LIMIT_QUEUE
                    limit id                 fair share's sub, time, number  the same, if it is listed by its age
LIMIT_FAIR_SHARES   limit id                 priority, hash of fairness key  FairShare
LIMIT_RULE_BOOK     b""                      one fixed name                  LimitRules that this partition applies
STEP_DECLARATIONS   b""                      limit id                        StepDeclaration
RETAINED_PERMITS    b""                      invocation id, step u32         names of limits, for each thread
LIMIT_HOLDERS       limit id                 index u32                       Holder
LEFT_HOLDS          invocation id            ticket u64, lender's id         LeftHold
EVENT_TOPICS        b""                      topic id                        Topic
EVENTS_KEPT         topic id, or cursor id   position u64                    KeptEvent
EVENT_WAITS         topic id                 receiver, completion id u32     AwaitEvent
                    or that and one byte     the same                        AwaitEvent of a watch
EVENT_RUNS          topic id, position u64   effect, invocation id           ReachedRun
EVENT_REPEATS       topic id                 time, log index, position       the position of a repeated event
EARLY_EVENTS        cursor id                position u64                    b""; see `Cursor.early`
TAKEN_EVENTS        cursor id                completion id u32               a position; see `Cursor.taken`
EVENT_CURSORS       b""                      topic id, receiver              Cursor
EVENT_PUBLICATIONS  b""                      partition key, event id         Publication
GATHERINGS          b""                      gathering id                    Gathering
LEFT_MEMBERS        invocation id            ticket                          LeaveGathering, until its threads end
LEFT_THREADS        invocation id            completion id u32               LeftThread, for each process
THREAD_WAITS        b""                      invocation id                   ThreadWait
BATCH_ITEMS         gathering id             invocation id, ticket           BatchItem of the open batch
                    or id of a batch's run   position u32                    BatchItem
JOBS                b""                      job id                          Job
JOB_IDS             b""                      job id                          invocation ids, while it is selecting
JOB_PARTS           b""                      job id                          JobPart
JOB_ITEMS           job id                   sortable invocation id          JobItem
AUDIT               b""                      number u64                      AuditRecord
AUDIT_INDEX         kind or share            record's id or number           see `machine.audit`

``object`` is a length-prefixed service name followed by the key; ``attribute`` is a length-prefixed name followed by
the value. All numbers are big-endian, so that keys sort numerically.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from enum import Enum, IntEnum, auto
from functools import lru_cache
from struct import Struct
from typing import Any, Generic, Protocol, TypeVar

import msgspec

from holdfast_partition_processor.model.command import (
    Attach,
    AwaitEvent,
    Deployment,
    Failure,
    HandlerOptions,
    Invoke,
    JoinGathering,
    LeaveGathering,
    Message,
    NotifySignal,
    ResponseSink,
)
from holdfast_partition_processor.model.features.ending import Ending
from holdfast_partition_processor.model.features.event import Cursor, KeptEvent, Publication, ReachedRun, Topic
from holdfast_partition_processor.model.features.left_thread import LeftThread, ThreadWait
from holdfast_partition_processor.model.features.record_marks import SequenceMarks
from holdfast_partition_processor.model.features.schedule import Schedule
from holdfast_partition_processor.model.features.state_list import ListHead, ListItem
from holdfast_partition_processor.model.features.stream import EmittedItems
from holdfast_partition_processor.model.invocation import FailedStep, Invocation, Status
from holdfast_partition_processor.model.limits.flow import (
    FairShare,
    LimitRule,
    LimitRules,
    LimitState,
    StepDeclaration,
    Waiter,
)
from holdfast_partition_processor.model.limits.gathering import BatchItem, Member
from holdfast_partition_processor.model.limits.hold import Holder, LeftHold
from holdfast_partition_processor.model.limits.spill import QueueKey, StoredQueue
from holdfast_partition_processor.model.operations.audit import AuditRecord
from holdfast_partition_processor.model.operations.failed_work import DEFAULT_RETENTION_MS, FailureRules, KeptRow
from holdfast_partition_processor.model.operations.job import Job, JobItem, JobPart
from holdfast_partition_processor.model.operations.namespace import Namespace
from holdfast_proto.names.identifiers import INVOCATION_ID_BYTES

V = TypeVar("V")


class Frame(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """One journal entry: the frame with its header, exactly as it is replayed."""

    raw: bytes
    appended_ms: int


class HeldFrame(Protocol):
    """A journal entry that may be outside memory, so that each use of ``raw`` reads it; see `TableReader.holder`."""

    @property
    def raw(self) -> bytes: ...

    @property
    def appended_ms(self) -> int: ...


FrameHolder = Callable[[Frame], HeldFrame]


def in_memory(frame: Frame) -> HeldFrame:
    """The `FrameHolder` for short journals."""
    return frame


class Expiring(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A state value with an expiry time."""

    value: bytes
    until_ms: int


class StateKey(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Identifies one state value: the object's group and the value's name."""

    group: bytes
    name: bytes


class Promise(msgspec.Struct, frozen=True, array_like=True):
    """A workflow's durable promise. It is pending, with waiters, while ``value`` and ``failure`` are both None."""

    value: bytes | None = None
    failure: Failure | None = None
    waiting: tuple[ResponseSink, ...] = ()
    is_for_run: bool = False  # Another handler has completed it, and only the run's journal can show that it was read.
    declaration: str = ""  # Of the value's class.


Recipient = tuple[ResponseSink, int | None]
"""Where a result goes, and the flags of standing work that go with it."""


class SharedResult(msgspec.Struct, frozen=True, array_like=True):
    """Either a result that many calls wait for, or a page of them; see `machine.shared_results`."""

    value: bytes | None = None
    failure: Failure | None = None
    failed_step: str = ""
    recipients: tuple[Recipient, ...] = ()
    items: tuple[Member, ...] = ()  # Instead of recipients, the calls of a failed batch.
    standing_work: int | None = None  # The flags of that batch's run.
    ending: Ending = Ending.UNRECORDED  # The decision behind the failure, if there is one.
    declaration: str = ""  # Of the class of a promise's value.

    @property
    def size(self) -> int:
        """The approximate size of the result in bytes."""
        if self.failure is None:
            return len(self.value or b"")
        return len(self.failure.message) + sum(len(key) + len(value) for key, value in self.failure.metadata)


class PromiseTerm(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """What holds for a promise until ``until_ms``, while its key has no run; see `machine.objects.promises`."""

    workflow: str
    key: str
    name: str
    until_ms: int
    is_missed: bool  # If true, it can't be completed.
    used_digest: bytes = b""  # If set, this result is refused. With neither, it was completed early, for a run.
    handler: str = ""  # If it was completed early: by which handler, that one's journal retention, and the run's.
    journal_retention_ms: int = DEFAULT_RETENTION_MS
    workflow_retention_ms: int = DEFAULT_RETENTION_MS


class Lock(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The lock of a virtual object, with the bounds of its inbox so that the next call is found without a scan."""

    holder: bytes
    waiting: int = 0  # The number of rows in the inbox.
    first: int = 1  # No inbox row has a lower sequence number.
    last: int = 0  # The sequence number that was assigned last.
    interruptions: int = 0  # Events that have invalidated speculative attempts; see `machine.objects.locks`.
    holder_interruptions: int = 0  # The value of `interruptions` when the holder acquired the lock.
    has_signals: bool = False  # A signal has waited here, so this is a workflow's key; see `machine.stand_ins.turns`.
    has_ended: bool = False  # The holder has ended, but its threads have not; see `machine.ending.left_threads`.

    @property
    def has_calls(self) -> bool:
        """Whether an unfinished invocation holds it or waits for it."""
        return self.waiting > 0 or not self.has_ended


class Event(msgspec.Struct, frozen=True, array_like=True):
    """A failed attempt or an operator's action, recorded beside the journal.

    ``journal_length`` is the journal's length at that time, and ``then`` is the status that followed.
    """

    number: int
    at_ms: int
    attempt: int
    journal_length: int
    then: Status
    failure: Failure | None = None


class LoggedLines(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The log lines that arrived in one frame."""

    lines: bytes  # The body of the LogLines frame.
    attempt: int


class LastWord(IntEnum):
    """What is known of the latest execution of a step; see `machine.journal.last_words`. The numbers are stored."""

    NONE = 0
    WAITING = 1  # It has not begun, and each earlier one has failed.
    FAILED = 2
    LOST = 3  # It may have begun, and nothing has reported its end.
    THREAD_RAN_ON = 4  # The step has timed out or was given up. Unlike the other words, this outlasts its result.


class StepRecord(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """What a step without a result has stored for its next execution; see `machine.journal.step_records`."""

    start_token: int = 0  # Not 0 once a step that has asked, as one that runs at most once must, may start.
    progress: bytes | None = None
    progress_ms: int = 0  # When the progress was stored.
    total_bytes: int = 0  # Only in the row of an increment: the size of the step's increments up to this one.
    last_word: LastWord = LastWord.NONE


class ProducerGaps(msgspec.Struct, frozen=True, array_like=True):
    """The records of a producer that restores and recoveries may have lost; see `machine.delivery`."""

    history_start_ms: int  # The latest history in which the producer has sent a new record.
    gaps: tuple[tuple[int, int], ...]  # Ascending pairs of sequence numbers. No record between the two was applied.


class Gathering(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The calls of one handler and key that wait or run; see `machine.gathering.gatherings`."""

    latest: JoinGathering  # Without its input. Its rule applies, so a deployment reaches the calls that wait.
    first_ms: int = 0  # Since when calls have been waiting.
    timer_ms: int = 0  # When they are due, or the idle row is deleted; 0 without a timer.
    # The next three are unused for a batch, and the three after them for all else.
    waiting: Member | None = None
    running: Member | None = None
    is_cancelling: bool = False  # Whether `running` was told to stop.
    items: int = 0
    item_bytes: int = 0
    arrivals: int = 0
    free_at_ms: int = 0  # Set if `running` has ended and left threads: when to stop waiting for them.


class Division(Enum):
    """Which children of a partition get a row when the number of partitions is multiplied; see `cluster.division`."""

    SUB_ID = auto()
    """The owner of the id with which the sub starts: that of an invocation, a limit or a schedule."""
    GROUP_ID = auto()
    """The same for the group."""
    SUB_SORTABLE = auto()
    """The owner of the invocation whose sortable id ends the sub."""
    GROUP_SORTABLE = auto()
    """The same for the group."""
    SUB_OBJECT = auto()
    """The owner of the object that is the sub."""
    GROUP_OBJECT = auto()
    """The same for the group."""
    ALL = auto()
    """Every child gets a copy."""
    CATALOG = auto()
    """The rows are in partition 0, and stay there."""
    CUSTOM = auto()
    """A function in `model.cluster.division` decides for each row."""
    REWRITTEN = auto()
    """No row is copied. A function in `machine.repartition` writes each child's rows."""
    EMPTIED = auto()
    """The table is empty by then."""


class Erasure(Enum):
    """What the erasure of a key does about a table's rows; see `admin.erasure` in the cluster."""

    WITH_INVOCATION = auto()
    """They are deleted when their invocation is purged."""
    WITH_KEY = auto()
    """`EraseKey` deletes them, and finds them by the key."""
    SEARCHED = auto()
    """A rule in `admin.erasure.survey` finds them, and `EraseKey` deletes them."""
    NAMED = auto()
    """They also serve operators or other keys, so they stay. A rule in that module reports those that name the key."""
    TRANSIENT = auto()
    """They exist only for unfinished invocations, which prevent an erasure, or undelivered messages, which delay it."""
    NO_VALUES = auto()
    """They hold only ids, hashes, numbers and configuration."""


@dataclass(frozen=True)
class Table(Generic[V]):
    """A table's name in the storage, the type of its rows, and how they are divided among partitions and erased."""

    name: str
    row: Any
    division: Division
    erasure: Erasure
    is_chunked: bool = False
    """Stored in chunks. A group exists only while its invocation has a row, and is deleted only as a whole."""

    def encoder(self) -> msgspec.msgpack.Encoder:
        return msgspec.msgpack.Encoder()

    def decoder(self) -> msgspec.msgpack.Decoder[V]:
        return msgspec.msgpack.Decoder(self.row)


INVOCATIONS: Table[Invocation] = Table("invocations", Invocation, Division.SUB_SORTABLE, Erasure.WITH_INVOCATION)
JOURNAL: Table[Frame] = Table("journal", Frame, Division.GROUP_SORTABLE, Erasure.WITH_INVOCATION, is_chunked=True)
COMPLETED_COMMANDS: Table[int] = Table(
    "completed_commands", int, Division.GROUP_SORTABLE, Erasure.WITH_INVOCATION, is_chunked=True
)
REOPENED = 0
"""In COMPLETED_COMMANDS, for an awakeable whose answers were all set aside. No notification has this index, and a
single row of that table can't be deleted."""
EVENTS: Table[Event] = Table("events", Event, Division.GROUP_SORTABLE, Erasure.WITH_INVOCATION)
OUTPUT: Table[bytes] = Table("output", bytes, Division.GROUP_SORTABLE, Erasure.WITH_INVOCATION, is_chunked=True)
STATE: Table[bytes | Expiring] = Table("state", bytes | Expiring, Division.GROUP_OBJECT, Erasure.WITH_KEY)
PROMISES: Table[Promise] = Table("promises", Promise, Division.GROUP_OBJECT, Erasure.WITH_KEY)
PROMISE_TERMS: Table[PromiseTerm] = Table("promise_terms", PromiseTerm, Division.CUSTOM, Erasure.SEARCHED)
RUNNING: Table[bytes] = Table("running", bytes, Division.SUB_ID, Erasure.NO_VALUES)
QUEUES: Table[StoredQueue] = Table("queues", StoredQueue, Division.REWRITTEN, Erasure.NO_VALUES)
QUEUE_KEYS: Table[QueueKey] = Table("queue_keys", QueueKey, Division.REWRITTEN, Erasure.NO_VALUES)
QUEUE_TURNS: Table[bytes] = Table("queue_turns", bytes, Division.REWRITTEN, Erasure.NO_VALUES)
QUEUED_CALLS: Table[bytes] = Table("queued_calls", bytes, Division.SUB_SORTABLE, Erasure.NO_VALUES)
LOCKS: Table[Lock] = Table("locks", Lock, Division.SUB_OBJECT, Erasure.TRANSIENT)
INBOX: Table[bytes] = Table("inbox", bytes, Division.GROUP_OBJECT, Erasure.TRANSIENT)
TIMERS: Table[bytes] = Table("timers", bytes, Division.CUSTOM, Erasure.NO_VALUES)
OUTBOX: Table[Message] = Table("outbox", Message, Division.EMPTIED, Erasure.TRANSIENT)
SHARED_RESULTS: Table[SharedResult] = Table("shared_results", SharedResult, Division.GROUP_ID, Erasure.TRANSIENT)
DEDUP: Table[int] = Table("dedup", int, Division.CUSTOM, Erasure.NO_VALUES)
DEPLOYMENTS: Table[Deployment] = Table("deployments", Deployment, Division.CATALOG, Erasure.NO_VALUES)
OVERRIDES: Table[HandlerOptions] = Table("overrides", HandlerOptions, Division.CATALOG, Erasure.NO_VALUES)
NAMESPACES: Table[Namespace] = Table("namespaces", Namespace, Division.CATALOG, Erasure.NO_VALUES)
CLOSED_NAMESPACES: Table[tuple[str, ...]] = Table("closed_namespaces", tuple[str, ...], Division.ALL, Erasure.NO_VALUES)
CLOSED = b"closed"
"""The only key in CLOSED_NAMESPACES."""
META: Table[int] = Table("meta", int, Division.CUSTOM, Erasure.NO_VALUES)
LARGE_READS: Table[int] = Table("large_reads", int, Division.GROUP_SORTABLE, Erasure.WITH_INVOCATION)
FORMAT = b"format"
"""The key in META of the newest format among the applied entries. Without this row, the format is 1."""
OWNERS_SINCE = b"owners since"
"""The key in META of the time of the upgrade to OWNERS_FORMAT, if the partition had invocations then."""
SCHEDULES: Table[Schedule] = Table("schedules", Schedule, Division.SUB_ID, Erasure.NAMED)
DOCUMENTS: Table[bytes] = Table("documents", bytes, Division.CATALOG, Erasure.NO_VALUES)
DOCUMENT_NAME_BYTES_MAX = 256
LOGS: Table[LoggedLines] = Table("logs", LoggedLines, Division.GROUP_SORTABLE, Erasure.WITH_INVOCATION)
ATTRIBUTES: Table[bytes] = Table("attributes", bytes, Division.SUB_SORTABLE, Erasure.WITH_INVOCATION)
STREAMS: Table[EmittedItems] = Table("streams", EmittedItems, Division.GROUP_SORTABLE, Erasure.WITH_INVOCATION)
EXPIRING: Table[StateKey] = Table("expiring", StateKey, Division.CUSTOM, Erasure.SEARCHED)
LISTS: Table[ListHead] = Table("lists", ListHead, Division.GROUP_OBJECT, Erasure.WITH_KEY)
LIST_ITEMS: Table[ListItem] = Table("list_items", ListItem, Division.REWRITTEN, Erasure.WITH_KEY)
LIST_READERS: Table[bytes] = Table("list_readers", bytes, Division.CUSTOM, Erasure.NO_VALUES)
LIMIT_RULES: Table[LimitRule] = Table("limit_rules", LimitRule, Division.CATALOG, Erasure.NAMED)
LIMITS: Table[LimitState] = Table("limits", LimitState, Division.SUB_ID, Erasure.NAMED)
LIMIT_QUEUE: Table[Waiter] = Table("limit_queue", Waiter, Division.GROUP_ID, Erasure.NO_VALUES)
LIMIT_POSITIONS: Table[bytes] = Table("limit_places", bytes, Division.GROUP_ID, Erasure.NO_VALUES)
LIMIT_FAIR_SHARES: Table[FairShare] = Table("limit_turns", FairShare, Division.GROUP_ID, Erasure.NO_VALUES)
LIMIT_RULE_BOOK: Table[LimitRules] = Table("limit_rule_book", LimitRules, Division.ALL, Erasure.NAMED)
STEP_DECLARATIONS: Table[StepDeclaration] = Table(
    "step_declarations", StepDeclaration, Division.SUB_ID, Erasure.NO_VALUES
)
RETAINED_PERMITS: Table[tuple[tuple[str, ...], ...]] = Table(
    "retained_permits", tuple[tuple[str, ...], ...], Division.SUB_ID, Erasure.NAMED
)
LIMIT_HOLDERS: Table[Holder] = Table("limit_holders", Holder, Division.GROUP_ID, Erasure.NO_VALUES)
LEFT_HOLDS: Table[LeftHold] = Table("left_holds", LeftHold, Division.GROUP_ID, Erasure.NAMED)
EVENT_TOPICS: Table[Topic] = Table("event_topics", Topic, Division.SUB_ID, Erasure.SEARCHED)
EVENTS_KEPT: Table[KeptEvent] = Table("events_kept", KeptEvent, Division.GROUP_ID, Erasure.SEARCHED)
EVENT_WAITS: Table[AwaitEvent] = Table("event_waits", AwaitEvent, Division.GROUP_ID, Erasure.TRANSIENT)
EVENT_RUNS: Table[ReachedRun] = Table("event_runs", ReachedRun, Division.GROUP_ID, Erasure.NO_VALUES)
EVENT_REPEATS: Table[int] = Table("event_repeats", int, Division.GROUP_ID, Erasure.NO_VALUES)
EARLY_EVENTS: Table[bytes] = Table("early_events", bytes, Division.GROUP_ID, Erasure.NO_VALUES)
TAKEN_EVENTS: Table[int] = Table("taken_events", int, Division.GROUP_ID, Erasure.NO_VALUES)
EVENT_CURSORS: Table[Cursor] = Table("event_cursors", Cursor, Division.SUB_ID, Erasure.NO_VALUES)
EVENT_PUBLICATIONS: Table[Publication] = Table("event_publications", Publication, Division.SUB_ID, Erasure.NO_VALUES)
JOBS: Table[Job] = Table("jobs", Job, Division.REWRITTEN, Erasure.NAMED)
JOB_IDS: Table[bytes] = Table("job_ids", bytes, Division.CATALOG, Erasure.NO_VALUES)
JOB_PARTS: Table[JobPart] = Table("job_parts", JobPart, Division.REWRITTEN, Erasure.NAMED)
JOB_ITEMS: Table[JobItem] = Table("job_items", JobItem, Division.SUB_SORTABLE, Erasure.NAMED)
AUDIT: Table[AuditRecord] = Table("audit", AuditRecord, Division.CATALOG, Erasure.NAMED)
AUDIT_INDEX: Table[bytes] = Table("audit_index", bytes, Division.CATALOG, Erasure.NO_VALUES)
STEP_RECORDS: Table[StepRecord] = Table("step_records", StepRecord, Division.GROUP_SORTABLE, Erasure.WITH_INVOCATION)
FAILED_STEPS: Table[FailedStep] = Table("failed_steps", FailedStep, Division.GROUP_SORTABLE, Erasure.WITH_INVOCATION)
WAITING_UPDATES: Table[bytes] = Table("waiting_updates", bytes, Division.GROUP_SORTABLE, Erasure.NO_VALUES)
MISSING_CALLS: Table[tuple[str, str]] = Table(
    "missing_calls", tuple[str, str], Division.SUB_SORTABLE, Erasure.NO_VALUES
)
QUEUED_MESSAGES: Table[Invoke | NotifySignal | Attach] = Table(
    "queued_messages", Invoke | NotifySignal | Attach, Division.SUB_SORTABLE, Erasure.TRANSIENT
)
GATHERINGS: Table[Gathering] = Table("gatherings", Gathering, Division.SUB_ID, Erasure.NAMED)
LEFT_MEMBERS: Table[LeaveGathering] = Table("left_members", LeaveGathering, Division.GROUP_ID, Erasure.NO_VALUES)
LEFT_THREADS: Table[tuple[LeftThread, ...]] = Table(
    "left_threads", tuple[LeftThread, ...], Division.GROUP_ID, Erasure.TRANSIENT
)
THREAD_WAITS: Table[ThreadWait] = Table("thread_waits", ThreadWait, Division.SUB_ID, Erasure.TRANSIENT)
BATCH_ITEMS: Table[BatchItem] = Table("batch_items", BatchItem, Division.GROUP_ID, Erasure.TRANSIENT)
RUN_COUNTS: Table[bytes] = Table("run_counts", bytes, Division.ALL, Erasure.NO_VALUES)
PRODUCER_GAPS: Table[ProducerGaps] = Table("producer_gaps", ProducerGaps, Division.ALL, Erasure.NO_VALUES)
PRODUCER_MARKS: Table[SequenceMarks] = Table("producer_marks", SequenceMarks, Division.CATALOG, Erasure.NO_VALUES)
KEPT_FAILURES: Table[int] = Table("kept_failures", int, Division.SUB_SORTABLE, Erasure.WITH_INVOCATION)
KEPT_FAILURE_BYTES: Table[int] = Table("kept_failure_bytes", int, Division.REWRITTEN, Erasure.NO_VALUES)
KEPT_STATE: Table[KeptRow] = Table("kept_state", KeptRow, Division.GROUP_SORTABLE, Erasure.WITH_INVOCATION)
FAILURE_RULES: Table[FailureRules] = Table("failure_rules", FailureRules, Division.ALL, Erasure.NO_VALUES)
ONLY_ROW = b"all"
"""The only key in KEPT_FAILURE_BYTES and FAILURE_RULES."""

ALL_TABLES: tuple[Table[Any], ...] = (
    INVOCATIONS, JOURNAL, COMPLETED_COMMANDS, EVENTS, OUTPUT, STATE, PROMISES, RUNNING, LOCKS, INBOX, TIMERS,
    OUTBOX, DEDUP, DEPLOYMENTS, OVERRIDES, META, LARGE_READS, SCHEDULES, LOGS, ATTRIBUTES,
    STREAMS, EXPIRING, DOCUMENTS, LIMIT_RULES, LIMITS, LIMIT_QUEUE,
    LIMIT_POSITIONS, LIMIT_FAIR_SHARES, LIMIT_RULE_BOOK, STEP_DECLARATIONS, RETAINED_PERMITS, STEP_RECORDS,
    LIMIT_HOLDERS, LEFT_HOLDS, FAILED_STEPS, WAITING_UPDATES, MISSING_CALLS, QUEUED_MESSAGES,
    JOBS, JOB_IDS, JOB_PARTS, JOB_ITEMS, AUDIT, AUDIT_INDEX,
    EVENT_TOPICS, EVENTS_KEPT, EVENT_WAITS, EVENT_CURSORS, EVENT_PUBLICATIONS,
    EVENT_RUNS, EVENT_REPEATS, EARLY_EVENTS, TAKEN_EVENTS,
    GATHERINGS, BATCH_ITEMS, LEFT_MEMBERS, LEFT_THREADS, THREAD_WAITS,
    LISTS, LIST_ITEMS, LIST_READERS, PROMISE_TERMS, SHARED_RESULTS,
    RUN_COUNTS, PRODUCER_GAPS, PRODUCER_MARKS, NAMESPACES, CLOSED_NAMESPACES,
    KEPT_FAILURES, KEPT_FAILURE_BYTES, KEPT_STATE, FAILURE_RULES,
    QUEUES, QUEUE_KEYS, QUEUE_TURNS, QUEUED_CALLS,
)  # fmt: skip

CHUNKED_TABLES = tuple(table for table in ALL_TABLES if table.is_chunked)


class TablesDigest(msgspec.Struct, frozen=True):
    """A hash of all rows. It is equal on replicas that have applied the same log."""

    index: int
    """The index of the last applied entry."""
    rows: int
    digest: str


class TableReader(Protocol):
    """Read access to rows by table, group and sub key."""

    def get(self, table: Table[V], group: bytes, sub: bytes) -> V | None:
        """Return the row with this key, or None if there is none."""

    def scan(
        self, table: Table[V], group: bytes, start: bytes = b"", limit: int | None = None
    ) -> Iterator[tuple[bytes, V]]:
        """Yield (sub, row) in ascending order of sub, from ``start`` inclusive.

        Rows that are put or deleted during the iteration may or may not be seen.
        """

    def scan_groups(self, table: Table[Any], prefix: bytes, start: bytes = b"") -> Iterator[bytes]:
        """Yield the non-empty groups that start with ``prefix``, in ascending order from ``start``."""

    def holder(self, journal_bytes: int) -> FrameHolder:
        """Return a function through which to pass the frames of a journal of this size, if all of them are retained.

        What it returns takes little memory, and stays readable after the journal is deleted."""


class Storage(TableReader, Protocol):
    """Read and write access to the tables. Rows are immutable: to change one, `put` a new value."""

    def put(self, table: Table[V], group: bytes, sub: bytes, row: V) -> None:
        """Insert a row, or replace the one with this key."""

    # The next four do what `get` and `put` do, with fewer calls, for the rows that nearly every command touches.

    def get_invocation(self, sub: bytes) -> Invocation | None:
        """Return the row of INVOCATIONS with this sortable id, or None if there is none."""

    def put_invocation(self, sub: bytes, row: Invocation) -> None:
        """Insert or replace a row of INVOCATIONS."""

    def append_frame(self, group: bytes, index: int, raw: bytes, now_ms: int) -> None:
        """Insert the JOURNAL row at ``index``, which must not exist."""

    def append_notification(self, group: bytes, index: int, raw: bytes, now_ms: int, key: bytes) -> None:
        """Append a frame as `append_frame` does, and store its index under ``key`` in COMPLETED_COMMANDS."""

    def copy_frame(self, group: bytes, index: int, frame: HeldFrame, appended_ms: int) -> None:
        """Insert the JOURNAL row at ``index``, which must not exist, without bringing a held frame into memory."""

    def delete(self, table: Table[Any], group: bytes, sub: bytes) -> None:
        """Delete a row, if it exists."""

    def delete_group(self, table: Table[Any], group: bytes) -> None:
        """Delete all rows of a group."""


number_key: Callable[[int], bytes] = lru_cache(maxsize=1_024)(Struct(">I").pack)
"""Return the sub of a journal's index or a completion id. The cache lets the rows of all invocations share them."""


def sortable_id(invocation_id: bytes) -> bytes:
    """Return the invocation id with its time-ordered part first. `from_sortable_id` is the inverse.

    New invocations are then appended at one place in the B-tree instead of all over it.
    """
    return invocation_id[8:] + invocation_id[:8]


def from_sortable_id(sub: bytes) -> bytes:
    return sub[16:] + sub[:16]


def object_group(service: str, key: str) -> bytes:
    """Return the group of one virtual object or workflow key."""
    return service_prefix(service) + key.encode()


@lru_cache(maxsize=1_024)
def service_prefix(service: str) -> bytes:
    """Return the prefix of the groups of all keys of a service."""
    raw = service.encode()
    return len(raw).to_bytes(4, "big") + raw


def namespace_key(name: str) -> bytes:
    """Return the key in NAMESPACES. It has a prefix because a key can't be empty."""
    return b"/" + name.encode()


def attribute_group(name: str, text: str) -> bytes:
    """Return the group of the invocations that have this attribute."""
    return object_group(name, text)


def service_of_group(group: bytes) -> str:
    """Return the service from a group that `object_group` built."""
    return group[4 : 4 + int.from_bytes(group[:4], "big")].decode()


def key_of_group(service: str, group: bytes) -> str:
    """Return the object's key from a group that `object_group` built for ``service``."""
    return group[len(service_prefix(service)) :].decode()


def state_value(row: bytes | Expiring | None, now_ms: int = 0) -> bytes | None:
    """Return the value in a row of STATE, or None if it is missing or has expired by ``now_ms``."""
    if type(row) is not Expiring:
        return row  # type: ignore[return-value]  # mypy does not narrow this, the fastest type check.
    return None if row.until_ms <= now_ms else row.value


# ------------------------------------------------------------ keys of timers

TIME_MS_MAX = 2**63 - 1
"""The latest storable due time. Computed times are clamped to it."""
_TIMER_BYTES = 1 + INVOCATION_ID_BYTES + 4


class TimerKind(IntEnum):
    """The purpose of a timer, which determines the meaning of its id and ``extra``. The numbers are stored."""

    SLEEP = 0  # `extra` is the completion id.
    START = 1  # Starts a delayed invocation.
    RETRY = 2  # `extra` is the attempt that failed.
    PURGE = 3  # All retention periods of the invocation have ended.
    PURGE_JOURNAL = 4  # The journal's retention ends before the others.
    PURGE_OBJECT = 5  # The retention of a workflow's state and promises, or of a result, ends before the others.
    DROP_FAILURES = 15  # The kept failures are over their cap. The id is that of the latest of them.
    SCHEDULE = 7  # The id is a schedule's. The timer fires as `ScheduleFired`.
    PURGE_STREAM = 11  # The stream's retention ends before the others.
    EXPIRE_STATE = 12  # The id is a hash of the value's key; see `state_expiry`.
    LIMIT = 9  # The id is a limit's, which may be able to grant permits again.
    EXPIRY = 10  # Expires an invocation that has not started. `extra` is the low 32 bits of its incarnation.
    GATHERING = 20  # The id is a gathering's. `extra` is 1 if it ends the wait for a run's threads.
    FLUSH_GATHERINGS = 29  # The id is the next gathering's, and `extra` a hash of a handler; see `apply_update_rules`.
    DEADLINE = 13  # Stops an invocation that has not ended.
    HOLD = 30  # Ends the wait of the hold with the completion id `extra`; with 0, the wait for unwatched steps.
    THREAD = 33  # Ends the wait for a thread of the step with the completion id `extra`; see `LeftThread`.
    EVENT_TIMEOUT = 24  # The id is a cursor's, and `extra` the wait's completion id; see `model.features.event`.
    SWEEP_WATCHES = 27  # The id starts with a topic's; see `Sweep`.
    FAN_OUT = 28  # The id starts with a topic's; see `FanOut`.
    RECEIPT = 32  # The id is a publication's, whose handler is answered after the event's last page.
    EXPIRE_EVENTS = 25  # The id starts with a topic's.
    EXPIRE_EVENT_RECORD = 26  # The id is a cursor's or a publication's.
    DEADLOCK = 31  # The id is a limit's, whose holders are searched for a deadlock.
    SHARE_RESULT = 173  # The id is the sender's, and `extra` the result's number; see `machine.shared_results`.
    EXPIRE_PROMISE = 14  # The id is a hash of the promise's key; see `machine.objects.promises`.


_TIMER_KINDS = {kind.value: kind for kind in TimerKind}


def timer(kind: TimerKind, invocation_id: bytes, extra: int = 0) -> bytes:
    """Return a timer's key without the due time."""
    return kind.to_bytes() + invocation_id + extra.to_bytes(4, "big")


def expiry_timer(row: Invocation) -> bytes:
    return timer(TimerKind.EXPIRY, row.id, row.incarnation & 0xFFFFFFFF)


def parts_of_timer(timer: bytes) -> tuple[TimerKind, bytes, int]:
    """Split a timer that was read from TIMERS into its kind, id and extra."""
    assert len(timer) == _TIMER_BYTES, timer
    return _TIMER_KINDS[timer[0]], timer[1:-4], int.from_bytes(timer[-4:], "big")


def timer_key(due_ms: int, timer: bytes) -> bytes:
    """Return the key in TIMERS. ``due_ms`` must have passed `clamp_time`."""
    return due_ms.to_bytes(8, "big") + timer


def clamp_time(time_ms: int) -> int:
    """Return the nearest storable time, since a log may hold any number."""
    return 0 if time_ms < 0 else time_ms if time_ms <= TIME_MS_MAX else TIME_MS_MAX

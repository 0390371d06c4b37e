"""The tables of one partition: what is stored under which key, over any `Storage`.

Each row has a two-part key: ``group`` holds what is read together (all journal frames of an invocation, all state
of an object), ``sub`` orders and names the rows within it. Tables that are scanned in order as a whole (timers,
outbox, deployments) have one group, the empty one.

====================  =====================  ==============================  =================================
table                 group                  sub                             row
====================  =====================  ==============================  =================================
INVOCATIONS           b""                    sortable invocation id          Invocation
JOURNAL               sortable invocation id index u32                       Frame (raw frame, time)
COMPLETED_COMMANDS    sortable invocation id completion id u32, or signal    index of its (last) notification
EVENTS                sortable invocation id number u8, a ring               Event
LOGS                  sortable invocation id number u32                      LoggedLines
ATTRIBUTES            attribute              sortable invocation id          empty
OUTPUT                sortable invocation id b""                             value bytes of a completed one
STREAMS               sortable invocation id offset u64 of the last item     Emitted
STATE                 object                 state key                       value bytes, or Expiring
EXPIRING              b""                    timer of the value              Named: which one it is
PROMISES              object                 promise name                    Promise
RUNNING               b""                    invocation id                   empty; status is INVOKED
LOCKS                 b""                    object                          Lock: who holds it, who is next
INBOX                 object                 sequence u64                    invocation id
TIMERS                b""                    due u64, kind u8, id, extra u32 empty, see `timer`
OUTBOX                target partition u16   sequence u64                    Message
DEDUP                 b""                    partition u16, or producer      highest sequence applied
DEPLOYMENTS           b""                    deployment id                   Deployment
OVERRIDES             b""                    service, or service/handler     HandlerOptions set by operators
META                  b""                    name                            int: outbox counter, format, rules' version
SCHEDULES             b""                    schedule id                     Schedule
LARGE_READS           sortable invocation id index u32 of the command        index of the entry with the value
DOCUMENTS             b""                    name                            bytes, of programs beside the nodes
LIMIT_RULES           b""                    name or pattern                 LimitRule set by operators
LIMITS                b""                    limit id                        LimitState: who has room
LIMIT_QUEUE           limit id               priority, round, number         Waiter
LIMIT_PLACES          limit id               invocation id, step             its sub in LIMIT_QUEUE
LIMIT_TURNS           limit id               priority, hash of fairness key  Turns
LIMIT_RULE_BOOK       b""                    one fixed name                  LimitRules that this partition applies
STEP_DECLARATIONS     b""                    limit id                        StepDeclaration
RETAINED_PERMITS      b""                    invocation id, step u32         names of limits, for each thread
====================  =====================  ==============================  =================================

``object`` is service and key, ``attribute`` name and value, the first behind its length. All numbers are big-endian, so
that they sort.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from enum import IntEnum
from functools import lru_cache
from typing import Any, Generic, Protocol, TypeVar

import msgspec

from holdfast_partition_processor.model.command import Deployment, Failure, HandlerOptions, Message, ResponseSink
from holdfast_partition_processor.model.flow import (
    FairShare,
    LimitRule,
    LimitRules,
    LimitState,
    StepDeclaration,
    Waiter,
)
from holdfast_partition_processor.model.invocation import Invocation, Status
from holdfast_partition_processor.model.schedule import Schedule
from holdfast_partition_processor.model.stream import EmittedItems
from holdfast_proto.identifiers import INVOCATION_ID_BYTES

V = TypeVar("V")


class Frame(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """One journal entry: the frame with its header, exactly as it is replayed."""

    raw: bytes
    appended_ms: int


class Expiring(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A value that is stored for a time."""

    value: bytes
    until_ms: int


class StateKey(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A value of an object."""

    group: bytes
    name: bytes


class Promise(msgspec.Struct, frozen=True, array_like=True):
    """``value`` and ``failure`` both None: pending, with those who wait for it."""

    value: bytes | None = None
    failure: Failure | None = None
    waiting: tuple[ResponseSink, ...] = ()


class Lock(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Of an object: who holds it, and its inbox, so that the next one is found without a search."""

    holder: bytes
    waiting: int = 0  # rows in the inbox
    first: int = 1  # nobody waits at a smaller number
    last: int = 0  # number given out last
    interruptions: int = 0  # events that have invalidated speculative attempts, see `machine.virtual_object`
    holder_interruptions: int = 0  # value of `interruptions` when the holder got the object


class Event(msgspec.Struct, frozen=True, array_like=True):
    """What befell an invocation beside its journal. ``journal_length``: after so many entries."""

    number: int
    at_ms: int
    attempt: int
    journal_length: int
    then: Status
    failure: Failure | None = None


class LoggedLines(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """What came at once."""

    lines: bytes  # body of the LogLines frame
    attempt: int


@dataclass(frozen=True)
class Table(Generic[V]):
    """A table's name in the storage and the type of its rows."""

    name: str
    row: Any
    is_chunked: bool = False
    """Stored in chunks. A group exists only while its invocation has a row, and is deleted only as a whole."""

    def encoder(self) -> msgspec.msgpack.Encoder:
        return msgspec.msgpack.Encoder()

    def decoder(self) -> msgspec.msgpack.Decoder[V]:
        return msgspec.msgpack.Decoder(self.row)


INVOCATIONS: Table[Invocation] = Table("invocations", Invocation)
JOURNAL: Table[Frame] = Table("journal", Frame, is_chunked=True)
COMPLETED_COMMANDS: Table[int] = Table("completed_commands", int, is_chunked=True)
EVENTS: Table[Event] = Table("events", Event)
OUTPUT: Table[bytes] = Table("output", bytes, is_chunked=True)
STATE: Table[bytes | Expiring] = Table("state", bytes | Expiring)
PROMISES: Table[Promise] = Table("promises", Promise)
RUNNING: Table[bytes] = Table("running", bytes)
LOCKS: Table[Lock] = Table("locks", Lock)
INBOX: Table[bytes] = Table("inbox", bytes)
TIMERS: Table[bytes] = Table("timers", bytes)
OUTBOX: Table[Message] = Table("outbox", Message)
DEDUP: Table[int] = Table("dedup", int)
DEPLOYMENTS: Table[Deployment] = Table("deployments", Deployment)
OVERRIDES: Table[HandlerOptions] = Table("overrides", HandlerOptions)
META: Table[int] = Table("meta", int)
LARGE_READS: Table[int] = Table("large_reads", int)
FORMAT = b"format"
"""In META: the newest of the entries that were applied; without a row it is the first."""
SCHEDULES: Table[Schedule] = Table("schedules", Schedule)
DOCUMENTS: Table[bytes] = Table("documents", bytes)
DOCUMENT_NAME_BYTES_MAX = 256
LOGS: Table[LoggedLines] = Table("logs", LoggedLines)
ATTRIBUTES: Table[bytes] = Table("attributes", bytes)
STREAMS: Table[EmittedItems] = Table("streams", EmittedItems)
EXPIRING: Table[StateKey] = Table("expiring", StateKey)
LIMIT_RULES: Table[LimitRule] = Table("limit_rules", LimitRule)
LIMITS: Table[LimitState] = Table("limits", LimitState)
LIMIT_QUEUE: Table[Waiter] = Table("limit_queue", Waiter)
LIMIT_POSITIONS: Table[bytes] = Table("limit_places", bytes)
LIMIT_FAIR_SHARES: Table[FairShare] = Table("limit_turns", FairShare)
LIMIT_RULE_BOOK: Table[LimitRules] = Table("limit_rule_book", LimitRules)
STEP_DECLARATIONS: Table[StepDeclaration] = Table("step_declarations", StepDeclaration)
RETAINED_PERMITS: Table[tuple[tuple[str, ...], ...]] = Table("retained_permits", tuple[tuple[str, ...], ...])

ALL_TABLES: tuple[Table[Any], ...] = (
    INVOCATIONS, JOURNAL, COMPLETED_COMMANDS, EVENTS, OUTPUT, STATE, PROMISES, RUNNING, LOCKS, INBOX, TIMERS,
    OUTBOX, DEDUP, DEPLOYMENTS, OVERRIDES, META, LARGE_READS, SCHEDULES, LOGS, ATTRIBUTES,
    STREAMS, EXPIRING, DOCUMENTS, LIMIT_RULES, LIMITS, LIMIT_QUEUE,
    LIMIT_POSITIONS, LIMIT_FAIR_SHARES, LIMIT_RULE_BOOK, STEP_DECLARATIONS, RETAINED_PERMITS,
)  # fmt: skip

CHUNKED_TABLES = tuple(table for table in ALL_TABLES if table.is_chunked)


class TablesDigest(msgspec.Struct, frozen=True):
    """Equal for replicas that have applied the same log."""

    index: int
    """The last entry."""
    rows: int
    digest: str


class TableReader(Protocol):
    """Rows by table, group and sub key."""

    def get(self, table: Table[V], group: bytes, sub: bytes) -> V | None: ...

    def scan(
        self, table: Table[V], group: bytes, start: bytes = b"", limit: int | None = None
    ) -> Iterator[tuple[bytes, V]]:
        """(sub, row) in ascending order of sub, from ``start`` on (inclusive), as of now: what is put or deleted
        while the caller iterates may or may not be seen."""

    def scan_groups(self, table: Table[Any], prefix: bytes, start: bytes = b"") -> Iterator[bytes]:
        """The groups that begin with ``prefix`` and hold at least one row, ascending, from ``start`` on."""


class Storage(TableReader, Protocol):
    """Rows are immutable values: a change is a `put` of another one."""

    def put(self, table: Table[V], group: bytes, sub: bytes, row: V) -> None: ...

    def delete(self, table: Table[Any], group: bytes, sub: bytes) -> None:
        """Deleting what is not there is allowed."""

    def delete_group(self, table: Table[Any], group: bytes) -> None: ...


def sortable_id(invocation_id: bytes) -> bytes:
    """The invocation id with its time-ordered part first: fresh invocations are then appended at one place of the
    tree instead of all over it. `from_sortable_id` is its inverse."""
    return invocation_id[8:] + invocation_id[:8]


def from_sortable_id(sub: bytes) -> bytes:
    return sub[16:] + sub[:16]


@lru_cache(maxsize=1_024)
def object_group(service: str, key: str) -> bytes:
    """Group of one virtual object or workflow key. Whoever asks for it does so several times in a row."""
    return service_prefix(service) + key.encode()


def service_prefix(service: str) -> bytes:
    """Prefix of the groups of all keys of a service."""
    raw = service.encode()
    return len(raw).to_bytes(4, "big") + raw


def attribute_group(name: str, text: str) -> bytes:
    """Group of the invocations that have this attribute."""
    return object_group(name, text)


def key_of_group(service: str, group: bytes) -> str:
    return group[len(service_prefix(service)) :].decode()


def state_value(row: bytes | Expiring | None, now_ms: int = 0) -> bytes | None:
    """What a row of STATE holds; None when its time is over by ``now_ms``."""
    if type(row) is not Expiring:
        return row  # type: ignore[return-value]  # which is how a check of the type is quickest
    return None if row.until_ms <= now_ms else row.value


# ------------------------------------------------------------ keys of timers

TIME_MS_MAX = 2**63 - 1
"""Later than this nothing is due: whatever adds to a time stays storable."""
_TIMER_BYTES = 1 + INVOCATION_ID_BYTES + 4


class TimerKind(IntEnum):
    """The numbers are stored."""

    SLEEP = 0  # extra: completion id
    START = 1  # of a delayed invocation
    RETRY = 2  # extra: attempt that failed
    PURGE = 3  # all retention is over
    PURGE_JOURNAL = 4  # before the rest
    PURGE_OBJECT = 5  # state and promises of a workflow, before the rest
    SCHEDULE = 7  # its id stands in the place of the invocation's; fires as ScheduleWoke
    PURGE_STREAM = 11  # what it emitted, before the rest
    EXPIRE_STATE = 12  # instead of an invocation's id there is a hash, see `expiry`
    LIMIT = 9  # of a limit, whose id stands in the place of the invocation's: there may be room again
    EXPIRY = 10  # of an invocation that has not begun; extra: its incarnation's last bits


def timer(kind: TimerKind, invocation_id: bytes, extra: int = 0) -> bytes:
    """What a timer is for: its key without the time."""
    return bytes((kind,)) + invocation_id + extra.to_bytes(4, "big")


def parts_of_timer(timer: bytes) -> tuple[TimerKind, bytes, int]:
    """``timer`` was in the table."""
    assert len(timer) == _TIMER_BYTES, timer
    return TimerKind(timer[0]), timer[1:-4], int.from_bytes(timer[-4:], "big")


def timer_key(due_ms: int, timer: bytes) -> bytes:
    """``due_ms`` is `in_range`."""
    return due_ms.to_bytes(8, "big") + timer


def in_range(time_ms: int) -> int:
    """The nearest time that can be stored: a log may hold any number."""
    return min(max(time_ms, 0), TIME_MS_MAX)

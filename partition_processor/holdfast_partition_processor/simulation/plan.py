"""A run as data: what is set, what is asked for, what goes wrong. All of it can be stored, read and made smaller.

Times are seconds of virtual time since the beginning, nodes are numbers from 0.
"""

from __future__ import annotations

from typing import TypeAlias

import msgspec

from holdfast_partition_processor.simulation.program import Program

STEP_SECONDS = 0.05


class Settings(msgspec.Struct, frozen=True, omit_defaults=True):
    """The weather, and limits that are tiny more often than not: then there are edges everywhere."""

    nodes: int = 1
    partitions: int = 2
    segment_bytes: int = 16 * 1024
    flushes_in_flight_max: int = 2
    flush_bytes_max: int = 1 << 20
    rewrite_segments_behind: int = 4
    replay_batch_bytes: int = 4_096
    checkpoint_seconds: float = 0.5
    checkpoint_bytes: int = 16 * 1024
    log_tail_entries: int = 8
    disk_ms: float = 1.0
    tables_ms: float = 5.0
    endpoint_ms: float = 1.0
    network_ms: float = 0.5
    voters: int = 1
    """The first nodes; the others are members when somebody adds them."""

    loss: float = 0.0
    doubling: float = 0.0
    overtaking: float = 0.0
    tick_seconds: float = 0.05
    election_ticks: int = 10
    append_bytes_max: int = 1 << 20
    inflight_messages_max: int = 8
    quiesce_ticks: int = 60
    memory_tail_bytes: int = 1 << 20
    """Entries that are kept in memory for others."""

    log_tail_bytes: int = 1 << 20
    """Entries that are not trimmed, for others."""

    clock_drift: float = 0.0
    """How much faster, or slower, the monotonic clocks of some nodes are."""

    attempts_max: int = 1_000
    suspends: float = 0.5
    inactivity_timeout_ms: int = 60_000
    short_writes: bool = False


class Call(msgspec.Struct, frozen=True, omit_defaults=True, tag="call"):
    """A client calls, and asks again until it has the result. ``key`` None: the service without keys."""

    at: float
    number: int
    program: Program
    key: str | None = None
    again: str | None = None
    """Idempotency key."""
    delay_ms: int = 0


class Operate(msgspec.Struct, frozen=True, omit_defaults=True, tag="operate"):
    """Somebody cancels, kills or pauses the invocation of a call."""

    at: float
    what: str
    call: int


class Edit(msgspec.Struct, frozen=True, omit_defaults=True, tag="edit"):
    """An operator stores ``number`` in the state of an object."""

    at: float
    key: str
    number: int


class Append(msgspec.Struct, frozen=True, omit_defaults=True, tag="append"):
    """A producer appends so many records to the public log, and sends them again until it knows where they are."""

    at: float
    producer: int
    records: int
    bytes: int = 10


class TrimLog(msgspec.Struct, frozen=True, omit_defaults=True, tag="trim_log"):
    """Somebody trims this share of the public log."""

    at: float
    share: float


class ReadLog(msgspec.Struct, frozen=True, omit_defaults=True, tag="read_log"):
    """Somebody asks a node what is in the public log; it must hold all that was acknowledged by then."""

    at: float
    node: int


class Members(msgspec.Struct, frozen=True, omit_defaults=True, tag="members"):
    """An operator wants these voters and learners in a group, and asks its leader once."""

    at: float
    group: int
    voters: tuple[int, ...]
    learners: tuple[int, ...] = ()


class MoveLeader(msgspec.Struct, frozen=True, omit_defaults=True, tag="move_leader"):
    at: float
    group: int
    to: int


class Tick(msgspec.Struct, frozen=True, omit_defaults=True, tag="tick"):
    """An operator makes a schedule. ``overlap`` and ``missed`` are numbers of the enumerations of those names."""

    at: float
    number: int
    program: Program
    every_ms: int
    lasts_ms: int
    key: str | None = None
    overlap: int = 1
    missed: int = 1


Work: TypeAlias = Call | Operate | Edit | Append | TrimLog | ReadLog | Members | MoveLeader | Tick


class Crash(msgspec.Struct, frozen=True, omit_defaults=True, tag="crash"):
    """The process ends, at once or when it has come to ``point`` so many times; with ``power`` the machine does, and of
    what was not synced is left what ``keep`` says: nothing, everything, prefix, sectors."""

    at: float
    node: int
    point: str = ""
    nth: int = 1
    power: bool = False
    keep: str = "nothing"
    keep_names: bool = False
    down_seconds: float = 0.2


class Stop(msgspec.Struct, frozen=True, omit_defaults=True, tag="stop"):
    """The process is asked to end, and does so in an orderly way."""

    at: float
    node: int
    down_seconds: float = 0.2


class Pause(msgspec.Struct, frozen=True, omit_defaults=True, tag="pause"):
    at: float
    node: int
    seconds: float


class SlowDisk(msgspec.Struct, frozen=True, omit_defaults=True, tag="slow_disk"):
    """Each job of the journal's worker takes this much longer."""

    at: float
    node: int
    seconds: float
    job_seconds: float


class DiskError(msgspec.Struct, frozen=True, omit_defaults=True, tag="disk_error"):
    """The next calls of this name fail."""

    at: float
    node: int
    call: str
    errno: int
    times: int = 1
    down_seconds: float = 0.2


class FullDisk(msgspec.Struct, frozen=True, omit_defaults=True, tag="full_disk"):
    """No room, neither for segments nor for tables."""

    at: float
    node: int
    seconds: float


class BrokenTables(msgspec.Struct, frozen=True, omit_defaults=True, tag="broken_tables"):
    """A checkpoint of one partition fails."""

    at: float
    node: int
    partition: int
    down_seconds: float = 0.2


class ClockJump(msgspec.Struct, frozen=True, omit_defaults=True, tag="clock_jump"):
    """Of the wall clock; the monotonic one goes on."""

    at: float
    node: int
    ms: int


class EndpointDown(msgspec.Struct, frozen=True, omit_defaults=True, tag="endpoint_down"):
    at: float
    seconds: float


class Cut(msgspec.Struct, frozen=True, omit_defaults=True, tag="cut"):
    """Nothing gets from these nodes to those. ``both``: nor back. ``noticed``: the connections break."""

    at: float
    seconds: float
    senders: tuple[int, ...]
    receivers: tuple[int, ...]
    both: bool = True
    noticed: bool = False


class BadNetwork(msgspec.Struct, frozen=True, omit_defaults=True, tag="bad_network"):
    """Shares of all messages."""

    at: float
    seconds: float
    loss: float = 0.0
    doubling: float = 0.0
    overtaking: float = 0.0


class Rot(msgspec.Struct, frozen=True, omit_defaults=True, tag="rot"):
    """A bit of what is durable in the journal flips. ``place``: how far into what is written, of 1."""

    at: float
    node: int
    place: float
    bit: int


class Wipe(msgspec.Struct, frozen=True, omit_defaults=True, tag="wipe"):
    """The machine gets a new, empty disk."""

    at: float
    node: int
    down_seconds: float = 0.2


class Restore(msgspec.Struct, frozen=True, omit_defaults=True, tag="restore"):
    """The machine gets the disk back that it had at ``taken_at``: a backup, or a snapshot of a virtual machine."""

    at: float
    node: int
    taken_at: float
    down_seconds: float = 0.2


Fault: TypeAlias = (
    Crash
    | Stop
    | Pause
    | SlowDisk
    | DiskError
    | FullDisk
    | BrokenTables
    | ClockJump
    | EndpointDown
    | Cut
    | BadNetwork
    | Rot
    | Wipe
    | Restore
)


class Plan(msgspec.Struct, frozen=True):
    seed: int
    steps: int
    settings: Settings
    work: tuple[Work, ...]
    faults: tuple[Fault, ...]

    @property
    def seconds(self) -> float:
        """How long the storm lasts."""
        return self.steps * STEP_SECONDS


def encode_plan(plan: Plan) -> bytes:
    return msgspec.json.format(msgspec.json.encode(plan), indent=1)


decode_plan = msgspec.json.Decoder(Plan).decode

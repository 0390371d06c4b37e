"""The errors of public logs. The messages are for users, and the attributes for programs."""

from __future__ import annotations

from holdfast_log.types import LogError


class UnknownLog(LogError):
    def __init__(self, log: int, logs: int) -> None:
        have = f"there are logs 0 to {logs - 1}" if logs else "this node has no public logs (log.public_logs is 0)"
        super().__init__(f"there is no log {log}; {have}")
        self.logs = logs


class LogNotLed(LogError):
    """This node does not lead the log, as appends, trims and linearizable queries require.

    ``leader`` is the leader's name, if known. Requests that were in flight may or may not be in the log.
    """

    def __init__(self, log: int, leader: str | None, detail: str = "") -> None:
        where = f"its leader is {leader}" if leader else "its leader is not known at the moment"
        super().__init__(f"this node does not lead log {log}; {where}{detail}")
        self.leader = leader


class NotReady(LogError):
    """The node has just become the leader and is still reading the log, or it is stopping."""


class RecordsTooLarge(LogError):
    def __init__(self, what: str, size: int, limit: int) -> None:
        super().__init__(f"{what} of {size:,} bytes is too large, the limit is {limit:,}")
        self.what = what
        self.size = size
        self.limit = limit


class OffsetTrimmed(LogError):
    def __init__(self, log: int, offset: int, first_offset: int) -> None:
        super().__init__(f"offset {offset} of log {log} was trimmed, the log starts at {first_offset}")
        self.first_offset = first_offset


class BeyondTail(LogError):
    def __init__(self, log: int, offset: int, tail_offset: int) -> None:
        super().__init__(f"offset {offset} is beyond the end of log {log}; the next record gets offset {tail_offset}")
        self.tail_offset = tail_offset


class SequenceGap(LogError):
    def __init__(self, producer_id: str, sequence: int, expected: int) -> None:
        super().__init__(f"producer {producer_id!r} sent sequence {sequence}, the next one is {expected}")
        self.expected = expected


class UnknownProducer(LogError):
    def __init__(self, producer_id: str, sequence: int) -> None:
        super().__init__(
            f"producer {producer_id!r} is unknown or has expired, so its sequence {sequence} can't be checked for "
            "duplicates; a new producer starts with sequence 0"
        )


class OtherRecord(LogError):
    def __init__(self, producer_id: str, sequence: int, expected: int) -> None:
        super().__init__(
            f"producer {producer_id!r} has appended another record with sequence {sequence}. If these are new records, "
            f"use another producer id, or resume after sequence {expected - 1}"
        )
        self.expected = expected


class ProducerTaken(LogError):
    def __init__(self, producer_id: str) -> None:
        super().__init__(f"another stream appends as producer {producer_id!r} from now on; is another program running?")


class LogRestored(LogError):
    def __init__(self, number: int) -> None:
        super().__init__(
            f"the cluster was restored or recovered, so log {number} may have lost records that it had acknowledged; "
            "open a new client, append again what the log lacks, and read again from before the restored time"
        )


class InvalidRequest(LogError):
    """The request is invalid; the message names the field."""

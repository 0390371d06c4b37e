"""Errors of public log clients.

====================  =====================================================================================
LogError              the base of all; a node refused the request, and a retry would not help
LogUnavailable        no node could do it in time. An append may be in the log or not: a client with a
                      producer id of its own can ask (`LogClient.next_sequence`)
UnknownLog            there is no log of that number
Trimmed               the records asked for are gone; the log begins at ``first_offset``
BeyondTail            the offset asked for is not there yet; the next record gets ``tail_offset``
TooLarge              a record is larger than ``limit`` bytes; it was not appended
ProducerConflict      another program appends with the same producer id, or the log has forgotten it
LogRestored           a ProducerConflict: the cluster was restored, and may have lost this client's records
====================  =====================================================================================
"""

from __future__ import annotations


class LogError(Exception):
    """The base class of log errors. The log is unchanged unless the message states otherwise."""


class LogUnavailable(LogError):
    """No node completed the request in time. An append may or may not be in the log."""


class UnknownLog(LogError):
    """There is no log with the requested number."""


class Trimmed(LogError):
    """The requested records were trimmed. The log starts at ``first_offset``."""

    def __init__(self, message: str, first_offset: int) -> None:
        super().__init__(message)
        self.first_offset = first_offset

    def __reduce__(self) -> tuple[object, ...]:
        return type(self), (str(self), self.first_offset)


class BeyondTail(LogError):
    """The requested offset does not exist yet. The next record gets ``tail_offset``."""

    def __init__(self, message: str, tail_offset: int) -> None:
        super().__init__(message)
        self.tail_offset = tail_offset

    def __reduce__(self) -> tuple[object, ...]:
        return type(self), (str(self), self.tail_offset)


class TooLarge(LogError):
    """A record or an append is larger than ``limit`` bytes, and was not appended."""

    def __init__(self, message: str, limit: int) -> None:
        super().__init__(message)
        self.limit = limit

    def __reduce__(self) -> tuple[object, ...]:
        return type(self), (str(self), self.limit)


class ProducerConflict(LogError):
    """Another program appends with the same producer id, the id has had other records, or the log has forgotten it."""


class LogRestored(ProducerConflict):
    """The cluster was restored or recovered, and may have lost records that it had acknowledged to this client. The
    client appends no more, so that no record follows a hole. A tail raises it too, because the offsets of lost records
    are used again."""

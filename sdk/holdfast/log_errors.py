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
====================  =====================================================================================
"""

from __future__ import annotations


class LogError(Exception):
    """The message is human-readable; nothing was changed unless it says so."""


class LogUnavailable(LogError):
    pass


class UnknownLog(LogError):
    pass


class Trimmed(LogError):
    def __init__(self, message: str, first_offset: int) -> None:
        super().__init__(message)
        self.first_offset = first_offset

    def __reduce__(self) -> tuple[object, ...]:
        return type(self), (str(self), self.first_offset)


class BeyondTail(LogError):
    def __init__(self, message: str, tail_offset: int) -> None:
        super().__init__(message)
        self.tail_offset = tail_offset

    def __reduce__(self) -> tuple[object, ...]:
        return type(self), (str(self), self.tail_offset)


class TooLarge(LogError):
    def __init__(self, message: str, limit: int) -> None:
        super().__init__(message)
        self.limit = limit

    def __reduce__(self) -> tuple[object, ...]:
        return type(self), (str(self), self.limit)


class ProducerConflict(LogError):
    pass

"""Linearizable reads without a lease (dissertation, section 6.4).

A read may be answered from any state that holds everything committed before the read was asked for. The leader notes
the commit index at that time and asks all voters, with a heartbeat of a new *round*, whether it still leads. When a
quorum has answered that round or a later one, nobody else led when the read arrived. No clock is involved, so a leader
that was paused can't answer from the past. One round serves all reads that arrived before it.
"""

from __future__ import annotations

import itertools
from collections import deque
from collections.abc import Callable, Iterator, Set

import msgspec

from holdfast_log.raft.quorum import NOBODY, VoterSet
from holdfast_log.types import LogError


class Read(msgspec.Struct, frozen=True):
    """``context`` is the number that ``asker`` gave it."""

    asker: str
    context: int


class ReadRounds:
    """A leader's reads. ``node`` is the leader itself, which always agrees with itself."""

    def __init__(self, node: str) -> None:
        self.round = 0
        self.round_due = False
        self._node = node
        self._waiting: list[Read] = []  # for the next round
        self._asked: deque[tuple[int, int, list[Read]]] = deque()  # (round, commit index, reads)
        self._asked_count = 0
        self._answered: dict[str, int] = {}  # by voter, the latest round

    def __len__(self) -> int:
        return len(self._waiting) + self._asked_count

    def add(self, read: Read) -> None:
        self._waiting.append(read)
        self.round_due = True

    def begin(self, commit_index: int) -> None:
        """A new round, for all that wait."""
        self.round += 1
        self._asked.append((self.round, commit_index, self._waiting))
        self._asked_count += len(self._waiting)
        self._waiting, self.round_due = [], False

    def answered(self, voter: str, number: int) -> None:
        self._answered[voter] = max(number, self._answered.get(voter, 0))

    def confirmed(self, voters: VoterSet, distrusted: Set[str] = NOBODY) -> list[tuple[Read, int]]:
        """Reads whose round a quorum has answered, each with the index that must be applied before."""
        if not self._asked:
            return []
        answered = self._answered | {self._node: self.round}
        done = voters.committed(lambda voter: answered.get(voter, 0), distrusted)
        found: list[tuple[Read, int]] = []
        while self._asked and self._asked[0][0] <= done:
            _, index, reads = self._asked.popleft()
            self._asked_count -= len(reads)
            found += [(read, index) for read in reads]
        return found

    def all(self) -> list[Read]:
        return [read for _, _, reads in self._asked for read in reads] + self._waiting


ReadDone = Callable[[LogError | None], None]
"""None: what was handed over by now holds all that was acknowledged before the read was asked for."""


def question_numbers(start: bytes) -> Iterator[int]:
    """What a process numbers the questions with that it asks other nodes. A leader may keep one over the asker's
    restart, and answer when the next process waits for an answer of its own: so no two processes may use the same
    numbers. ``start`` is random, 8 bytes of it are used, and drawn anew for each process; nothing when there is nobody
    to ask."""
    return itertools.count(int.from_bytes(start[:8], "big") >> 1)


class PendingReads:
    """A replica's own reads that wait: first for the leader's word up to which entry, then until that is applied
    here."""

    def __init__(self, ticks_max: int, numbers: Iterator[int]) -> None:
        """A read that nobody answers for so many ticks is given up; its caller knows whether to ask again. ``numbers``:
        see `question_numbers`; shared by all that this process asks, also about an earlier stay of the group."""
        self._ticks_max = ticks_max
        self._asked: dict[int, tuple[ReadDone, int]] = {}  # by context, in the order of asking, with the tick
        self._confirmed: list[tuple[int, ReadDone]] = []  # by index
        self._numbers = numbers
        self._tick = 0

    def __len__(self) -> int:
        return len(self._asked) + len(self._confirmed)

    def add(self, done: ReadDone) -> int:
        """Returns the context to ask with."""
        context = next(self._numbers)
        self._asked[context] = (done, self._tick)
        return context

    def drop(self, context: int) -> None:
        """It could not even be asked."""
        del self._asked[context]

    def confirm(self, context: int, index: int) -> None:
        asked = self._asked.pop(context, None)
        if asked is not None:
            self._confirmed.append((index, asked[0]))

    def lose(self, context: int, why: LogError) -> None:
        asked = self._asked.pop(context, None)
        if asked is not None:
            asked[0](why)

    def applied(self, index: int) -> None:
        """Entries up to ``index`` are handed over."""
        ready = [done for at, done in self._confirmed if at <= index]
        if ready:
            self._confirmed = [waiting for waiting in self._confirmed if waiting[0] > index]
            for done in ready:
                done(None)

    def tick(self, why: LogError) -> None:
        self._tick += 1
        old = [context for context, (_, tick) in self._asked.items() if self._tick - tick > self._ticks_max]
        for context in old:
            self.lose(context, why)

    def lose_all(self, why: LogError) -> None:
        waiting = [done for done, _ in self._asked.values()] + [done for _, done in self._confirmed]
        self._asked, self._confirmed = {}, []
        for done in waiting:
            done(why)

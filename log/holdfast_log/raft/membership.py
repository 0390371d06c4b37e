"""Who belongs to a group, and how that changes (Raft dissertation, chapter 4).

A group's membership stands in its own log, as CONFIG entries. It counts from the moment in which an entry is
*appended*, not only when it is committed (section 4.1), and is taken back when the entry is cut off again. It changes
through joint consensus (section 4.3), whatever the change, when voters come or go::

      {a b c}  ──────▶  {a b c} and {b c d}  ──────▶  {b c d}
              proposed   a majority of each   by itself, once
                         decides              the first is committed

So no two majorities that know nothing of each other can decide at any moment. *Learners* are sent everything and
decide nothing. Those of them that are *returning* were voters and are to be that again: their disk has lost what they
had promised (see `trust`).
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Sequence

import msgspec

from holdfast_log.raft.quorum import VoterSet
from holdfast_log.types import LogError

CODING_VERSION = 1


class BadConfiguration(LogError):
    """A CONFIG entry whose payload this release can't read, or a membership that nobody may have."""


class MembershipRefused(LogError):
    """The membership can't be changed in this way, or not now. Nothing was changed."""


class MembershipChanging(MembershipRefused):
    """A change is under way; the next one can be asked for when it is over."""


class Configuration(msgspec.Struct, frozen=True):
    """``learners`` may name outgoing voters: those are learners as soon as the change is over. ``returning``: some of
    them."""

    voters: VoterSet
    learners: frozenset[str] = frozenset()
    returning: frozenset[str] = frozenset()

    def __post_init__(self) -> None:
        both = self.learners & self.voters.incoming
        if both:
            raise BadConfiguration(f"{sorted(both)} can't be voters and learners at once")
        if not self.returning <= self.learners:
            raise BadConfiguration(f"{sorted(self.returning - self.learners)} can't return without being learners")

    @classmethod
    def of(cls, voters: Iterable[str], learners: Iterable[str] = ()) -> Configuration:
        """A membership that is not being changed. Without any voters: what a node knows before it heard of a leader;
        it takes entries, and votes when asked to, but never stands for election."""
        return cls(VoterSet(frozenset(voters)), frozenset(learners))

    @property
    def joint(self) -> bool:
        return bool(self.voters.outgoing)

    @property
    def members(self) -> frozenset[str]:
        return self.voters.all() | self.learners

    def leans_on(self, node: str) -> bool:
        """Something may depend on what ``node`` remembers of its promises. Not when it decides nothing; and not when it
        is one of two: whatever those decided the other one knows too, and nothing is decided without it. While the
        membership changes that has to be so before and after, as the new voters may decide already."""
        halves = [half for half in (self.voters.incoming, self.voters.outgoing) if node in half]
        return any(len(half) != 2 for half in halves)

    def entered(self, change: ConfigChange) -> Configuration:
        """What the first entry of ``change`` says: joint, unless the voters stay the same."""
        assert not self.joint, "one change at a time"
        if change.voters == self.voters.incoming:
            return Configuration(self.voters, change.learners, change.returning)
        return Configuration(VoterSet(change.voters, self.voters.incoming), change.learners, change.returning)

    def left(self) -> Configuration:
        """What the entry says that ends a joint configuration."""
        assert self.joint
        return Configuration(VoterSet(self.voters.incoming), self.learners, self.returning)

    def __str__(self) -> str:
        halves = [self.voters.incoming, *([self.voters.outgoing] if self.joint else [])]
        text = " and ".join("{" + " ".join(sorted(half)) + "}" for half in halves)
        return f"{text} learners {{{' '.join(sorted(self.learners))}}}" if self.learners else text


class ConfigChange(msgspec.Struct, frozen=True):
    """The membership that is wanted afterwards, all of it: asking twice for the same is the same. Raises
    BadConfiguration."""

    voters: frozenset[str]
    learners: frozenset[str] = frozenset()
    returning: frozenset[str] = frozenset()

    def __post_init__(self) -> None:
        if not self.voters:
            raise BadConfiguration("a group needs at least one voter")
        if self.voters & self.learners:
            raise BadConfiguration(f"{sorted(self.voters & self.learners)} can't be voters and learners at once")
        if "" in self.voters | self.learners:
            raise BadConfiguration("a member must have a name")


class SnapshotMeta(msgspec.Struct, frozen=True):
    """A copy of everything that the entries up to ``index`` did. ``configuration`` is the membership as of that
    entry (`Raft.configuration_at`), ``size`` the copy's bytes."""

    index: int
    term: int
    configuration: Configuration
    size: int = 0


class Configurations:
    """The memberships that a log says, by the index of their entries. The first one, at ``index``, is given from
    outside: by the bootstrap, or by what was kept when the log was trimmed."""

    def __init__(self, first: Configuration, index: int = 0, later: Sequence[tuple[int, Configuration]] = ()) -> None:
        self._indexes = [index]
        self._values = [first]
        self.current = first
        """What counts: of the last entry in the log that says one."""

        for at, configuration in later:
            self.append(at, configuration)

    @property
    def index(self) -> int:
        """Of the entry that says the current one."""
        return self._indexes[-1]

    def at(self, index: int) -> Configuration:
        """As of entry ``index``."""
        position = bisect_right(self._indexes, index)
        assert position, f"the membership at {index} is forgotten, the first known one is of {self._indexes[0]}"
        return self._values[position - 1]

    def may_vote_since(self, index: int, node: str) -> bool:
        """``node`` is a voter in the membership as of ``index``, or in a later one."""
        position = max(0, bisect_right(self._indexes, index) - 1)
        return any(node in value.voters for value in self._values[position:])

    def append(self, index: int, configuration: Configuration) -> None:
        assert index > self._indexes[-1], "entries are appended in order"
        self._indexes.append(index)
        self._values.append(configuration)
        self.current = configuration

    def truncate(self, start: int) -> bool:
        """Entries from ``start`` on are cut off (section 4.1: back to the one before). Returns whether one was here."""
        changed = False
        while self._indexes[-1] >= start:
            assert len(self._indexes) > 1, "what was given from outside is committed"
            self._indexes.pop()
            self._values.pop()
            changed = True
        self.current = self._values[-1]
        return changed

    def forget(self, trimmed_index: int) -> None:
        """Entries up to ``trimmed_index`` are trimmed: only the last membership of those is still needed."""
        keep = max(0, bisect_right(self._indexes, trimmed_index) - 1)
        del self._indexes[:keep], self._values[:keep]

    def reset(self, index: int, configuration: Configuration) -> None:
        """The log begins anew behind ``index``."""
        self._indexes, self._values, self.current = [index], [configuration], configuration


def encode_configuration(configuration: Configuration) -> bytes:
    """The payload of a CONFIG entry: a MessagePack array that only grows at its end."""
    voters = configuration.voters
    names = [sorted(voters.incoming), sorted(voters.outgoing), sorted(configuration.learners)]
    return msgspec.msgpack.encode([CODING_VERSION, *names, sorted(configuration.returning)])


class _Stored(msgspec.Struct, array_like=True):
    version: int
    incoming: list[str]
    outgoing: list[str]
    learners: list[str]
    returning: list[str] = []


def decode_configuration(payload: bytes) -> Configuration:
    """Raises BadConfiguration."""
    try:
        stored = msgspec.msgpack.decode(payload, type=_Stored)
    except msgspec.DecodeError as error:
        raise BadConfiguration(f"the payload of a CONFIG entry can't be read: {error}") from error
    if stored.version > CODING_VERSION:
        raise BadConfiguration(f"a newer release wrote this membership (version {stored.version})")
    voters = VoterSet(frozenset(stored.incoming), frozenset(stored.outgoing))
    return Configuration(voters, frozenset(stored.learners), frozenset(stored.returning))

"""Gatherings: the one mechanism beneath debounce, batches and ``cancel_running``.

A *gathering* consists of the calls of one handler that have the same key. Each call is an ordinary invocation, in any
partition, and is held as SCHEDULED while it is a *member*. The gathering's row is in one partition, and alone decides
what becomes of each member::

    member ── JoinGathering ──▶ gathering ── GatheringVerdict ──▶ member
           ── LeaveGathering ─▶     │
                                    └── Invoke ──▶ the run of a batch

A member's phases::

    WAITING ── START ──▶ RELEASED ── SUPERSEDE ──▶ CANCELLING          WAITING ── TAKE ──▶ IN_BATCH ── END ──▶ ends
       └────── SUPERSEDE ──▶ ends                                         └─ END ─▶ ends      └─ ALONE ──▶ runs
"""

from __future__ import annotations

from enum import IntEnum

import msgspec


class GatherRule(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """How one call is gathered. A number of 0 means absent."""

    name: str = ""  # `service/handler`, and after a slash the filled-in template `per`.
    debounce_ms: int = 0
    max_wait_ms: int = 0
    batch: int = 0
    batch_bytes: int = 0
    cancel_running: bool = False
    # The next two are the handler's, for the run of a batch. What one call asks for must not end the others.
    expires_ms: int = 0
    deadline_ms: int = 0


class Stamp(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """When and where a call was made. Calls without an object's key travel through different partitions, so they may
    reach their gathering in another order."""

    origin: int  # The number of a partition, or a negative number that an ingress has drawn.
    at_ms: int
    number: int  # Orders the calls of one origin within a millisecond.

    @property
    def position(self) -> tuple[int, int]:
        return self.at_ms, self.number


class Member(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A call in a gathering."""

    id: bytes
    ticket: int  # Tells apart the memberships of one id.


class MemberPhase(IntEnum):
    """The numbers are stored."""

    WAITING = 1
    RELEASED = 2
    """It is the one run of its gathering."""
    CANCELLING = 3
    """It is still that run, and a later call waits for its end."""
    IN_BATCH = 4


class Membership(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """What an invocation's row records about its gathering. `machine.gathering` writes it."""

    gathering: bytes
    ticket: int
    phase: MemberPhase = MemberPhase.WAITING
    other: bytes = b""  # In CANCELLING the later call, and in IN_BATCH the batch's run.


class Verdict(IntEnum):
    """What a gathering tells a member. The numbers are stored."""

    START = 1
    SUPERSEDE = 2
    TAKE = 3
    END = 4
    ALONE = 5
    """The batch's run can't read the item, so the call runs as if it had not been gathered."""


class BatchItem(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A member of a batch. Once the batch has closed, only ``member`` is set."""

    member: Member
    sequence: int = 0  # The order of arrival.
    stamp: Stamp | None = None
    call_seed: int = 0  # As in `Invocation`.
    input: bytes = b""  # As in `Invoke`.
    is_cleanup: bool = False  # As in `Flow`.

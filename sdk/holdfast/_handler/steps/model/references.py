"""Derives a step's reference, and from that the values of ``ctx.uuid()`` and ``ctx.random`` inside the step.

A step may be executed several times: after an error, a crash or the restore of a backup. Its *reference* is 16 bytes
that are the same each time. Users send the UUIDs that follow from it to payment providers as idempotency keys, and
transaction steps find their rows by it. References are computed and never recorded, so replay can't notice a change:
**if the same step gets another reference, a customer pays twice.**

For example, an invocation with the seed 7 runs the steps ``charge``, ``email`` and ``charge`` in its main task, whose
path is 0. It was never reset. The last step is the second with its name::

    its reference            hash("step 7 0 0 2 charge")    the seed, the reset, the task, the number and the name
    its first ctx.uuid()     hash("1 ", key=reference)      the number of the draw, and its purpose, which is empty
    its ctx.random           Random(reference)

The functions below are those formulas. A `StepOrigin` holds their inputs for one step, and a `StepDraws` counts what
one execution of that step has drawn.

Invariants, which handler/test_references.py and testing/steps/test_step_references.py in tests/sdk check:

1. The formulas never change, not even by a space. Invocations and backups of every release depend on them.
2. A reference does not depend on the attempt, or on the order in which tasks proceed, which may differ after a restore.
   That is why steps are numbered by task and name, and not by their position in the journal.
3. A step's command records its task's path, and replay uses the recorded path. So a step that has begun keeps its
   reference when new code, a library or Python creates other tasks.
4. A reset that renews references does so only for steps after its cut whose work does not remain. A charge that was
   refunded gets a new reference, and a charge that was not refunded keeps its reference.
5. A restore may put an item into another batch. So if a step gets the ``ctx.uuid(item=...)`` of exactly one item, its
   reference depends on that UUID and not on the invocation. A batch's other steps have no stable reference.
6. Each execution draws the same values from the start, and no two draws of one execution share a place in a sequence.
   ``ctx.random``, each purpose and each transaction have separate sequences.
"""

from __future__ import annotations

from collections.abc import Container, Iterator, Mapping, Sequence
from contextvars import ContextVar
from hashlib import blake2b
from itertools import count
from random import Random
from typing import Any
from uuid import UUID

import msgspec

from holdfast._handler.steps.results.result_format import ResultFormat
from holdfast_proto import endpoint_pb2 as ep
from holdfast_proto.names.identifiers import step_key
from holdfast_proto.protocol_pb2 import IssuedAt

_PATH_BYTES = 8
_TASK_PREFIX = IssuedAt(step_task=1).SerializeToString()[:-_PATH_BYTES]


def task_field(path: int) -> bytes:
    """Return the encoded `IssuedAt.step_task`."""
    return _TASK_PREFIX + path.to_bytes(_PATH_BYTES, "little")


def recorded_task(command: bytes) -> int:
    """Return the path of the task that issued a recorded step."""
    return IssuedAt.FromString(command).step_task if _TASK_PREFIX in command else 0


# ---------------------------------------------------------------- the formulas


def task_reference(*, seed: int, reset: int, task: int, number: int, name: str) -> bytes:
    """Return the reference of an ordinary step. ``seed`` and ``reset`` come from `latest_renewal`."""
    return blake2b(f"step {seed} {reset} {task} {number} {name}".encode(), digest_size=16).digest()


def item_reference(*, item: bytes, number: int, name: str) -> bytes:
    """Return the reference of a step for one item of a batch. A reset renews the item's UUID, and so this too."""
    return blake2b(f"item {item.decode()} {number} {name}".encode(), digest_size=16).digest()


def latest_renewal(resets: Sequence[ep.ResetPoint], *, seed: int, position: int, key: int) -> tuple[int, int]:
    """Return the seed that applies to a step, and the number of the latest reset that renewed its reference, or 0.

    ``resets`` are oldest first, and are numbered from 1. ``seed`` is the invocation's seed after all of them.
    ``position`` is that of the step's command, and ``key`` is its `step_key`.
    """
    for number in range(len(resets), 0, -1):
        reset = resets[number - 1]
        if reset.renews and reset.commands < position:
            if key not in reset.standing_steps:
                return seed, number
            seed = reset.previous_seed  # The step's work remains, so it keeps what it had before this reset.
    return seed, 0


def drawn_uuid(key: bytes, number: int, purpose: str) -> UUID:
    """Return the UUID with this number in the sequence of a key, such as a reference, and a purpose."""
    return UUID(bytes=blake2b(f"{number} {purpose}".encode(), key=key, digest_size=16).digest(), version=4)


# ---------------------------------------------------------------- a step, and one execution of it


class StepOrigin(msgspec.Struct, eq=False):
    """What all executions of one issued step share. It is a single object because every step pays for creating it."""

    # The inputs of the reference. They never change.
    seed: int  # The invocation's random seed.
    opening: ep.Open  # Of the attempt that issued the step. The reference reads only its resets.
    task: int  # The path of the task that first issued the step. It does not count if there is an item.
    item: bytes  # The digits of the UUID of the one item of a batch that the step works on, or empty.
    name: str
    number: int  # Among the steps with this name of the same item, or else of the same task. The first has 1.
    position: int  # Of the step's command in the journal. It only tells whether a reset has cut before the step.

    # What transaction steps need to know about the handler.
    is_in_batch: bool
    clock_readings_ms: Container[int]  # What ``ctx.now()`` has returned in this attempt.
    was_recorded: bool  # An earlier attempt issued this step, and may have executed it.
    latest_opening: ep.Open  # Of the attempt that has the step now. Only `pass_to` changes it.

    # What the executions write, possibly in their own threads. The keys are values of `StepDraws.part`.
    has_used_reference: bool = False  # An execution has taken a UUID. The step's result records that for a reset.
    described_calls: dict[bytes, Any] = {}  # The arguments of each transaction, which `Placement` keeps for a retry.
    uncommitted: dict[bytes, None] = {}  # The transactions that have begun and have no result. A set costs more.
    is_opening_transaction: bool = False  # It is a transaction step, whose wrapper has not called the function yet.
    refusal: Exception | None = None  # It replaces the execution's outcome, since the function may have caught it.

    @property
    def is_stable(self) -> bool:
        """Whether a restore gives the same work the same reference."""
        return not self.is_in_batch or bool(self.item)

    def reference(self) -> bytes:
        if self.item:
            return item_reference(item=self.item, number=self.number, name=self.name)
        seed, reset = self.seed, 0
        if resets := self.opening.resets:
            key = step_key(self.task, self.name, self.number)
            seed, reset = latest_renewal(resets, seed=seed, position=self.position, key=key)
        return task_reference(seed=seed, reset=reset, task=self.task, number=self.number, name=self.name)

    def pass_to(self, adopter: ep.Open) -> bool:
        """Let a later attempt adopt the running step, or return False if that attempt must execute it anew.

        A transaction that fails keeps only the attempts before its own from committing. An attempt between that one
        and the adopter could still commit afterwards. So an open transaction passes only to the very next attempt.
        """
        previous = self.latest_opening
        is_next = adopter.term == previous.term and adopter.attempt <= previous.attempt + 1
        # The step's thread writes `uncommitted` and then reads `latest_opening`. With the opposite order here, a
        # transaction that begins right now is either seen below, or belongs to the adopter.
        self.latest_opening = adopter
        if is_next or not self.uncommitted:
            return True
        self.latest_opening = previous
        return False


class StepDraws(msgspec.Struct, eq=False):
    """What one execution of a step has drawn. The execution's threads and tasks share it."""

    origin: StepOrigin
    function: Any  # The step's function. A transaction learns from it whether it is the step, or is called by it.
    result: ResultFormat
    args: Sequence[Any] = ()  # With `kwargs`, what the function was called with. A blob finds its annotation by them.
    kwargs: Mapping[str, Any] | None = None
    part: bytes = b""  # Identifies the transaction that draws, or is empty for the step itself; see `for_part`.
    retries_earlier_steps: bool = False  # The invocation's earlier steps with this name were tries of the same work.
    seen_calls: dict[str, Any] = {}  # By purpose, what `Placement` knows about this execution's transactions.
    _numbers: dict[str, Iterator[int]] = {}  # By purpose, the places in its sequence that are not taken yet.
    _generator: Random | None = None  # It is created on first use, because seeding is slow.

    @property
    def generator(self) -> Random:
        """The value of ``ctx.random``."""
        if self._generator is None:
            seeded = Random(self.origin.reference() + self.part)
            self._generator = self._generator or seeded  # Another thread may have been faster.
        return self._generator

    def next_uuid(self) -> UUID:
        """Return the next UUID. They have a sequence of their own, which no use of `generator` shifts."""
        return drawn_uuid(self.origin.reference() + self.part, self.next_number(""), "")

    def next_number(self, purpose: str) -> int:
        """Take the next place in the sequence of a purpose. The first is 1."""
        self.origin.has_used_reference = True
        return next(self._numbers.setdefault(purpose, count(1)))  # Unlike reading and adding, both calls are atomic.

    def for_part(self, part: bytes) -> StepDraws:
        """Return separate draws for a transaction. A retry may skip it, which must not shift the step's other draws."""
        return StepDraws(self.origin, self.function, self.result, self.args, self.kwargs, part)


STEP_DRAWS: ContextVar[StepDraws | None] = ContextVar("holdfast_step_draws", default=None)
"""The draws of the execution that runs in this context."""

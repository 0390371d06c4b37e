"""Commands that stand for many others, so that a log entry with a hundred short calls is not a hundred objects.

What they mean is said here and nowhere else: the same as the single commands, one after the other. `lane` gets to the
same rows in fewer steps.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from functools import lru_cache
from struct import Struct
from typing import TypeAlias

from holdfast_partition_processor.machine.turn import Turn
from holdfast_partition_processor.model import command as c
from holdfast_partition_processor.model.action import ManyApplied
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.blocks import value_prefix
from holdfast_proto.framing import MessageType
from holdfast_proto.identifiers import INVOCATION_ID_BYTES

_OUTPUT, _RUN, _PROPOSE = int(MessageType.OUTPUT), int(MessageType.RUN), int(MessageType.PROPOSE_RUN_COMPLETION)
_END = c.StoredFrame(int(MessageType.END), b"")
Frames: TypeAlias = tuple[c.StoredFrame, ...]


class Alone:
    """Where there is no lane."""

    def __init__(self) -> None:
        self.wants: Callable[[c.Invoke], bool] | None = None
        """Set by the leader: whether it would run such a call, which comes alone, in the lane."""

    def expand(self, turn: Turn, command: c.Many) -> Iterable[c.Command | None]:
        """What is to be applied, one after the other, each with all that it sends to this same partition. None: only
        what was sent."""
        ids = ids_of(command)
        turn.actions.append(ManyApplied(command, ids, turn.index, turn.now_ms, frozenset(ids)))
        return singles(command)

    def take(self, turn: Turn, message: c.Invoke | c.InvocationResponse) -> bool:
        """Whether a message to this partition is dealt with, or a call that wants a reply."""
        return False

    def holds(self, invocation_id: bytes) -> bool:
        """Whether that one is in the lane."""
        return False

    def running(self, invocation_id: bytes) -> c.Target | None:
        """Of one that is in the lane and has not ended. To ask this does not make it leave."""
        return None


def ids_of(command: c.Many) -> list[bytes]:
    """Empty when its columns are not equally long: then it means nothing."""
    match command:
        case c.InvokeMany(heads=heads, head_of=head_of, inputs=inputs):
            count = len(inputs)
            fits = len(head_of) == count and (not count or 0 <= min(head_of) <= max(head_of) < len(heads))
        case c.StepMany(incarnations=incarnations, numbers=numbers, runs=runs, outcomes=outcomes, did=did):
            count = len(runs)
            fits = len(incarnations) == len(numbers) == len(outcomes) == count and len(did) in (0, count)
        case c.EndMany(incarnations=incarnations, values=values, did=did):
            count = len(values)
            fits = len(incarnations) == count and len(did) in (0, count)
        case c.DoMany(incarnations=incarnations, did=did):
            count = len(did)
            fits = len(incarnations) == count
    ids = command.ids
    if not fits or len(ids) != INVOCATION_ID_BYTES * count:
        return []
    return list(_columns(count).unpack(ids))


@lru_cache(maxsize=1_024)
def _columns(count: int) -> Struct:
    return Struct(f"{INVOCATION_ID_BYTES}s" * count)


def singles(command: c.Many) -> Iterator[c.Command]:
    for place, invocation_id in enumerate(ids_of(command)):
        yield single(command, place, invocation_id)


def single(command: c.Many, place: int, invocation_id: bytes) -> c.Command:
    """What it stands for, of the invocation at this place."""
    if isinstance(command, c.InvokeMany):
        return invoke(command.heads[command.head_of[place]], invocation_id, command.inputs[place])
    did = command.did[place] if command.did else ()
    if isinstance(command, c.StepMany):
        frames = step_frames(command.numbers[place], command.runs[place], command.outcomes[place], did)
    elif isinstance(command, c.EndMany):
        frames = end_frames(command.values[place], did)
    else:
        frames = did
    return c.Effects(invocation_id, 1, frames, command.deployment, command.incarnations[place])


def invoke(head: c.CallHead, invocation_id: bytes, body: bytes) -> c.Invoke:
    return c.Invoke(
        id=invocation_id,
        target=head.target,
        input=body,
        completion_retention_ms=head.completion_retention_ms,
        journal_retention_ms=head.journal_retention_ms,
        flow=head.flow,
    )


def step_frames(number: int, run: bytes, outcome: bytes, did: Frames = ()) -> Frames:
    proposal = pb.ProposeRunCompletionMessage(result_completion_id=number & 0xFFFF_FFFF, value=outcome)
    return *did, c.StoredFrame(_RUN, run), c.StoredFrame(_PROPOSE, proposal.SerializeToString())


def end_frames(value: bytes, did: Frames = ()) -> Frames:
    return *did, c.StoredFrame(_OUTPUT, value_prefix(len(value)) + value), _END

"""For handlers that can't run in the lane, such as a plain ``def`` or one with interceptors: an ordinary attempt runs
them, and their calls stay in their block all the same, so that the node has them together.

The attempt's stream is one that the node does not know. It tells a step with its result, and the end, as any call of a
block does. At anything else the call leaves: then it is a stream like all others, and the attempt just goes on.
"""

from __future__ import annotations

from typing import Protocol

from holdfast_proto import blocks
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.framing import MessageType, encode_frame, encode_frames, split_frames
from holdfast_proto.session import Session, Stream

_LOG, _RUN, _OUTPUT = int(MessageType.LOG), int(MessageType.RUN), int(MessageType.OUTPUT)
_PROPOSAL = int(MessageType.PROPOSE_RUN_COMPLETION)
_BEFORE_END = blocks.COMMANDS - {_RUN, _PROPOSAL, MessageType.CALL}
_BEFORE_STEP = _BEFORE_END - {MessageType.ONE_WAY_CALL}
"""Nobody waits for these, so they may wait for the step's result."""
_END = encode_frame(MessageType.END, b"")
Frames = list[tuple[int, bytes]]


class Teller(Protocol):
    """The lane."""

    def results_for(self, stream: StreamInBlock, size: int) -> blocks.Results | None:
        """What is told next of its block, with room for so many bytes more. None: there is none."""
        ...

    def leaves(self, stream: StreamInBlock) -> None:
        """`StreamInBlock.has_left` is to follow, when the node is told."""
        ...


class StreamInBlock(Stream):
    """See the module."""

    __slots__ = ("_completion", "_ending", "_is_leaving", "_lane", "_untold", "first", "in_block")

    def __init__(self, session: Session, lane: Teller, first: int, place: int) -> None:
        super().__init__(session, first + place)
        self.first = first
        self.in_block = True
        self._lane = lane
        self._untold = b""
        self._ending: bytes | tuple[int, str] | None = None
        """Its last frame, or why it is reset."""
        self._completion = b""
        """Of the step that is on its way into the log. Nothing is said until it is there."""
        self._is_leaving = False

    # ---------------------------------------------------------------- for the attempt

    def send(self, frames: bytes) -> None:
        if not self.in_block:
            super().send(frames)
            return
        self._untold += frames
        self._tell()

    def finish(self, frames: bytes, last: bytes) -> None:
        if not self.in_block:
            super().finish(frames, last)
            return
        self._ending = last
        self.send(frames)

    def reset(self, code: int, message: str) -> None:
        if not self.in_block:
            super().reset(code, message)
            return
        self._ending = code, message
        self._tell()

    def _steer(self, frame: bytes) -> None:
        if not self.in_block:  # what came in the block took none of the stream's credit
            super()._steer(frame)

    # ---------------------------------------------------------------- for the lane

    def recorded(self) -> bytes:
        """The step is: gives what the attempt is to hear."""
        completion, self._completion = self._completion, b""
        if self._untold or self._ending is not None:
            self._tell()
        return completion

    def is_wanted(self) -> bool:
        """By the node, as a stream. False: it is about to leave anyway."""
        was_leaving, self._is_leaving = self._is_leaving, True
        return not was_leaving

    def has_left(self) -> None:
        untold, self._untold, self.in_block = self._untold, b"", False
        if isinstance(self._ending, tuple):
            self.reset(*self._ending)
        elif self._ending is not None:
            self.finish(untold, self._ending)
        elif untold:
            self.send(untold)

    # ---------------------------------------------------------------- what it says

    def _tell(self) -> None:
        if not (self._completion or self._is_leaving or self._stays()):
            self._is_leaving = True
            self._lane.leaves(self)

    def _stays(self) -> bool:
        """Tells what is untold, if that is whole. False: a block has no words for it."""
        if len(self._untold) > blocks.COMMANDS_BYTES_MAX + blocks.VALUE_BYTES_MAX:
            return False
        frames = [(code, body) for code, _, body in split_frames(self._untold)]
        lines = b"".join([body for code, body in frames if code == _LOG])
        did = [frame for frame in frames if frame[0] != _LOG]
        codes = [code for code, _ in did]
        if self._ending is not None:
            is_plain = self._ending == _END and codes[-1:] == [_OUTPUT] and _BEFORE_END.issuperset(codes[:-1])
            return is_plain and self._tell_end(did, lines)
        if codes[-2:] == [_RUN, _PROPOSAL]:
            return _BEFORE_STEP.issuperset(codes[:-2]) and self._tell_step(did, lines)
        return _BEFORE_STEP.issuperset(codes[:-1] if codes[-1:] == [_RUN] else codes)

    def _tell_end(self, did: Frames, lines: bytes) -> bool:
        output = pb.OutputCommandMessage.FromString(did.pop()[1])
        results = self._results(did, lines, output.value.content) if output.HasField("value") else None
        if results is None:
            return False
        results.ended.append(self.id - self.first)
        results.values.append(output.value.content)
        self.close()
        return True

    def _tell_step(self, did: Frames, lines: bytes) -> bool:
        proposal, run = pb.ProposeRunCompletionMessage.FromString(did.pop()[1]), did.pop()[1]
        results = self._results(did, lines, proposal.value) if proposal.HasField("value") else None
        if results is None:
            return False
        results.stepped.append(self.id - self.first)
        results.runs.append(run)
        results.outcomes.append(proposal.value)
        completion = blocks.run_completion(proposal.result_completion_id, proposal.value)
        self._completion = encode_frame(MessageType.RUN_COMPLETION, completion)
        return True

    def _results(self, did: Frames, lines: bytes, value: bytes) -> blocks.Results | None:
        """With what it did and logged before ``value``. None: it is too much."""
        size = len(self._untold)
        fits = len(value) <= blocks.VALUE_BYTES_MAX and size - len(value) <= blocks.COMMANDS_BYTES_MAX
        results = self._lane.results_for(self, size) if fits else None
        if results is not None:
            self._untold = b""
            if lines:
                results.logged.append(self.id - self.first)
                results.lines.append(lines)
            if did:
                results.busy.append(self.id - self.first)
                results.commands.append(encode_frames(did))
        return results


def still_in_block(stream: Stream | None) -> StreamInBlock | None:
    """None: it has left, or never was in one."""
    return stream if type(stream) is StreamInBlock and stream.in_block else None

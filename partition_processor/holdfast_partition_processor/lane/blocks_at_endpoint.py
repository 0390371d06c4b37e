"""Blocks of calls at one process of an app: the node's side of `holdfast_proto.blocks`, for all partitions."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import compress, repeat
from operator import attrgetter
from typing import Any, Protocol

from google.protobuf.message import DecodeError

from holdfast_partition_processor.lane.lane_call import LaneCall, traced
from holdfast_partition_processor.machine.logged import LOGGED_BYTES_MAX
from holdfast_partition_processor.machine.many import Frames, end_frames, step_frames
from holdfast_partition_processor.model.command import StoredFrame
from holdfast_partition_processor.model.scope import split
from holdfast_proto import blocks
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.framing import MalformedFrame, MessageType, encode_frame, split_frames
from holdfast_proto.session import STREAM_ID_MAX, Session, Stream, StreamUser

_LOG = int(MessageType.LOG)
_id, _value = attrgetter("id"), attrgetter("value")
HEADS_MAX = 4 * blocks.BLOCK_CALLS_MAX
"""That an app has to remember. Many have headers that no other call has, so the numbers are used again."""


class BlockOwner(Protocol):
    """The lane of the partition that the calls belong to."""

    traces: bool
    """This node does, so it says of each call whether it belongs to a trace."""

    def ended(self, block: Block, calls: list[LaneCall], values: list[bytes], did: list[Frames]) -> None:
        """``did`` is what each has done and logged before."""

    def stepped(
        self, block: Block, calls: list[LaneCall], runs: list[bytes], outcomes: list[bytes], did: list[Frames]
    ) -> None: ...

    def waiting(self, calls: list[LaneCall], did: list[Frames]) -> None:
        """They have come to rest."""

    def resolved(self, call: LaneCall, did: Frames) -> Frames | None:
        """The same, with what is to be looked up. None: that is not possible, and the call is a stream now, whose
        attempt says why."""

    def left(self, call: LaneCall) -> None:
        """The app has made a stream of it."""

    def lost(self, block: Block, place: int | None = None) -> None:
        """The session is over, or the request of the call at this place. Calls that become streams now hear of it as
        all streams do."""


class Blocks(Protocol):
    """What the lane asks of an endpoint, whatever it speaks."""

    @property
    def takes_traces(self) -> bool:
        """It can be told to which one a call belongs."""

    def start(
        self, block: Block, calls: Sequence[LaneCall], created_ms: int, now_ms: int, states: list[dict[bytes, bytes]]
    ) -> None:
        """``states``: of each call's key; none at all if these are services' calls."""

    def go_on(self, block: Block, places: list[int], news: Sequence[bytes] = ()) -> None:
        """Notifications for each; or none at all, and then their steps are durable."""

    def over(self, block: Block, places: list[int]) -> None:
        """Nothing more is expected of these."""

    def branch(self, block: Block, place: int, user: Any, *, told: bool) -> Any:
        """The call is a stream from here on. ``told``: the app said so itself."""


class Block:
    """Calls that went to the app together."""

    __slots__ = ("at", "began_at", "calls", "created_ms", "first", "owner", "under_way")

    def __init__(self, owner: BlockOwner, at: Blocks, calls: Sequence[LaneCall], began_at: float) -> None:
        self.owner = owner
        self.at = at
        self.calls: list[LaneCall | None] = list(calls)
        """By place; None: it has ended, or is a stream."""
        self.under_way = len(calls)
        self.began_at = began_at
        self.created_ms = 0
        self.first = 0  # the stream that stands for the first call


class BlocksAtEndpoint:
    """Implements `session.BlockUser`."""

    def __init__(self, session: Session) -> None:
        self.session = session
        self.calls = 0
        """That are under way."""
        self._blocks: dict[int, Block] = {}  # by the first stream
        self._heads: dict[tuple[str, str, bytes], int] = {}

    @property
    def takes_traces(self) -> bool:
        return self.session.peer_takes_traces

    def has_room(self, count: int) -> bool:
        session = self.session
        streams_max = session.peer.streams_max
        return (
            session.sends_blocks
            and session.has_room
            and session.credit > 0
            and session.last_id + count <= STREAM_ID_MAX
            and (not streams_max or len(session.streams) + self.calls + count <= streams_max)
        )

    def start(
        self, block: Block, calls: Sequence[LaneCall], created_ms: int, now_ms: int, states: list[dict[bytes, bytes]]
    ) -> None:
        """``states``: of each call's key; none at all if these are services' calls."""
        if len(self._heads) + len(calls) > HEADS_MAX:
            self._heads.clear()
        heads, new = self._heads, []
        numbers: list[int] = []
        target, headers, number = None, b"", 0
        for place, call in enumerate(calls):
            call.block, call.place = block, place
            if call.plan.head.target is not target or call.headers != headers:  # else it is as the one before
                target, headers = call.plan.head.target, call.headers
                head = target.service, target.handler, headers
                known = heads.get(head)
                if known is None:
                    known = heads[head] = len(heads)
                    new.append(blocks.Head(known, target.service, target.handler, headers))
                number = known
            numbers.append(number)
        block.first, block.created_ms = self.session.reserve(len(calls)), created_ms
        self._blocks[block.first] = block
        self.calls += len(calls)
        ids, inputs = b"".join(map(_id, calls)), list(map(_value, calls))
        keys = [split(call.plan.head.target.key or "")[1] for call in calls] if states else []
        traces = None
        if block.owner.traces:
            contexts = [(call.place, trace.context) for call, trace in traced(calls)]
            traces = {place: (context.traceparent, context.state) for place, context in contexts}
        start = blocks.Start(block.first, created_ms, now_ms, tuple(new), numbers, ids, inputs, keys, states, traces)
        self._say(MessageType.BLOCK_START, start)

    def go_on(self, block: Block, places: list[int], news: Sequence[bytes] = ()) -> None:
        """Notifications for each; or none at all, and then their steps are durable."""
        self._say(MessageType.BLOCK_GO_ON, blocks.Places(block.first, places, list(news)))

    def over(self, block: Block, places: list[int]) -> None:
        """Nothing more is expected of these."""
        for place in places:
            block.calls[place] = None
        self.calls -= len(places)
        block.under_way -= len(places)
        if not block.under_way:
            self._blocks.pop(block.first, None)

    def branch(self, block: Block, place: int, user: StreamUser, *, told: bool) -> Stream:
        """The call is a stream from here on. ``told``: the app said so itself."""
        self.over(block, [place])
        if not told:
            self._say(MessageType.BLOCK_LEAVE, blocks.Places(block.first, [place]))
        return self.session.branch(block.first + place, user)

    def _say(self, code: MessageType, message: blocks.Message) -> None:
        self.session.put(0, blocks.encode(code, message))

    # ------------------------------------------------------------ BlockUser

    def received(self, code: int, body: bytes) -> None:
        """Raises MalformedFrame."""
        if code != MessageType.BLOCK_RESULTS:
            raise MalformedFrame(f"a frame of type 0x{code:04x}, which only nodes send")
        results = blocks.decode_results(body)
        first = results.first
        block = self._blocks.get(first)
        done = _done(results) if results.busy or results.logged else {}
        if results.busy and block is not None:
            for place, call in zip(results.busy, self._calls(block, results.busy), strict=True):
                if call is not None:
                    done[place] = block.owner.resolved(call, done[place]) or done[place]
        if results.ended:
            here = self._here(block, first, results.ended, done, _end_frames, results.values)
            if block is not None and here:
                calls, did, values = here
                block.owner.ended(block, calls, values, did)
        if results.stepped:
            here = self._here(block, first, results.stepped, done, _step_frames, results.runs, results.outcomes)
            if block is not None and here:
                calls, did, runs, outcomes = here
                block.owner.stepped(block, calls, runs, outcomes, did)
        if results.waiting:
            here = self._here(block, first, results.waiting, done, tuple)
            if block is not None and here:
                block.owner.waiting(*here)
        if results.left and block is not None:
            for call in self._calls(block, results.left):
                if call is not None:
                    block.owner.left(call)

    def lost(self) -> None:
        under_way, self._blocks = self._blocks, {}
        for block in under_way.values():
            block.owner.lost(block)

    def _here(
        self, block: Block | None, first: int, places: list[int], done: dict[int, Frames],
        as_frames: Callable[..., Frames], *columns: list[bytes],
    ) -> list[list[Any]]:  # fmt: skip
        """The calls at these places, what they did, and the other columns; nothing if all have left. What is said of
        one that has left goes to its stream. Raises MalformedFrame."""
        calls = self._calls(block, places)
        found: list[list[Any]] = [calls, list(map(done.get, places, repeat(()))), *columns]
        if all(calls):
            return found
        for place, (call, *said) in zip(places, zip(*found, strict=True), strict=True):
            if call is None:
                self._pass_on(first + place, as_frames(*said))
        return [list(compress(column, calls)) for column in found] if any(calls) else []

    def _calls(self, block: Block | None, places: list[int]) -> list[LaneCall | None]:
        """None for one that has left on our side meanwhile: a stream stands for it. Raises MalformedFrame."""
        last = max(places)
        if len(set(places)) != len(places) or min(places) < 0 or last >= blocks.BLOCK_CALLS_MAX:
            raise MalformedFrame("a block's results name a place twice, or one that it does not have")
        if block is None:
            return [None] * len(places)
        if last >= len(block.calls):
            raise MalformedFrame(f"place {last} of a block of {len(block.calls)} calls")
        return list(map(block.calls.__getitem__, places))

    def _pass_on(self, number: int, frames: Sequence[StoredFrame]) -> None:
        """What it says for the block was meant for the stream that stands for the call by now, if that is not over."""
        stream = self.session.streams.get(number)
        if stream is not None:
            data = b"".join([encode_frame(frame.type, frame.body) for frame in frames])
            self.session.consumed(-len(data))  # it is with the block's frame, and will be once more by the stream
            stream.take(data)


def _done(results: blocks.Results) -> dict[int, Frames]:
    """What calls have logged and done, by place. Raises MalformedFrame."""
    done: dict[int, Frames] = {}
    for place, lines in zip(results.logged, results.lines, strict=True):
        done[place] = (StoredFrame(_LOG, lines[:LOGGED_BYTES_MAX]),)
    for place, commands in zip(results.busy, results.commands, strict=True):
        frames = list(done.get(place, ()))
        for code, _, body in split_frames(commands):
            if code not in blocks.COMMANDS:
                raise MalformedFrame("a call of a block did something that takes a stream")
            frames.append(StoredFrame(code, body))
        done[place] = tuple(frames)
    return done


def _end_frames(did: Frames, value: bytes) -> Frames:
    return end_frames(value, did)


def _step_frames(did: Frames, run: bytes, outcome: bytes) -> Frames:
    return step_frames(_number(run), run, outcome, did)


def _number(run: bytes) -> int:
    """Raises MalformedFrame."""
    try:
        return pb.RunCommandMessage.FromString(run).result_completion_id
    except DecodeError as error:
        raise MalformedFrame(f"a Run command that can't be decoded: {error}") from error

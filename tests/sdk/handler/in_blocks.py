"""A node that knows nothing of blocks, and an app that thinks it does: what the node says of new calls travels as
blocks, and what comes back is put into the streams that the node expects.

So each test that goes through a session can run with the lane and without it.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from holdfast_proto import blocks
from holdfast_proto import endpoint_pb2 as ep
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.framing import MessageType as M
from holdfast_proto.framing import encode_frame, split_frames
from holdfast_proto.session import BLOCKS_VERSION, Session

Piece = tuple[int, bytes]
COMMANDS = frozenset(
    (
        *(M.SET_STATE, M.CLEAR_STATE, M.CLEAR_ALL_STATE, M.GET_EAGER_STATE, M.GET_EAGER_STATE_KEYS),
        *(M.ONE_WAY_CALL, M.CALL, M.RUN, M.PROPOSE_RUN_COMPLETION),
    )
)
"""That this node takes, see `blocks.COMMANDS`."""
_NEWS = frozenset((M.CALL_COMPLETION, M.CALL_INVOCATION_ID_COMPLETION))


@dataclass
class Call:
    """In a block, as far as the node's side knows."""

    steps_told: int = 0
    steps_done: int = 0


class SessionInBlocks(Session):
    """The node's."""

    def __init__(self, *args: Any, **options: Any) -> None:
        super().__init__(*args, **options)
        self._calls: dict[int, Call] = {}
        self._seen = 0  # highest stream
        self.told = {"started": 0, "ended": 0, "stepped": 0, "left": 0}
        """How many calls, for tests."""

    def has(self, id: int) -> bool:
        """Whether this call is in a block, as far as is known here."""
        return id in self._calls

    def want(self, id: int) -> None:
        """This call is to be a stream, behind what was said to it before: so it is said something without meaning."""
        self.put(id, encode_frame(M.COMMAND_ACK, b""))

    # ------------------------------------------------------------ to the app

    def take(self) -> bytes | None:
        data = super().take()
        if data is None:
            return None
        flush = ep.SessionFlush.FromString(data)
        pieces: list[Piece] = []
        for id, frames in zip(flush.stream_ids, flush.frames, strict=True):
            pieces += self._to_app(id, frames)
        if flush.HasField("hello"):
            flush.hello.blocks = BLOCKS_VERSION
        return _flush(flush, pieces)

    def _to_app(self, id: int, data: bytes) -> list[Piece]:
        frames = [(code, body) for code, _, body in split_frames(data)]
        if id > self._seen:
            self._seen = id
            start = _as_block(id, frames) if self._peer_takes_blocks else None
            if start is None:
                return [(id, data)]
            self._calls[id] = Call()
            self.told["started"] += 1
            return [(0, blocks.encode(M.BLOCK_START, start))]
        call = self._calls.get(id)
        if call is None:
            return [(id, data)]
        pieces: list[Piece] = []
        while frames:
            code, body = frames.pop(0)
            if code == M.CREDIT:
                continue  # that is for a stream, and there is none
            if code == M.RUN_COMPLETION and call.steps_done < call.steps_told:
                call.steps_done += 1
                pieces.append((0, blocks.encode(M.BLOCK_GO_ON, blocks.Places(id, [0]))))
                continue
            if code in _NEWS or code == M.RUN_COMPLETION:
                pieces.append((0, blocks.encode(M.BLOCK_GO_ON, blocks.Places(id, [0], [encode_frame(code, body)]))))
                continue
            del self._calls[id]
            pieces.append((0, blocks.encode(M.BLOCK_LEAVE, blocks.Places(id, [0]))))
            rest = [(code, body), *frames]
            return [*pieces, (id, b"".join(encode_frame(code, body) for code, body in rest))]
        return pieces

    # ------------------------------------------------------------ from the app

    def receive(self, data: bytes) -> None:
        flush = ep.SessionFlush.FromString(data)
        pieces: list[Piece] = []
        for id, frames in zip(flush.stream_ids, flush.frames, strict=True):
            pieces += [(id, frames)] if id else self._from_app(frames)
        super().receive(_flush(flush, pieces))

    def _from_app(self, data: bytes) -> list[Piece]:
        pieces: list[Piece] = []
        for code, flags, body in split_frames(data):
            if code != M.BLOCK_RESULTS:
                pieces.append((0, encode_frame(code, body, flags)))
                continue
            results = blocks.decode_results(body)
            for place, lines in zip(results.logged, results.lines, strict=True):
                assert place in results.ended or place in results.stepped
                pieces.append((results.first + place, encode_frame(M.LOG, lines)))
            for place, commands in zip(results.busy, results.commands, strict=True):
                assert place in results.ended or place in results.stepped or place in results.waiting
                assert {code for code, _, _ in split_frames(commands)} <= COMMANDS
                pieces.append((results.first + place, commands))
            for place, value in zip(results.ended, results.values, strict=True):
                id = results.first + place
                self._calls.pop(id, None)
                self.told["ended"] += 1
                output = blocks.value_prefix(len(value)) + value
                pieces.append((id, encode_frame(M.OUTPUT, output) + encode_frame(M.END, b"")))
            for place, run, outcome in zip(results.stepped, results.runs, results.outcomes, strict=True):
                id = results.first + place
                if id in self._calls:
                    self._calls[id].steps_told += 1
                self.told["stepped"] += 1
                number = pb.RunCommandMessage.FromString(run).result_completion_id
                proposal = pb.ProposeRunCompletionMessage(result_completion_id=number, value=outcome)
                frames = encode_frame(M.RUN, run) + encode_frame(M.PROPOSE_RUN_COMPLETION, proposal.SerializeToString())
                pieces.append((id, frames))
            for place in results.left:
                self._calls.pop(results.first + place, None)
                self.told["left"] += 1
        return pieces


def _as_block(id: int, frames: list[tuple[int, bytes]]) -> blocks.Start | None:
    """None: this is not a plain call that begins for the first time."""
    if [code for code, _ in frames] != [M.OPEN, M.START, M.INPUT]:
        return None
    opening, start = ep.Open.FromString(frames[0][1]), pb.StartMessage.FromString(frames[1][1])
    if opening.attempt > 1 or len(start.id) != 24 or opening.absent_state or (opening.key and start.partial_state):
        return None
    state = {entry.key: entry.value for entry in start.state_map}
    more: Any = {"keys": [opening.key], "states": [state]} if opening.key else {}
    if opening.traceparent:
        more["traces"] = {0: (opening.traceparent, opening.tracestate)}
    command = pb.InputCommandMessage.FromString(frames[2][1])
    value = command.value.content
    if len(value) > blocks.VALUE_BYTES_MAX:
        return None
    command.ClearField("value")
    head = blocks.Head(id, opening.service, opening.handler, command.SerializeToString())
    times = opening.created_at_ms, opening.node_time_ms
    return blocks.Start(id, *times, (head,), [id], start.id, [value], **more)


def _flush(like: ep.SessionFlush, pieces: list[Piece]) -> bytes:
    hello = like.hello if like.HasField("hello") else None
    return ep.SessionFlush(
        stream_ids=[id for id, _ in pieces], frames=[frames for _, frames in pieces], hello=hello
    ).SerializeToString()

"""The endpoint's side of blocks, see `holdfast_proto.blocks`, and the sessions over which nodes send them.

Each call of a block is a `HandlerRun` like any other. As long as a block has fields for what it says, that is told as
results; with the first thing else the call leaves, and goes on at a stream of the same session.
"""

from __future__ import annotations

from functools import partial
from itertools import repeat

from msgspec.structs import replace

from holdfast_log.simulation.history import require
from holdfast_log.simulation.process import Process
from holdfast_partition_processor.lane.blocks_at_endpoint import BlocksAtEndpoint
from holdfast_partition_processor.model.command import Deployment
from holdfast_partition_processor.simulation.endpoint import UNREACHABLE, Endpoint
from holdfast_partition_processor.simulation.handler_run import HandlerRun
from holdfast_partition_processor.simulation.pipe import Pipe
from holdfast_proto import blocks
from holdfast_proto import endpoint_pb2 as ep
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.framing import MessageType as M
from holdfast_proto.framing import decode_frames, encode_frame, split_frames
from holdfast_proto.session import Limits, Session, Stream

FAILED_TO_READ = "failed to read what it was sent"
"""A session says so when it resets a stream whose user raised, which would be a mistake in the product."""


class BlockSessions:
    """Implements `leading.Endpoints`, for one process of one node."""

    def __init__(self, endpoint: Endpoint, process: Process) -> None:
        self._endpoint = endpoint
        self._process = process
        self._session: BlockSession | None = None

    def blocks_at(self, deployment: Deployment, count: int) -> BlocksAtEndpoint | None:
        if self._session is None or self._session.is_lost:
            if not self._endpoint.is_up:
                return None
            self._session = BlockSession(self._endpoint, self._process)
        return self._session.blocks if self._session.blocks.has_room(count) else None

    def processes_of(self, deployment: Deployment) -> int:
        return 1


class BlockSession:
    """Both ends of one, until the endpoint's process ends. Implements `session.BlockUser` for the endpoint."""

    def __init__(self, endpoint: Endpoint, process: Process) -> None:
        self.is_lost = False
        """As far as the node knows."""
        self.endpoint = endpoint
        self.under_way: dict[int, BlockCall] = {}
        """By the number of the stream that stands for each."""
        self._is_up = True  # the endpoint's process
        self._process = process
        self._heads: dict[int, blocks.Head] = {}
        self._to_endpoint = Pipe(endpoint.time, endpoint.latency)
        self._to_node = Pipe(endpoint.time, endpoint.latency)
        self._node = Session(Limits(), "node", lambda: process.call_soon(self._node_speaks))
        self.app = Session(Limits(), "endpoint", lambda: endpoint.time.call_soon(self._app_speaks))
        self.blocks = BlocksAtEndpoint(self._node)
        self._node.take_blocks(self.blocks)
        self.app.take_blocks(self)
        self.app.receive(self._node.take() or b"")
        self._node.receive(self.app.take() or b"")
        endpoint.accept(self)

    def break_off(self) -> None:
        self.lost()
        self._is_up = False
        self._to_node.put(lambda: self._process.run(self._lose))

    def _lose(self) -> None:
        self.is_lost = True
        self._node.fail(UNREACHABLE, "the endpoint's process ended")

    def _node_speaks(self) -> None:
        while (flush := self._node.take()) is not None:
            self._to_endpoint.put(partial(self._arrive, flush))

    def _arrive(self, flush: bytes) -> None:
        if self._is_up:
            self.app.receive(flush)

    def _app_speaks(self) -> None:
        while (flush := self.app.take()) is not None:
            self._to_node.put(partial(self._process.run, partial(self._node.receive, flush)))

    # ------------------------------------------------------------ the endpoint's `session.BlockUser`

    def received(self, code: int, body: bytes) -> None:
        if code == M.BLOCK_START:
            self._begin(blocks.decode_start(body))
            return
        said = blocks.decode_places(body)
        for place, news in zip(said.places, said.news or repeat(b""), strict=False):
            call = self.under_way.get(said.first + place)  # none: its end has crossed with this
            if call is not None and code == M.BLOCK_LEAVE:
                call.leave()
            elif call is not None:
                call.go_on(news)

    def lost(self) -> None:
        """No handler has anybody to speak to."""
        for call in self.under_way.values():
            call.run.cancel()

    def _begin(self, start: blocks.Start) -> None:
        self._heads.update({head.number: head for head in start.new_heads})
        first = self.app.reserve(len(start.heads))
        require(first == start.first, "blocks", f"a block begins with stream {start.first}, not {first}")
        for place, head in enumerate(start.heads):
            call = self.under_way[first + place] = BlockCall(self, first, place)
            opening = blocks.opening_frames(self._heads[head], start, place)
            call.run.receive(b"".join([encode_frame(kind, entry) for kind, entry in opening]))


class BlockCall:
    """One call, and the user of its stream when it has left."""

    def __init__(self, session: BlockSession, first: int, place: int) -> None:
        self.run = HandlerRun(session.endpoint, self._say)
        self._session = session
        self._first = first
        self._place = place
        self._said = b""  # and not told yet
        self._stored = b""  # what the handler hears when its step is durable
        self._stream: Stream | None = None

    def go_on(self, news: bytes) -> None:
        if not news:
            require(self._stored, "blocks", "a call without a step is told that its step is durable")
            news, self._stored = self._stored, b""
        self.run.receive(news)
        self._say(b"")  # what it said while its step was being stored

    def leave(self) -> None:
        if self._stream is None:  # else both sides said so
            self._stream = self._session.app.branch(self._first + self._place, self)
            self._say(self._said)

    def _say(self, frames: bytes) -> None:
        if self._stream is None:
            self._said += frames
            if self._said and not self._stored:
                self._tell()
        elif frames:
            self._stream.send(frames)

    def _tell(self) -> None:
        """As much as a block has fields for."""
        said, first, here = self._said, self._first, [self._place]
        did, run = 0, b""  # the end of what it did before, and the command of its step
        for code, _, start, told in decode_frames(said):
            body = said[start:told]
            if run and code == M.PROPOSE_RUN_COMPLETION:
                step = pb.ProposeRunCompletionMessage.FromString(body)
                completion = blocks.run_completion(step.result_completion_id, step.value)
                self._stored = encode_frame(M.RUN_COMPLETION, completion)
                results = blocks.Results(first, stepped=here, runs=[run], outcomes=[step.value])
                break
            if code == M.OUTPUT:
                value, told = pb.OutputCommandMessage.FromString(body).value.content, len(said)  # End follows
                results = blocks.Results(first, ended=here, values=[value])
                del self._session.under_way[first + self._place]
                break
            if code == M.RUN:
                run = body
            elif code in blocks.COMMANDS and not run:
                did = told
            else:
                self._put(blocks.Results(first, left=here))
                self.leave()
                return
        else:
            if not did or (run and self._session.endpoint.dice.random() < 0.5):
                return  # what it did before a step may go with the outcome
            results, told = blocks.Results(first, waiting=here), did
        if did:
            results = replace(results, busy=here, commands=[said[:did]])
        self._said = said[told:]
        self._put(results)

    def _put(self, results: blocks.Results) -> None:
        self._session.app.put(0, blocks.encode(M.BLOCK_RESULTS, results))

    # ------------------------------------------------------------ `session.StreamUser`

    def opened(self, stream: Stream) -> None:
        """It began in a block."""

    def received(self, data: bytes) -> None:
        assert self._stream is not None
        self._stream.consumed(len(data))
        self._session.endpoint.time.call_soon(lambda: self._hear(data))  # the session would catch what it raises

    def lost(self, code: int, message: str) -> None:
        self.run.cancel()

    def _hear(self, data: bytes) -> None:
        for code, _, body in split_frames(data):
            if code == M.RESET:
                message = ep.Reset.FromString(body).message
                require(FAILED_TO_READ not in message, "blocks", message)
                self.run.cancel()
        self.run.receive(data)

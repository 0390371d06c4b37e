"""A gRPC endpoint that sends whatever bytes a test's script chooses, well-formed or not."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import dataclass, field
from typing import Any

import grpc
import grpc.aio

from benchmarks.harness.processes import free_ports
from holdfast_proto import endpoint_pb2 as ep
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.journal.framing import MessageType as M
from holdfast_proto.journal.framing import decode_frames, encode_frame
from holdfast_proto.sessions.session_fragments import Reassembler

HELLO = ep.Hello(
    session_version=1,
    stream_credit_bytes=1024 * 1024,
    session_credit_bytes=16 * 1024 * 1024,
    frame_bytes_max=32 * 1024 * 1024,
    peer="fake/1",
    streams_max=10_000,
    outlives_refusals=True,
)


def frame(code: int, message: Any = None, flags: int = 0) -> bytes:
    return encode_frame(code, b"" if message is None else message.SerializeToString(), flags)


def output(text: bytes = b'"done"') -> bytes:
    return frame(M.OUTPUT, pb.OutputCommandMessage(value=pb.Value(content=text)))


def end() -> bytes:
    return frame(M.END)


def run(completion_id: int) -> bytes:
    return frame(M.RUN, pb.RunCommandMessage(result_completion_id=completion_id, name="step"))


def propose(completion_id: int, value: bytes = b"1") -> bytes:
    return frame(
        M.PROPOSE_RUN_COMPLETION, pb.ProposeRunCompletionMessage(result_completion_id=completion_id, value=value)
    )


def error(message: str, **fields: Any) -> bytes:
    return frame(M.ERROR, pb.ErrorMessage(code=500, message=message, **fields))


QUESTIONS = (M.LIST_HELD, M.FIND_STEPS, M.WATCH_THREADS)
"""The frames with which a node asks about steps, each on a stream of its own."""


def answer_to(question: int, *, has_steps: bool = False) -> bytes:
    if question == M.LIST_HELD:
        return frame(M.RESET, ep.Reset(code=413)) if has_steps else frame(M.HELD)
    return end() if has_steps or question == M.WATCH_THREADS else frame(M.RESET, ep.Reset(code=404))


@dataclass
class Seen:
    """The frames that the endpoint has received on one stream."""

    id: int
    opening: ep.Open
    start: pb.StartMessage = field(default_factory=pb.StartMessage)
    frames: list[tuple[int, bytes]] = field(default_factory=list)  # The frames after Start.

    def codes(self) -> list[int]:
        return [code for code, _ in self.frames]


class Connection:
    """One session, from the endpoint's side."""

    def __init__(self, endpoint: FakeEndpoint, write: Callable[[bytes], Awaitable[None]]) -> None:
        self.endpoint = endpoint
        self.streams: dict[int, Seen] = {}
        self.session_credit = 0  # Granted to the endpoint on stream 0 since the Hello.
        self.unknown_streams_reset: list[int] = []
        self.answers: list[tuple[int, bytes]] = []  # To questions, with their stream ids, until they are sent.
        self._reassembler = Reassembler()
        self._write = write
        self._writing = asyncio.Lock()

    async def write_raw(self, data: bytes) -> None:
        async with self._writing:  # gRPC takes one message at a time
            await self._write(data)

    async def send(self, *pairs: tuple[int, bytes]) -> None:
        """Send pairs of stream id and frames as one flush."""
        await self.write_raw(
            ep.SessionFlush(stream_ids=[p[0] for p in pairs], frames=[p[1] for p in pairs]).SerializeToString()
        )

    async def read(self, message: bytes) -> ep.SessionFlush:
        """Return the flush that a message is or completes. It is empty while fragments are missing."""
        flush = ep.SessionFlush.FromString(message)
        if not flush.HasField("fragment"):
            return flush
        whole = self._reassembler.add(flush.fragment, now=0)
        if flush.fragment.wants_receipt:
            await self.write_raw(ep.SessionFlush(receipts=1).SerializeToString())
        return ep.SessionFlush.FromString(whole or b"")

    def take(self, stream_id: int, data: bytes) -> Seen | None:
        """Record received frames. Return the stream if they open it."""
        opened = None
        for code, _, start, stop in decode_frames(data):
            body = data[start:stop]
            if stream_id == 0:
                assert code == M.CREDIT
                self.session_credit += ep.Credit.FromString(body).bytes
            elif code in QUESTIONS:
                self.answers.append((stream_id, answer_to(code)))
            elif code == M.OPEN:
                opened = self.streams[stream_id] = Seen(stream_id, ep.Open.FromString(body))
                self.endpoint.opened.append(opened)
            elif code == M.RESET and stream_id not in self.streams:
                self.unknown_streams_reset.append(stream_id)
            elif code == M.START:
                self.streams[stream_id].start = pb.StartMessage.FromString(body)
            else:
                self.streams[stream_id].frames.append((code, body))
        return opened


Script = Callable[[Connection, Seen], Awaitable[None]]


async def greet(connection: Connection, seen: Seen) -> None:
    await connection.send((seen.id, output() + end()))


class FakeEndpoint:
    """Runs the entry of ``scripts`` for each attempt's handler, or `greet`. ``hello`` and ``manifest`` may be
    malformed.
    """

    def __init__(self, hello: ep.Hello | bytes | None = HELLO, manifest: bytes = b"") -> None:
        self.hello = hello
        self.manifest = manifest
        self.scripts: dict[str, Script] = {}
        self.opened: list[Seen] = []
        self.connections: list[Connection] = []
        self.address = ""
        self.port = 0
        self.tasks: set[asyncio.Task[None]] = set()
        self._server: grpc.aio.Server | None = None
        self._stopping: asyncio.Future[None] | None = None

    async def start(self, port: int = 0, host: str = "127.0.0.1") -> None:
        """Listen on a port that stays reserved for this endpoint while it is stopped."""
        self._server = grpc.aio.server(
            options=(
                ("grpc.max_receive_message_length", -1),
                ("grpc.max_send_message_length", -1),
                ("grpc.so_reuseport", 0),
                ("grpc.http2.min_ping_interval_without_data_ms", 1_000),
            )
        )
        methods: dict[str, grpc.RpcMethodHandler[bytes, bytes]] = {
            "Session": grpc.stream_stream_rpc_method_handler(self._session),
            "Discover": grpc.unary_unary_rpc_method_handler(self._discover),
        }
        service = "holdfast.endpoint.v1.Endpoint"
        self._server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler(service, methods),))
        self.port = self._server.add_insecure_port(f"{host}:{port or free_ports(1)}")
        self.address = f"{host}:{self.port}"
        await self._server.start()

    async def stop(self) -> None:
        for task in self.tasks - {asyncio.current_task()}:
            task.cancel()
        if self._server is not None:
            server, self._server = self._server, None
            self._stopping = asyncio.ensure_future(server.stop(None))
        if self._stopping is not None:
            await asyncio.shield(self._stopping)  # a script may call this, and a second call cancels that script

    async def _discover(self, request: bytes, context: Any) -> bytes:
        return self.manifest

    async def _session(self, requests: AsyncIterator[bytes], context: Any) -> None:
        connection = Connection(self, context.write)
        self.connections.append(connection)
        if self.hello is None:
            await asyncio.sleep(3600)
        raw = self.hello if isinstance(self.hello, bytes) else ep.SessionFlush(hello=self.hello).SerializeToString()
        await context.write(raw)
        crash: asyncio.Future[str] = asyncio.get_running_loop().create_future()
        reading = asyncio.ensure_future(self._read(requests, connection, crash))
        both: set[asyncio.Future[Any]] = {reading, crash}
        await asyncio.wait(both, return_when=asyncio.FIRST_COMPLETED)
        reading.cancel()
        if crash.done():
            await context.abort(grpc.StatusCode.UNAVAILABLE, crash.result())

    async def _read(self, requests: AsyncIterator[bytes], connection: Connection, crash: asyncio.Future[str]) -> None:
        async for request in requests:
            flush = await connection.read(request)
            for stream_id, data in zip(flush.stream_ids, flush.frames, strict=True):
                opened = connection.take(stream_id, data)
                if opened is not None:
                    script = self.scripts.get(opened.opening.handler, greet)
                    task = asyncio.ensure_future(self._run(script, connection, opened, crash))
                    self.tasks.add(task)
                    task.add_done_callback(self.tasks.discard)
            if answers := connection.answers:
                connection.answers = []
                await connection.send(*answers)

    async def _run(self, script: Script, connection: Connection, seen: Seen, crash: asyncio.Future[str]) -> None:
        try:
            await script(connection, seen)
        except ConnectionAbortedError as error:
            crash.set_result(
                str(error) or "the process died"
            )  # A script simulates a crash with this error, which cuts the session.

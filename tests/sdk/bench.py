"""A test rig that connects an app's real session to a scripted node, which responds immediately."""

from __future__ import annotations

import asyncio
import hashlib
import logging
from collections.abc import Iterable
from typing import Any

from holdfast._handler.attempt.environment import AttemptEnvironment
from holdfast._handler.capacity.threads import WorkerThreads
from holdfast._handler.journal.rules import CURRENT_RULES
from holdfast._handler.steps.process.executor import StepExecutor
from holdfast._registration import ServiceBase
from holdfast._serving.sessions.session import Session
from holdfast.handler import Handler
from holdfast_proto import endpoint_pb2 as ep
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.journal.framing import (
    PROTOCOL_VERSION,
    SIGNAL_CANCEL,
    completion_of,
    encode_frame,
    is_command,
    split_frames,
)
from holdfast_proto.journal.framing import MessageType as M
from holdfast_proto.journal.journal_commands import COMMAND_MESSAGES
from holdfast_proto.names.identifiers import encode_invocation_id, seed_of
from holdfast_proto.sessions.session import Limits, SessionStream
from holdfast_proto.sessions.session import Session as NodeSession
from holdfast_proto.system.wall_clock import wall_clock_ms
from tests.steady_loop import clock_ms_of

ENDS = (M.END, M.SUSPENSION, M.ERROR, M.RESET)
HEADERS = [pb.Header(key="h", value="v")]
TRACE = "0af7651916cd43dd8448eb211c80319c"


class BenchCall:
    """One invocation, as the scripted node sees it."""

    def __init__(self, name: str, body: bytes, number: int, answers: bool = True, key: str = "") -> None:
        self.service, self.handler = name.split("/")
        self.key = key
        self.state: dict[bytes, bytes] = {}
        self.body = body
        self.journal: list[tuple[int, Any]] = []
        """Recorded entries after the input."""
        self.signs_of_life = 0
        self.proposal_flags = 0
        self.raw_id = hashlib.sha256(f"{name} {number}".encode()).digest()[:24]
        self.answers = answers
        """Whether the node acknowledges each step's result immediately."""
        self.stream: SessionStream
        self.commands: list[tuple[int, Any]] = []
        self.last: tuple[int, bytes] | None = None
        """The frame that ended the attempt."""
        self.proposed: list[bytes] = []
        self.logged: list[tuple[int, str, str]] = []
        """The level, logger and text of each received log line."""

    def opened(self, stream: SessionStream) -> None:
        self.stream = stream
        id = encode_invocation_id(self.raw_id)
        opening = ep.Open(
            service=self.service, handler=self.handler, protocol_version=PROTOCOL_VERSION, invocation_id=id, attempt=1
        )
        opening.rules, opening.node_time_ms = CURRENT_RULES, wall_clock_ms()
        opening.key, opening.traceparent = self.key, f"00-{TRACE}-b7ad6b7169203331-01"
        start = pb.StartMessage(id=self.raw_id, known_entries=1 + len(self.journal), random_seed=seed_of(self.raw_id))
        start.state_map.extend([pb.StartMessage.StateEntry(key=key, value=value) for key, value in self.state.items()])
        command = pb.InputCommandMessage(value=pb.Value(content=self.body), headers=HEADERS)
        self.send_frames((M.OPEN, opening), (M.START, start), (M.INPUT, command), *self.journal)

    def send_frames(self, *frames: tuple[int, Any]) -> None:
        self.stream.send(b"".join(encode_frame(code, message.SerializeToString()) for code, message in frames))

    def received(self, data: bytes) -> None:
        for code, flags, body in split_frames(data):
            if code == M.PROPOSE_RUN_COMPLETION:
                self.proposed.append(body)
                self.proposal_flags = flags
                if self.answers:
                    self.answer()
            elif code == M.AWAITING_ON:
                self.signs_of_life += pb.AwaitingOnMessage.FromString(body).executing_side_effects
            elif code == M.LOG:
                lines = ep.LogLines.FromString(body).lines
                self.logged += [(line.level, line.logger, line.text) for line in lines]
            elif is_command(code):
                command: Any = COMMAND_MESSAGES[code].FromString(body)
                self.commands.append((code, command))
                if code in (M.CALL, M.ONE_WAY_CALL):
                    self._called(code, command)
                if code == M.SLEEP:
                    done = pb.Notification(completion_id=command.result_completion_id, void=pb.Void())
                    self.send_frames((completion_of(code), done))
            elif code in ENDS:
                self.last = code, body
        self.stream.consumed(len(data))
        if self.last is not None:
            self.stream.close()

    def _called(self, code: int, command: Any) -> None:
        """Complete a call by echoing its argument. A string argument becomes a failure with that message."""
        number = command.invocation_id_notification_idx
        called = pb.Notification(completion_id=number, invocation_id=f"inv_{number}")
        self.send_frames((M.CALL_INVOCATION_ID_COMPLETION, called))
        if code == M.CALL:
            done = pb.Notification(completion_id=command.result_completion_id)
            if command.parameter.startswith(b'"'):
                done.failure.CopyFrom(pb.Failure(code=402, message=command.parameter.decode()))
            else:
                done.value.content = command.parameter
            self.send_frames((M.CALL_COMPLETION, done))

    def answer(self) -> None:
        """Acknowledge the oldest proposed step result."""
        proposal = pb.ProposeRunCompletionMessage.FromString(self.proposed.pop(0))
        done = pb.Notification(completion_id=proposal.result_completion_id)
        if proposal.HasField("failure"):
            done.failure.CopyFrom(proposal.failure)
        else:
            done.value.content = proposal.value
        self.send_frames((M.RUN_COMPLETION, done))

    def cancel(self) -> None:
        self.send_frames((M.SIGNAL, pb.Notification(signal_id=SIGNAL_CANCEL, void=pb.Void())))

    def lost(self, code: int, message: str) -> None:
        self.last = code, message.encode()

    @property
    def output(self) -> Any:
        """The invocation's result value, or the code and message of its failure."""
        assert self.last is not None
        if self.last[0] != M.END:
            return self.last[0], pb.ErrorMessage.FromString(self.last[1]).message.partition(" (")[0]
        output = self.commands[-1][1]
        return output.value.content if output.HasField("value") else (output.failure.code, output.failure.message)


class Bench:
    """An app's session and a scripted node. Create it inside a running event loop."""

    def __init__(self, services: Iterable[ServiceBase], **around: Any) -> None:
        loop = asyncio.get_running_loop()
        self.threads = WorkerThreads(loop, "bench", 4)
        self.steps = StepExecutor(loop, self.threads)
        handlers = {(s.name, h.name): h for s in services for h in s.handlers.values()}
        around.setdefault("monotonic_ms", clock_ms_of(loop))
        self.app = Session(handlers, AttemptEnvironment(loop, self.steps, self.threads, **around), "app")
        self.node = NodeSession(Limits(log_level=logging.INFO), "node")
        self.calls = 0

    def begin(
        self,
        handler: Handler[..., Any],
        *args: Any,
        answers: bool = True,
        state: dict[bytes, bytes] | None = None,
        journal: Iterable[tuple[int, Any]] = (),
    ) -> BenchCall:
        self.calls += 1
        call = BenchCall(handler.definition.path, handler.encode_input(*args), self.calls, answers, handler.key or "")
        call.journal = list(journal)
        if state:
            call.state = state
        if not self.node.ready:
            self.exchange()
        self.node.open(call)
        return call

    def exchange(self) -> bool:
        """Deliver one flush in each direction. Return False if there was none."""
        to_app = self.node.take()
        if to_app is not None:
            self.app.receive(to_app)
        to_node = self.app.take()
        if to_node is not None:
            self.node.receive(to_node)
        return to_app is not None or to_node is not None

    async def settle(self, *calls: BenchCall) -> None:
        """Run until ``calls`` have ended or, without any, until both sides were silent for ten loop iterations."""
        quiet = 0
        async with asyncio.timeout(60):
            while any(call.last is None for call in calls) if calls else quiet < 10:
                quiet = 0 if self.exchange() else quiet + 1
                await asyncio.sleep(0 if quiet < 10 else 0.001)

    async def run(self, handler: Handler[..., Any], *args: Any) -> BenchCall:
        call = self.begin(handler, *args)
        await self.settle(call)
        return call

    def close(self) -> None:
        self.app.close()
        self.threads.close()

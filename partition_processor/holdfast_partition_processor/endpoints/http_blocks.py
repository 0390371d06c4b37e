"""Short calls at endpoints over HTTP: a request for each, but together on the node's side, see `lane`.

::

    lane ── start ────▶ a request each: Start, Input ──────────────────────▶ SDK
    lane ◀─ stepped ─── steps that came in one turn: Run, its outcome ◀─────
    lane ── go on ────▶ an acknowledgement each ───────────────────────────▶
    lane ◀─ ended ───── what came in one turn: Output, End ◀────────────────

Reading and writing state is heard with what follows. An answer that says anything else, or nothing for long, belongs to
a call that leaves: its request goes on as the stream of an ordinary attempt, which hears all that the lane did not
take.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import TYPE_CHECKING

from google.protobuf.message import DecodeError

from holdfast_partition_processor.catalog.catalog import is_settled
from holdfast_partition_processor.endpoints.http_stream import FRAMES_AT_ONCE, HttpStream, HttpUser, trace_fields
from holdfast_partition_processor.lane.blocks_at_endpoint import Block, Blocks
from holdfast_partition_processor.machine.frames import validate
from holdfast_partition_processor.machine.many import Frames
from holdfast_partition_processor.model.command import Deployment, StoredFrame
from holdfast_partition_processor.model.frame_body import InvalidFrame
from holdfast_partition_processor.model.scope import split
from holdfast_partition_processor.model.trace import untraced
from holdfast_proto import blocks
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.framing import HEADER, HEADER_BYTES, REQUESTED_ACK, MessageType, encode_frame
from holdfast_proto.identifiers import INVOCATION_ID_BYTES, invocation_id_bytes, seed_of

if TYPE_CHECKING:
    from holdfast_partition_processor.endpoints.endpoint_sessions import EndpointSessions
    from holdfast_partition_processor.endpoints.http_endpoints import HttpEndpoints, HttpTarget
    from holdfast_partition_processor.lane.lane_call import LaneCall

ACKNOWLEDGING = 7
"""The first version of the protocol in which an endpoint may want to hear no more than that a step is stored."""
_OUTPUT, _END, _AWAITING_ON = int(MessageType.OUTPUT), int(MessageType.END), int(MessageType.AWAITING_ON)
_RUN, _PROPOSE = int(MessageType.RUN), int(MessageType.PROPOSE_RUN_COMPLETION)
_STATE = frozenset(
    {
        *(int(MessageType.GET_EAGER_STATE), int(MessageType.GET_EAGER_STATE_KEYS), int(MessageType.SET_STATE)),
        *(int(MessageType.CLEAR_STATE), int(MessageType.CLEAR_ALL_STATE)),
    }
)
"""What a handler may do without being told anything."""


class BlocksOverHttp:
    """At one deployment."""

    takes_traces = True

    def __init__(self, target: HttpTarget, version: int) -> None:
        self._target = target
        self.deployment = target.deployment
        self.version = version
        self._loop = asyncio.get_running_loop()
        self._requests: dict[tuple[Block, int], _Request] = {}
        self._told: dict[Block, list[_Request]] = {}  # in this turn

    def start(
        self, block: Block, calls: Sequence[LaneCall], created_ms: int, now_ms: int, states: list[dict[bytes, bytes]]
    ) -> None:
        """``states``: of each call's key; none at all if these are services' calls."""
        block.created_ms = created_ms
        for place, call in enumerate(calls):
            call.block, call.place = block, place
            request = self._requests[block, place] = _Request(self, block, place)
            target, entry = call.plan.head.target, call.input
            name, key = invocation_id_bytes(call.id), split(target.key or "")[1]
            opening = _start(call, name, key, states[place] if states else None, self.version)
            body = b"".join((opening, HEADER.pack(MessageType.INPUT, 0, len(entry)), entry))
            request.stream = stream = HttpStream(self._target, request)
            stream.frames_at_once = 2 * FRAMES_AT_ONCE  # whoever says more than half of that leaves, see `_understands`
            fields = self._target.fields_of(self.version, name, target.service, target.handler, key)
            if call.trace is not None:
                fields += trace_fields(call.trace.context.traceparent, call.trace.context.state)
            elif block.owner.traces:
                fields += trace_fields(untraced(call.id))
            stream.begin(self._target.path(target.service, target.handler), fields, body)
            self._target.connect(stream)

    def go_on(self, block: Block, places: list[int], news: Sequence[bytes] = ()) -> None:
        for place in places:
            self._requests[block, place].go_on()
        assert not news, "who called others is a stream"

    def over(self, block: Block, places: list[int]) -> None:
        """Nothing more is expected of these."""
        for place in places:
            block.calls[place] = None
            del self._requests[block, place]
        block.under_way -= len(places)

    def branch(self, block: Block, place: int, user: HttpUser, *, told: bool) -> HttpStream:
        """The call is a stream from here on."""
        request = self._requests[block, place]
        self.over(block, [place])
        request.left = True
        stream = request.stream
        if request.acknowledges:
            stream.acked_steps.add(request.step)
        if request.lost_with is None:
            stream.hand_over(user, request.heard)
        else:
            if request.heard:  # while a step was being stored, and perhaps the end of all
                self._loop.call_soon(user.received, request.heard)
            self._loop.call_soon(user.lost, *request.lost_with)
        return stream

    # ------------------------------------------------------------ what comes of requests

    def tell_soon(self, request: _Request) -> None:
        """That its call has done a step, or has ended."""
        if not self._told:
            self._loop.call_soon(self._tell)
        self._told.setdefault(request.block, []).append(request)

    def _tell(self) -> None:
        told, self._told = self._told, {}
        for block, requests in told.items():
            ended: list[tuple[LaneCall, _Request, Frames]] = []
            stepped: list[tuple[LaneCall, _Request, Frames]] = []
            for request in requests:
                call = block.calls[request.place]
                if call is None or request.left:
                    continue  # it left meanwhile, and its attempt hears of it
                did = block.owner.resolved(call, request.did) if request.did else ()
                if did is not None:
                    (stepped if request.step else ended).append((call, request, did))
            if ended:
                values = [request.value for _, request, _ in ended]
                block.owner.ended(block, [call for call, _, _ in ended], values, [did for _, _, did in ended])
            if stepped:
                for _, request, _ in stepped:
                    request.told()
                runs, outcomes = [each.run for _, each, _ in stepped], [each.value for _, each, _ in stepped]
                calls, did_before = [call for call, _, _ in stepped], [did for _, _, did in stepped]
                block.owner.stepped(block, calls, runs, outcomes, did_before)


class _Request:
    """Of one call. The user of its stream, as long as the call is in the lane."""

    __slots__ = (
        "_at", "_read", "acknowledges", "block", "did", "heard", "left", "lost_with", "place", "run", "step", "stream",
        "value",
    )  # fmt: skip

    def __init__(self, at: BlocksOverHttp, block: Block, place: int) -> None:
        self._at = at
        self.block = block
        self.place = place
        self.heard = b""  # and not told yet
        self.did: Frames = ()
        self.run = b""  # the Run command of the step that is being stored,
        self.step = 0  # its number; 0: there is none
        self.acknowledges = False  # the endpoint wants no more than to hear that it is stored
        self.value = b""  # its outcome, or the result of the call
        self._read = 0  # of what was heard, the part that this says
        self.left = False
        self.lost_with: tuple[int, str, int | None, bool, bool] | None = None
        self.stream: HttpStream

    def opened(self, stream: HttpStream) -> None:
        """It began with all that there is to say."""

    def received(self, data: bytes) -> None:
        """Whole frames."""
        self.heard = self.heard + data if self.heard else data
        if not self.step:
            self._judge()

    def lost(
        self, code: int, message: str, delay_ms: int | None = None, together: bool = True, declined: bool = False
    ) -> None:
        self.lost_with = code, message, delay_ms, together, declined
        if self.block.calls[self.place] is not None:
            self.block.owner.lost(self.block, self.place)

    def told(self) -> None:
        """Of its step."""
        self.heard = self.heard[self._read :]
        self.stream.consumed(self._read)

    def go_on(self) -> None:
        """Its step is stored."""
        number, self.step = self.step, 0
        if self.acknowledges:
            ack = pb.ProposeRunCompletionAckMessage(completion_id=number).SerializeToString()
            frame = encode_frame(MessageType.PROPOSE_RUN_COMPLETION_ACK, ack)
        else:
            frame = encode_frame(MessageType.RUN_COMPLETION, blocks.run_completion(number, self.value))
        self.acknowledges = False
        self.stream.send(frame)
        if self.heard:
            self._judge()

    def _judge(self) -> None:
        call = self.block.calls[self.place]
        if call is None or self.left:
            return
        try:
            may_stay = len(self.heard) <= blocks.VALUE_BYTES_MAX and self._understands(call)
        except (DecodeError, InvalidFrame):
            may_stay = False  # its attempt says what is wrong
        if not may_stay:
            self.block.owner.left(call)

    def _understands(self, call: LaneCall) -> bool:
        """Whether this is what the lane knows, or its beginning. Raises DecodeError, InvalidFrame."""
        heard, handler = self.heard, call.plan.head.target.type
        did: list[StoredFrame] = []
        position, size, run, number = 0, len(heard), b"", 0
        while position < size:
            code, flags, length = HEADER.unpack_from(heard, position)
            start, position = position + HEADER_BYTES, position + HEADER_BYTES + length
            body = heard[start:position]
            if code == _OUTPUT and not run:
                value = _value(body)
                if value is None or (position < size and heard[position:] != _END_FRAME):
                    return False
                if position < size:
                    self.did, self.value = tuple(did), value
                    self.stream.close()
                    self._at.tell_soon(self)
                return True
            if code in _STATE and not run:
                validate(code, body, handler)
                did.append(StoredFrame(code, body))
                if len(did) >= FRAMES_AT_ONCE:
                    return False  # the attempt hears it in parts
            elif code == _RUN and not run and self.stream.bidirectional:
                validate(code, body, handler)
                run, number = body, pb.RunCommandMessage.FromString(body).result_completion_id
                if not 0 < number - call.numbers <= blocks.COMMANDS_BYTES_MAX:
                    return False
                if not is_settled(self._at.deployment, self.block.created_ms):
                    return False  # a step in the lane does not say where it ran, see `Catalog.resolve_as_of`
            elif code == _PROPOSE and run:
                proposal = pb.ProposeRunCompletionMessage.FromString(body)
                if proposal.result_completion_id != number or proposal.WhichOneof("result") != "value":
                    return False
                self.did, self.run, self.step, self.value = tuple(did), run, number, proposal.value
                self.acknowledges = flags & REQUESTED_ACK != 0 and self._at.version >= ACKNOWLEDGING
                self._read = position
                self._at.tell_soon(self)
                return True
            elif code != _AWAITING_ON:
                return False
        return True


_END_FRAME = encode_frame(_END, b"")
_SHORT_PREFIX = len(blocks.value_prefix(1))
"""Of values of up to a hundred bytes, as most are."""


def _value(output: bytes) -> bytes | None:
    """None: it is a failure, or says more than a value."""
    short = blocks.value_prefix(len(output) - _SHORT_PREFIX) if _SHORT_PREFIX < len(output) < 128 else b""
    if short and output.startswith(short):
        return output[_SHORT_PREFIX:]
    try:
        value = pb.OutputCommandMessage.FromString(output).value.content
    except DecodeError:
        return None
    return value if blocks.value_prefix(len(value)) + value == output else None


def _start(call: LaneCall, name: bytes, key: str, state: dict[bytes, bytes] | None, version: int) -> bytes:
    """What `attempt_opening` says of a first attempt: a whole Start frame. Of most services' calls it is put together
    here, as protobuf takes several times as long."""
    raw_id, flow = call.id, call.plan.head.flow
    if state is None and flow is None:
        seed = pb.StartMessage(random_seed=seed_of(raw_id)).SerializeToString()  # faster than `varint` for large ones
        body = b"".join((_ID, raw_id, _NAME, name, _REST, seed))
    else:
        start = pb.StartMessage(id=raw_id, debug_id=name.decode(), known_entries=1, key=key)
        start.random_seed = seed_of(raw_id)
        start.partial_state = state is None
        if flow is not None and flow.scope and version >= ACKNOWLEDGING:
            start.scope = flow.scope
            if flow.limit_key:
                start.limit_key = flow.limit_key
        for field, value in (state or {}).items():
            start.state_map.add(key=field, value=value)
        body = start.SerializeToString()
    return HEADER.pack(MessageType.START, 0, len(body)) + body


def _before(message: pb.StartMessage, size: int) -> bytes:
    """What stands before the last field's value, which has so many bytes."""
    return message.SerializeToString()[:-size]


_NAME_BYTES = len(invocation_id_bytes(bytes(INVOCATION_ID_BYTES)))
_ID = _before(pb.StartMessage(id=bytes(INVOCATION_ID_BYTES)), INVOCATION_ID_BYTES)
_NAME = _before(pb.StartMessage(debug_id="-" * _NAME_BYTES), _NAME_BYTES)
_REST = pb.StartMessage(known_entries=1, partial_state=True).SerializeToString()


class Anywhere:
    """Blocks at whatever kind of endpoint a deployment has."""

    def __init__(self, sessions: EndpointSessions, http: HttpEndpoints) -> None:
        self._sessions = sessions
        self._http = http

    def blocks_at(self, deployment: Deployment, count: int) -> Blocks | None:
        if deployment.http is None:
            return self._sessions.blocks_at(deployment.address, count)
        return self._http.blocks_at(deployment)

    def processes_of(self, deployment: Deployment) -> int:
        """Over HTTP each call is a request, which finds its own way."""
        return self._sessions.processes_at(deployment.address) if deployment.http is None else 1

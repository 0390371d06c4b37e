"""The leader's side of the lane: calls that came together, from their beginning to their answers.

::

    clients ─▶ begin ─▶ log ─▶ began ─▶ app, as a block ─▶ ended ─▶ log ─▶ answered ─▶ clients
                                  ▲                    └─▶ stepped ─▶ log ─┐
                                  └───────────── go on ────────────────────┘

Each stage is one call for all that are there. A call leaves by the one door that `holding` has: somebody asks for its
row. Then `let_out` makes of it what the ordinary way has: a client that waits at the processor, and an attempt at a
stream. So to send a call away, whatever the reason, is to ask for its row (`_send_away`).
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Callable, Iterable, MutableMapping, Sequence
from functools import partial
from itertools import compress, groupby
from operator import attrgetter
from typing import Any, Protocol

from msgspec.structs import replace

from holdfast_log.types import LogError, NotLeader
from holdfast_partition_processor.catalog.catalog import Catalog, CatalogError, ResolvedHandler
from holdfast_partition_processor.lane.blocks_at_endpoint import Block, Blocks
from holdfast_partition_processor.lane.event import EXCLUSIVE, CallMessage, input_entry, number_of_run, numbers_of
from holdfast_partition_processor.lane.held_call import HeldCall
from holdfast_partition_processor.lane.lane_call import (
    NOBODY,
    Client,
    LaneCall,
    Now,
    Plan,
    Trace,
    is_for_blocks,
    report,
    taken_apart,
    traced,
)
from holdfast_partition_processor.lane.lines import LINE_SECONDS, Lines
from holdfast_partition_processor.lane.state_reads import StateReads, is_large
from holdfast_partition_processor.lane.unsaid import Portion, Unsaid
from holdfast_partition_processor.machine.entries import CALLS
from holdfast_partition_processor.machine.frames import validate
from holdfast_partition_processor.machine.many import Frames
from holdfast_partition_processor.machine.records import state_of
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.action import (
    CallHeld,
    ForwardNotifications,
    ManyApplied,
    Outcome,
    Reply,
    StartAttempt,
)
from holdfast_partition_processor.model.command import (
    CallHead,
    Command,
    Deployment,
    EndMany,
    Invoke,
    InvokeMany,
    StepMany,
    StoredFrame,
    Target,
)
from holdfast_partition_processor.model.counts import AttemptCounts, PartitionCounts, each_once
from holdfast_partition_processor.model.frame_body import InvalidFrame
from holdfast_partition_processor.model.invocation import Invocation
from holdfast_partition_processor.model.release import COMMAND_FORMATS
from holdfast_partition_processor.model.tables import Storage
from holdfast_partition_processor.model.trace import TRACEPARENT
from holdfast_proto import blocks
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.blocks import value_prefix
from holdfast_proto.framing import MalformedFrame, MessageType, encode_frame
from holdfast_proto.session import StreamUser

STAY_SECONDS = 1.0
"""A call that is in a block for longer becomes a stream, which knows all the time-outs."""
SENT_AWAY_AT_ONCE = 32
"""The next follow when others had their turn."""
TOGETHER_MAX = 256
"""More are several blocks, so that node and app work at the same time."""
NOT_LEADING = 503
STATE_BYTES_MAX = blocks.VALUE_BYTES_MAX
"""Of a key that has more the calls leave."""
_id, _client, _headers, _is_sent = map(attrgetter, ("id", "client", "headers", "is_sent"))
_type, _key = map(attrgetter, ("plan.head.target.type", "plan.head.target.key"))
_habit, _deployment_id = attrgetter("plan.habit"), attrgetter("plan.resolved.deployment.id")
_now, _place, _block, _code = map(attrgetter, ("now", "place", "block", "type"))
_NO_KEYS = frozenset({None})
_RUN = int(MessageType.RUN)
_NUMBERED = CALLS | {_RUN, int(MessageType.PROPOSE_RUN_COMPLETION)}
_HANDLER, _STEP, _END = Now.HANDLER, Now.STEP, Now.END  # an enum's members are slow to reach
_ACCEPTED = Reply(0, Outcome.ACCEPTED)
_TRACEPARENT = TRACEPARENT.encode()


class Endpoints(Protocol):
    def blocks_at(self, deployment: Deployment, count: int) -> Blocks | None:
        """A process with room for a block of so many calls, if there is a session with one."""

    def processes_of(self, deployment: Deployment) -> int:
        """Among how many that chooses."""


class Attempts(Protocol):
    """What the lane asks of the invoker."""

    traces: bool
    """This node does."""
    state_reads: StateReads

    @property
    def ending(self) -> MutableMapping[bytes, Any]:
        """Traces of attempts whose last command is not applied yet, by invocation."""

    def has_room(self, count: int) -> bool: ...

    def in_blocks(self, more: int) -> None:
        """So many attempts more, or less, are in blocks."""

    def start(self, action: StartAttempt) -> None: ...
    def forward(self, action: ForwardNotifications) -> None: ...

    def adopt(
        self,
        invocation: Invocation,
        resolved: ResolvedHandler,
        numbers: int,
        open_steps: frozenset[int],
        branch: Callable[[StreamUser], Any],
        trace: Any,
    ) -> None:
        """Its handler runs already, and has used so many completion ids, of which these are of steps that have no
        outcome yet. ``branch`` makes it a stream."""

    def trace(self, invocation_id: bytes, target: Target, created_ms: int, journal: bytes) -> Trace | None:
        """Of a first attempt that begins in a block. None: it belongs to none."""


class Partition(Protocol):
    """What the lane asks of the processor."""

    counts: PartitionCounts

    def submit(
        self, command: Command, durable: Callable[[], None] | None = None, failed: Callable[[], None] | None = None
    ) -> None: ...
    def join(self, add: Callable[[], None]) -> None: ...
    def wait_for(self, invocation_id: bytes, waiter: Any) -> None: ...
    def invocation(self, invocation_id: bytes) -> Invocation | None: ...
    def clock_ms(self) -> int: ...
    def behind(self, format_needed: int) -> list[str]: ...

    @property
    def storage(self) -> Storage: ...


class Lane:
    """Of one partition, for as long as this node leads it."""

    def __init__(
        self,
        partition: Partition,
        attempts: Attempts,
        endpoints: Endpoints,
        catalog: Callable[[], Catalog],
        counts: AttemptCounts,
    ) -> None:
        self.traces = attempts.traces
        self._partition = partition
        self._attempts = attempts
        self._endpoints = endpoints
        self._catalog = catalog
        self._counts = counts
        self._loop = asyncio.get_running_loop()
        self._calls: dict[bytes, LaneCall] = {}  # by id, from `begin` until it is answered or leaves
        self._blocks: dict[Block, None] = {}  # in the order of their beginning
        self._lines = Lines()
        self._called: list[LaneCall] = []  # that came alone, and are not at an app yet
        self._news: dict[LaneCall, bytes] = {}  # notifications that are still to be told
        self._plans: dict[tuple[str, str], Plan | None] = {}  # of the last of those, by handler
        self._plans_of: Catalog | None = None
        self._begins = Unsaid(TOGETHER_MAX)
        self._rests, self._steps, self._ends = (Unsaid(blocks.BLOCK_CALLS_MAX) for _ in range(3))
        self._closed = self._is_saying = False
        self._ticker: asyncio.Handle = self._loop.call_later(STAY_SECONDS, self._tick)

    def has_room(self, deployment: Deployment, count: int) -> bool:
        """For calls of an app that takes blocks just now."""
        has_turn = not self._closed and self._attempts.has_room(count)
        return has_turn and self._endpoints.blocks_at(deployment, count) is not None

    def has(self, invocation_id: bytes) -> bool:
        """The call is in the lane already."""
        return invocation_id in self._calls

    def begun_at(self, deployment_id: str) -> set[bytes]:
        """Calls there."""
        return {call.id for call in self._calls.values() if call.plan.resolved.deployment.id == deployment_id}

    def begin(self, calls: Sequence[LaneCall]) -> None:
        """All of one deployment. Raises NotLeader: then none was taken."""
        self._say_soon()
        self._calls.update(zip(map(_id, calls), calls, strict=True))
        self._attempts.in_blocks(len(calls))
        if EXCLUSIVE in map(_type, calls):
            calls = self._lines.free(calls)
        if calls:
            self._add_begins(calls)

    def _add_begins(self, calls: Sequence[LaneCall]) -> None:
        inputs = [call.headers + value_prefix(len(call.value)) + call.value for call in calls]
        self._begins.add(calls, (), inputs)

    def make_way(self, target: Target) -> None:
        """A call of this object is about to go the ordinary way: those that came before it go into the log now."""
        first = self._lines.first_at(target)
        if first is not None:
            self._close_line(first)
        if self._begins and not self._is_saying:
            self._say()

    def _begin(self, portion: Portion) -> None:
        """Raises NotLeader."""
        calls = portion.calls
        try:
            self._partition.submit(portion.invoke_many(), failed=lambda: self._refused(calls))
        except NotLeader:
            raise
        except LogError:
            self._refused(calls)

    def _refused(self, calls: Sequence[LaneCall]) -> None:
        """The log has no room for them. (When this node leads no longer, `close` has dealt with them.)"""
        for call in calls:
            if self._calls.pop(call.id, None) is not None:
                self._attempts.in_blocks(-1)
                call.client.begin_alone(call.begins())
                self._close_line(call)

    def _close_line(self, first: LaneCall) -> None:
        """Whoever waits for that one does so in the inbox from here on."""
        if self._lines:
            self._begin_late(self._lines.close(first))

    def _follow(self, ended: Sequence[LaneCall]) -> None:
        """These are over, as the log knows: the next ones at their objects begin."""
        oldest = self._loop.time() - LINE_SECONDS
        for call in ended:
            if call.block is None or call.block.began_at < oldest:
                self._close_line(call)
        self._begin_late(self._lines.following(ended))

    def _begin_late(self, calls: Iterable[LaneCall]) -> None:
        for _, alike in groupby(calls, _deployment_id):
            try:
                self._say_soon()
            except NotLeader:
                return  # `close` follows
            self._add_begins(list(alike))

    def close(self) -> None:
        """This node does not lead any more. The clients ask the next leader, and their calls begin again there."""
        self._closed = True
        self._ticker.cancel()
        calls, self._calls = self._calls, {}
        self._attempts.in_blocks(-sum(call.now is not Now.END for call in calls.values()))
        for waiting in (self._begins, self._called, self._news, self._rests, self._steps, self._ends):
            waiting.clear()
        self._lines = Lines()
        under_way, self._blocks = self._blocks, {}
        for block in under_way:
            for call in block.calls:
                if call is not None:
                    stream = block.at.branch(block, call.place, NOBODY, told=False)
                    stream.reset(NOT_LEADING, "this node does not lead the partition any more")
        for call in calls.values():
            self._wait_alone(call)

    # ------------------------------------------------------------ what is applied

    def applied(self, action: ManyApplied) -> None:
        match action.command:
            case InvokeMany():
                self._began(action)
            case StepMany() as command:
                self._go_on(action, command)
            case EndMany() as command:
                self._answer(action, command)

    def _began(self, action: ManyApplied) -> None:
        for invocation_id in filter(action.apart.__contains__, action.ids) if action.apart else ():
            call = self._calls.pop(invocation_id, None)
            if call is not None:
                self._attempts.in_blocks(-1)
                if call.plan.head.flow is not None:
                    call.plan.habit.left(self._loop.time())  # there was no room
                self._wait_alone(call)
                self._close_line(call)
        calls = list(filter(None, map(self._calls.get, action.ids)))  # the others have left
        for call in filter(_is_sent, calls):
            _accept(call)
        if calls:
            self._start(calls, action.now_ms, action.index)

    def _start(self, calls: list[LaneCall], created_ms: int, index: int) -> None:
        """All of one deployment. Each of its processes gets a share, or one would work on a burst while others idle."""
        shares = min(len(calls), self._endpoints.processes_of(calls[0].plan.resolved.deployment))
        for share in [calls[number::shares] for number in range(shares)] if shares > 1 else (calls,):
            self._start_block(share, created_ms, index)

    def _start_block(self, calls: list[LaneCall], created_ms: int, index: int, *, are_large: bool = False) -> None:
        first = calls[0].plan
        at = self._endpoints.blocks_at(first.resolved.deployment, len(calls))
        if at is None or first.catalog is not self._catalog():
            self._send_away(calls)
            return
        if self.traces:
            calls = self._begin_traces(calls, created_ms, at)
        states: list[dict[bytes, bytes]] = []
        if set(map(_key, calls)) != _NO_KEYS:
            calls, states, large = self._with_state(calls, are_large)
            if large:
                self._attempts.state_reads.later(partial(self._start_large, large, created_ms, index))
        if not calls:
            return
        self._counts.started += len(calls)
        for call in calls:
            call.incarnation = index
        block = Block(self, at, calls, self._loop.time())
        self._blocks[block] = None
        at.start(block, calls, created_ms, self._partition.clock_ms(), states)

    def _start_large(self, calls: list[LaneCall], created_ms: int, index: int) -> None:
        if calls := [call for call in calls if self._calls.get(call.id) is call]:  # the others have left
            self._start_block(calls, created_ms, index, are_large=True)

    def _begin_traces(self, calls: list[LaneCall], created_ms: int, at: Blocks) -> list[LaneCall]:
        """Of those that belong to one. Returns the calls that stay."""
        headers = {each for each in set(map(_headers, calls)) if _TRACEPARENT in each}
        if not headers:
            return calls
        some = list(compress(calls, map(headers.__contains__, map(_headers, calls))))
        if not at.takes_traces:
            self._send_away(some)
            return [call for call in calls if call.headers not in headers]
        for call in some:
            call.trace = self._attempts.trace(call.id, call.plan.head.target, created_ms, input_entry(call.headers))
        return calls

    def _with_state(
        self, calls: list[LaneCall], are_large: bool
    ) -> tuple[list[LaneCall], list[dict[bytes, bytes]], list[LaneCall]]:
        """Those that begin now, their state, and those that wait for a later turn. Who has more than travels in a block
        leaves."""
        storage, now_ms, reads = self._partition.storage, self._partition.clock_ms(), self._attempts.state_reads
        now: list[LaneCall] = []
        states: list[dict[bytes, bytes]] = []
        later: list[LaneCall] = []
        away: list[LaneCall] = []
        for call in calls:
            target, size = call.plan.head.target, 0
            if reads.is_crowded and (
                are_large or is_large(state_of(storage, target.service, target.key or "", now_ms))
            ):
                later.append(call)
                continue
            state: dict[bytes, bytes] = {}
            for name, row in storage.scan(t.STATE, t.object_group(target.service, target.key or "")):
                state[name] = value = t.state_value(row) or b""
                size += len(name) + len(value)
                if size > STATE_BYTES_MAX or type(row) is t.Expiring:  # a block can't say when a value expires
                    call.plan.habit.left(self._loop.time())
                    away.append(call)
                    break
            else:
                now.append(call)
                states.append(state)
            reads.count(len(state), size)
        self._send_away(away)
        return now, states, later

    # ------------------------------------------------------------ calls that come alone

    def wants(self, command: Invoke) -> bool:
        """Whether such a call would stay here."""
        catalog, target = self._catalog(), command.target
        if catalog is not self._plans_of:
            self._plans.clear()
            self._plans_of = catalog
        name = target.service, target.handler
        if name not in self._plans:
            resolved = catalog.found(*name)
            suits = resolved is not None and resolved.flow is None and is_for_blocks(resolved)
            self._plans[name] = Plan(CallHead(target), resolved, catalog) if suits and resolved is not None else None
        plan = self._plans[name]
        return (
            plan is not None
            and plan.habit.away_until <= self._loop.time()
            and (command.idempotency_key is None or plan.resolved.deployment.http is None)  # which is told the key
            and self._endpoints.blocks_at(plan.resolved.deployment, 1) is not None
            and not self._partition.behind(COMMAND_FORMATS[InvokeMany])
        )

    def called(self, action: CallHeld) -> None:
        """It has begun, and is still held."""
        command = action.command
        name = command.target.service, command.target.handler
        plan, entry = self._plans.get(name), taken_apart(command.input)
        if plan is None or entry is None:
            row = self._partition.invocation(command.id)
            assert row is not None, "it has begun"
            self._attempts.start(StartAttempt(row))
            return
        head = CallHead(command.target, command.completion_retention_ms, command.journal_retention_ms)
        if head != plan.head:
            plan = self._plans[name] = replace(plan, head=head)
        call = LaneCall(command.id, plan, *entry, NOBODY, incarnation=action.index, created_ms=action.now_ms)
        if call.id not in self._calls:  # else one with this id began and was purged within the same commit
            self._attempts.in_blocks(1)
        self._calls[call.id] = call
        if not self._called:
            self._loop.call_soon(self._start_called)
        self._called.append(call)

    def _start_called(self) -> None:
        """What began within one turn of the event loop goes to the app together."""
        called, self._called = self._called, []
        alike: dict[tuple[str, int, int], list[LaneCall]] = {}
        for call in called:
            if self._calls.get(call.id) is call:  # else it has left
                same = call.plan.resolved.deployment.id, call.created_ms, call.incarnation
                alike.setdefault(same, []).append(call)
        for (_, created_ms, index), calls in alike.items():
            for start in range(0, len(calls), TOGETHER_MAX):
                some = calls[start : start + TOGETHER_MAX]
                if self._attempts.has_room(0):
                    self._start(some, created_ms, index)
                else:
                    self._send_away(some)

    def forward(self, action: ForwardNotifications) -> bool:
        """False: that call is not here."""
        call = self._calls.get(action.id)
        if call is None or call.block is None:
            return False
        if call.now is not _END:
            if not self._news:
                self._loop.call_soon(self._tell_news)
            self._news[call] = self._news.get(call, b"") + action.frames
        return True

    def _tell_news(self) -> None:
        told, self._news = self._news, {}
        places: dict[Block, list[LaneCall]] = {}
        for call in told:
            assert call.block is not None, "it is at the app"
            places.setdefault(call.block, []).append(call)
        for block, calls in places.items():
            block.at.go_on(block, [call.place for call in calls], [told[call] for call in calls])

    # ------------------------------------------------------------ what is durable

    def _go_on(self, action: ManyApplied, command: StepMany) -> None:
        if self._news:
            self._tell_news()  # in the order of the journal
        places: defaultdict[Block, list[int]] = defaultdict(list)
        for place, call in enumerate(map(self._calls.get, action.ids)):
            if call is not None and call.block is not None:
                call.now = _HANDLER
                places[call.block].append(call.place)
            elif action.ids[place] not in action.apart:  # it left after this was applied, so nobody told its attempt
                number = command.numbers[place]
                frame = encode_frame(MessageType.RUN_COMPLETION, blocks.run_completion(number, command.outcomes[place]))
                self._attempts.forward(ForwardNotifications(action.ids[place], 1, frame, 2 * number))
        for block, free in places.items():
            block.at.go_on(block, free)

    def _answer(self, action: ManyApplied, command: EndMany) -> None:
        counts, ids, values = self._partition.counts, action.ids, command.values
        if action.apart:
            kept = [place for place, each in enumerate(ids) if each not in action.apart]
            ids, values = [ids[place] for place in kept], tuple([values[place] for place in kept])
        calls = list(map(self._calls.pop, ids))
        clients = list(map(_client, calls))
        answers = list(zip(clients, values, strict=True))
        kinds: set[type[Client]] = set(map(type, clients))
        for kind in kinds:
            kind.all_completed([each for each in answers if type(each[0]) is kind] if len(kinds) > 1 else answers)
        counts.succeeded += len(calls)
        if counts.on_ended is not None:
            for (_, block), target, times in _alike(
                calls, list(zip(map(_habit, calls), map(_block, calls), strict=True))
            ):
                counts.on_ended(target.service, target.handler, action.now_ms - block.created_ms, False, times)

    # ------------------------------------------------------------ what the app says (`BlockOwner`)

    def ended(self, block: Block, calls: list[LaneCall], values: list[bytes], did: list[Frames]) -> None:
        _check_free(calls)
        seconds = self._loop.time() - block.began_at
        self._counts.duration.observe(seconds, len(calls))
        for habit, target, times in _alike(calls, list(map(_habit, calls))):
            habit.stayed(times)
            handler = self._counts.of(target)
            handler.succeeded += times
            handler.failed_in_a_row = 0
        for call, trace in traced(calls) if self.traces else ():
            trace.returned(call.plan.resolved)
        for call in calls:
            call.now = _END
        block.at.over(block, list(map(_place, calls)))
        if not block.under_way:
            del self._blocks[block]
        self._attempts.in_blocks(-len(calls))
        self._say_soon()
        self._ends.add(calls, did, values)

    def stepped(
        self, block: Block, calls: list[LaneCall], runs: list[bytes], outcomes: list[bytes], did: list[Frames]
    ) -> None:
        _check_free(calls)
        for call, number in zip(calls, map(number_of_run, runs), strict=True):
            if not 0 < number - call.numbers <= blocks.COMMANDS_BYTES_MAX:
                raise MalformedFrame("a step whose Run command does not have a new number")
            call.now, call.numbers = _STEP, number
        for call, run in zip(calls, runs, strict=True) if self.traces else ():
            if call.trace is not None:
                call.trace.stores((StoredFrame(_RUN, run),))
        self._say_soon()
        self._steps.add(calls, did, runs, outcomes)

    def waiting(self, calls: list[LaneCall], did: list[Frames]) -> None:
        _check_free(calls)
        self._say_soon()
        self._rests.add(calls, did)

    def resolved(self, call: LaneCall, did: Frames) -> Frames | None:
        if call.trace is None and _NUMBERED.isdisjoint(map(_code, did)):
            return did
        found: list[StoredFrame] = []
        numbers, open_steps = call.numbers, call.open_steps
        for frame in did:
            if frame.type in _NUMBERED:
                try:
                    message = validate(frame.type, frame.body, call.plan.head.target.type)
                    if isinstance(message, CallMessage):
                        key = message.idempotency_key if message.HasField("idempotency_key") else None
                        callee = self._catalog().call_of(message, key)
                        if call.trace is not None:
                            callee = replace(callee, trace=call.trace.for_callees)
                        frame = StoredFrame(frame.type, frame.body, callee)
                except (InvalidFrame, CatalogError):
                    self._send_away([call])
                    return None
                if isinstance(message, CallMessage):
                    numbers = max(numbers, *numbers_of(message))
                elif isinstance(message, pb.RunCommandMessage):
                    numbers = max(numbers, message.result_completion_id)
                    open_steps |= {message.result_completion_id}
                elif isinstance(message, pb.ProposeRunCompletionMessage):
                    open_steps -= {message.result_completion_id}
            found.append(frame)
        if numbers > call.numbers + blocks.COMMANDS_BYTES_MAX:
            raise MalformedFrame(f"a call of a block has a command with number {numbers}; they count up from 1")
        call.numbers, call.open_steps = numbers, open_steps
        if call.trace is not None:
            call.trace.stores(tuple(found))
        return tuple(found)

    def left(self, call: LaneCall) -> None:
        _check_free([call])
        call.app_knows = True
        call.plan.habit.left(self._loop.time())
        self._send_away([call])

    def lost(self, block: Block, place: int | None = None) -> None:
        calls = [call for call in block.calls if call is not None and place in (None, call.place)]
        for call in calls:
            call.app_knows = True  # or never will
        self._send_away(calls)

    def _say_soon(self) -> None:
        """What comes from all clients and apps until the log takes it goes there together. Raises NotLeader."""
        if not (self._begins or self._ends or self._steps or self._rests):
            self._partition.join(self._say)

    def _say(self) -> None:
        """The log takes it in any case: there is no more of it than these calls may say at a time. So what a call says
        when it has left can't overtake it."""
        self._is_saying = True
        try:
            while self._rests:  # first: who has told of a step or its end says nothing more
                self._partition.submit(self._rests.popleft().do_many())
            while self._steps:
                self._partition.submit(self._steps.popleft().step_many())
            while self._ends:
                ended = self._ends.popleft()
                traces = [trace for _, trace in traced(ended.calls)] if self.traces else []
                self._partition.submit(ended.end_many(), partial(_tell, traces) if traces else None)
                if self._lines:
                    self._follow(ended.calls)
            while self._begins:
                self._begin(self._begins.popleft())
        except NotLeader:
            pass  # `close` follows
        finally:
            self._is_saying = False

    # ------------------------------------------------------------ out of the lane

    def _send_away(self, calls: Sequence[LaneCall]) -> None:
        for call in calls:
            self._partition.invocation(call.id)  # and `let_out` follows

    def let_out(self, held: HeldCall, row: Invocation) -> None:
        """The call is an invocation like all others from here on."""
        call = self._calls.get(held.id)
        if call is None or held.recipe.has_ended or call.incarnation not in (0, held.index):
            return  # it is not ours, or is answered in a moment, or ours had that id before
        del self._calls[held.id]
        self._wait_alone(call)
        self._close_line(call)
        if call.now is Now.END:
            if call.trace is not None:
                self._attempts.ending[call.id] = call.trace
            return  # that is on its way into the log, and the handler is done
        block = call.block
        if block is None:
            self._attempts.in_blocks(-1)
            self._attempts.start(StartAttempt(row))
            return

        def branch(user: StreamUser) -> Any:
            return block.at.branch(block, call.place, user, told=call.app_knows)

        if self._rests or self._steps:
            self._say()  # what it told comes before what its attempt sends, or that it has failed
        self._attempts.adopt(row, call.plan.resolved, call.numbers, call.open_steps, branch, call.trace)
        if news := self._news.pop(call, b""):
            self._attempts.forward(ForwardNotifications(call.id, 1, news, 1))
        if not block.under_way:
            self._blocks.pop(block, None)
        self._attempts.in_blocks(-1)  # Only now, or a queued attempt would take the slot that this call still uses.

    def _wait_alone(self, call: LaneCall) -> None:
        """Its client stands at the processor, as others do. The call is durable, unless the lane is closed."""
        if call.is_sent and not self._closed:
            _accept(call)
        elif call.client.stand_alone(call.begins()):
            try:
                self._partition.wait_for(call.id, call.client)
            except NotLeader as error:
                call.client.lost(error)

    def _tick(self) -> None:
        """What is in a block for long leaves it, some at a time."""
        oldest = self._loop.time() - STAY_SECONDS
        late: list[LaneCall] = []
        for block in self._blocks:
            if block.began_at > oldest or len(late) >= SENT_AWAY_AT_ONCE:
                break
            late += [call for call in block.calls if call is not None and call.now is Now.HANDLER]
        for call in late[:SENT_AWAY_AT_ONCE]:
            call.plan.habit.left(self._loop.time())
        self._send_away(late[:SENT_AWAY_AT_ONCE])
        again = self._loop.call_soon if len(late) >= SENT_AWAY_AT_ONCE else partial(self._loop.call_later, STAY_SECONDS)
        self._ticker = again(self._tick)


def _accept(call: LaneCall) -> None:
    """It was sent, and is durable."""
    client, call.client, call.is_sent = call.client, NOBODY, False
    try:
        client.replied(_ACCEPTED)
    except Exception as error:  # noqa: BLE001 - reported; the others must still begin
        report(error)


def _check_free(calls: Sequence[LaneCall]) -> None:
    """Raises MalformedFrame."""
    if list(map(_now, calls)).count(_HANDLER) < len(calls):
        raise MalformedFrame("a call of a block went on before its step was durable")


def _alike(calls: Sequence[LaneCall], kinds: list[Any]) -> list[tuple[Any, Target, int]]:
    """Each of their kinds once, with the target of one such call, and how many there are. There is a plan for each key
    or limit, so it is by the `Habit` that calls of one handler are known."""
    return [(kind, calls[kinds.index(kind)].plan.head.target, times) for kind, times in each_once(kinds)]


def _tell(traces: list[Trace]) -> None:
    for trace in traces:
        trace.tell()

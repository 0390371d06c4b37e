"""The lane: many short calls at a time, without a task, an event loop and a journal for each.

They come as a block, see `holdfast_proto.blocks`. Each handler is a coroutine that runs on until it ends or awaits a
step or what a call comes to; what all of them came to is one frame. Their steps are those of any attempt, run by the
same `StepExecutor`::

    begins ──▶ runs ─┬─ ends ─────────────────────────▶ its result
                 ▲   ├─ anything else ────────────────▶ LEAVES
                 │   ├─ awaits a step ─┬─ it fails ───▶ LEAVES
                 ├─── recorded ◀───────┴─ its result
                 │   └─ awaits a call's result
                 └─── the node has it ◀┘

**To leave** means: from here on the call is a stream of its own with an ordinary `Attempt`. That is given what is
recorded, and runs the handler from its beginning, as in any replay; so no handler can tell. What was begun here goes
on there, see `Progress`: a step that runs is taken over, and a handler that has ended does not run again. So the lane
knows only what goes well, and whatever is special is dealt with in one place.

A handler that can't run here at all has an attempt from the beginning, and stays in its block: see `lane_stream`.
"""

from __future__ import annotations

from asyncio.tasks import _enter_task, _leave_task  # pyright: ignore[reportPrivateUsage]
from collections import deque
from collections.abc import Iterable, Mapping
from inspect import CO_COROUTINE
from itertools import repeat
from time import monotonic
from typing import Any, Protocol

from holdfast._handler.async_runner import unwind
from holdfast._handler.attempt import Progress, Surroundings, argument_in_url
from holdfast._handler.lane_call import LaneCall, LaneHandler, LaneLoop, close_unawaited
from holdfast._handler.lane_journal import LaneFuture, LaneJournal
from holdfast._handler.lane_queue import LaneQueue
from holdfast._handler.lane_stream import StreamInBlock, still_in_block
from holdfast._handler.loop import enter, leave
from holdfast._handler.runner import Outcome
from holdfast._handler.steps import BegunStep, Step
from holdfast._values.wire import misfit
from holdfast.errors import DefinitionError
from holdfast.handler import HandlerDefinition, HandlerType
from holdfast_proto import blocks
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.framing import MalformedFrame, MessageType, encode_frame
from holdfast_proto.session import STREAM_ID_MAX, Limits, Stream

MOMENT_SECONDS = 0.002
"""After so long others on the process's event loop have their turn."""
UNTOLD_SECONDS = 0.01
"""For so long results wait for those of calls that are about to run: each frame becomes an entry of the log, which
costs the nodes as much as dozens of results in it."""
QUICK_RUNS = 8
"""Of handlers and steps in one moment. With fewer it is the app that clients wait for, and no result is held back."""
_NOT_HERE = frozenset(
    (
        *("sleep", "now", "awakeable", "signal", "attach", "patched", "emit", "checkpoint"),
        *("create_task", "TaskGroup", "as_completed", "wait_for"),
    )
)
"""A handler whose code names one of these will mostly leave, so it is turned away from its first call on."""
_TYPES = frozenset((HandlerType.SERVICE, HandlerType.EXCLUSIVE, HandlerType.SHARED))
DEPARTURES_MAX = 10
"""So is one that needs more so often, than it ends here, by what it calls."""
TURNED_AWAY_MAX = 30
"""After so many calls it is tried again: it may have been one burst, or a branch that is seldom taken."""
RESULTS_BYTES_MAX = 256 * 1024
"""Of one frame, which its last result may exceed."""


class Serialize(Protocol):
    def serialize(self, value: Any, /) -> bytes: ...


class Beginner(Protocol):
    """The attempt of a call that has left."""

    def advance(self) -> None:
        """Let the handler begin, if it has not."""
        ...


class LaneSession(Protocol):
    """What the blocks come by."""

    credit: int
    draining: bool
    last_id: int
    peer: Limits
    streams: dict[int, Stream]

    def put(self, id: int, frames: bytes) -> None: ...

    def reserve(self, count: int) -> int: ...

    def pass_on(self, id: int, frames: bytes) -> None:
        """To the call with this number, if that is a stream."""
        ...

    def let_out(self, id: int, frames: Iterable[tuple[int, bytes]], progress: Progress | None) -> Beginner:
        """Make the call a stream. ``progress`` is None if its handler has not begun."""
        ...

    def begin_in_block(self, first: int, place: int, frames: Iterable[tuple[int, bytes]]) -> Beginner:
        """Give the call an attempt, with a `StreamInBlock`."""
        ...


class Lane:
    """Implements `BlockUser`. Everything is called on the process's event loop, outside of its tasks."""

    def __init__(
        self, handlers: Mapping[tuple[str, str], HandlerDefinition], around: Surroundings, session: LaneSession
    ) -> None:
        self._served = handlers
        self._around = around
        self._session = session
        self._loop = LaneLoop(around.loop, around.clock)
        self._loop.let_go = self._let_out
        self._value_bytes_max = min(blocks.VALUE_BYTES_MAX, around.steps.result_bytes_max)
        self._heads: dict[int, tuple[blocks.Head, LaneHandler | None]] = {}
        self._handlers: dict[HandlerDefinition, LaneHandler] = {}
        self._ready = LaneQueue()  # to begin, or to go on
        self._asked: deque[Step] = deque()  # steps that are to begin
        self._begun: dict[int, LaneCall] = {}  # whose handlers have come to rest, by stream
        self._speaking: dict[int, LaneCall] = {}  # who rest and have something to say, by stream
        self._held: list[LaneCall] = []  # who have something urgent to say, and have a step that runs
        self._leaving: list[tuple[LaneCall, Progress | None]] = []
        self._streams_leaving: list[StreamInBlock] = []
        self._left: deque[Beginner] = deque()  # attempts that are to begin
        self._results: dict[int, blocks.Results] = {}  # to be told, by block
        self._results_bytes = 0
        self._tell_at = 0.0  # at the latest; 0: no handler has run since the node was told
        self._is_due = False
        self._is_lost = False

    def __len__(self) -> int:
        """Calls that are here; those whose ends are untold count as one."""
        return bool(self._results) + len(self._ready) + sum(not call.is_due for call in self._begun.values())

    @property
    def rests(self) -> bool:
        """Whether no handler is about to run, and the node was told all."""
        return not (self._ready.lines or self._asked or self._leaving or self._left or self._results)

    # ---------------------------------------------------------------- from the node

    def received(self, code: int, body: bytes) -> None:
        """See `advance`. Raises MalformedFrame."""
        if code == MessageType.BLOCK_START:
            self._take(blocks.decode_start(body))
        elif code == MessageType.BLOCK_GO_ON:
            self._go_on(blocks.decode_places(body))
        elif code == MessageType.BLOCK_LEAVE:
            places = blocks.decode_places(body)
            self._let_go([places.first + place for place in places.places])
            self._tell()  # what follows in this message may be for the streams that they are now
        else:
            raise MalformedFrame(f"a frame of type 0x{code:04x}, which is for nodes")

    def advance(self) -> None:
        """All of a message is received: what it brought goes on together."""
        if self._ready.lines or self._asked or self._leaving or self._left:
            self._run()

    def _take(self, start: blocks.Start) -> None:
        for head in start.new_heads:
            self._heads[head.number] = head, self._handler(head)
        first, count = self._session.last_id + 1, len(start.heads)
        if first != start.first or first + count > STREAM_ID_MAX or not self._heads.keys() >= set(start.heads):
            raise MalformedFrame(f"block {start.first} with heads {set(start.heads)}; the next stream is {first}")
        self._session.reserve(count)
        self._around.clock.heard(start.node_time_ms)
        self._loop.log_level = self._session.peer.log_level
        for place, number in enumerate(start.heads):
            head, handler = self._heads[number]
            if handler is None:
                self._left.append(self._session.begin_in_block(first, place, blocks.opening_frames(head, start, place)))
            else:
                self._ready.append(LaneCall(self._loop, head, handler, start, place))

    def _go_on(self, places: blocks.Places) -> None:
        """Raises MalformedFrame, DecodeError."""
        if self._leaving:
            self._tell()  # then they are streams, which hear of what is for them
        begun, ready = self._begun, self._ready
        for place, news in zip(places.places, places.news or repeat(b""), strict=False):
            stream = places.first + place
            call = begun.get(stream)
            if call is None:
                if not news and (its := still_in_block(self._session.streams.get(stream))) is not None:
                    news = its.recorded()
                if news:
                    self._session.pass_on(stream, news)
                continue
            if news:
                assert call.did is not None, "it has come to rest"
                call.did.hear(news)
            elif call.outcome is not None:
                call.recorded()
            else:
                continue
            if not call.is_due:
                call.is_due = True
                ready.append(call)

    def _handler(self, head: blocks.Head) -> LaneHandler | None:
        definition = self._served.get((head.service, head.handler))
        if definition is None or definition.type not in _TYPES or definition.interceptors:
            return None
        telemetry = self._around.telemetry
        if telemetry is not None and telemetry.traces(pb.InputCommandMessage.FromString(head.headers).headers):
            return None
        known = self._handlers.get(definition)
        if b"?" in head.headers:
            sent = pb.InputCommandMessage.FromString(head.headers)
            if argument_in_url(definition, sent.headers) is not None:
                return None  # an attempt says so
        if known is not None:
            return known
        function = definition.function
        code = getattr(function, "__code__", None)
        if code is None or not code.co_flags & CO_COROUTINE:
            return None
        try:
            parameters, output = definition.resolved()
        except DefinitionError:
            return None
        made = self._handlers[definition] = LaneHandler(definition, function, parameters.decode, output.serialize)
        if not _NOT_HERE.isdisjoint(code.co_names):
            made.departures = DEPARTURES_MAX + 1
        return made

    def _let_go(self, streams: Iterable[int]) -> None:
        """The node has something to say to these calls. Those that are not here have ended or left in the meantime."""
        for stream in streams:
            if (its := still_in_block(self._session.streams.get(stream))) is not None:
                if its.is_wanted():
                    self._streams_leaving.append(its)
                continue
            call = self._begun.get(stream) or next((call for call in self._ready if call.stream == stream), None)
            if call is not None:
                self._take_out(call, self._progress(call))

    def _let_out(self, stream: int) -> None:
        """The step of this call needs an attempt."""
        call = self._begun.get(stream)
        if call is not None and call.outcome is None:
            self._leave(call, self._progress(call))
            self._run()

    def drain(self) -> None:
        """No handler is to go on here; steps that run come to their end."""
        for call in list(self._begun.values()):
            if call.outcome is None and not call.is_due:  # else it leaves in its turn
                self._leave(call, self._progress(call))
        self._run()

    def lost(self) -> None:
        """The session is: the node begins all of it again elsewhere."""
        self._is_lost = True
        calls = list({id(call): call for call in (*self._begun.values(), *self._ready)}.values())
        calls += [call for call, _ in self._leaving]
        for call in calls:
            self._cancel_steps(call)
            if call.made is not None and call.made.early is not None:
                call.made.early.close()
        self._asked.clear()
        self._begun.clear()
        self._held.clear()
        self._speaking.clear()
        self._ready.clear()
        self._leaving.clear()
        self._streams_leaving.clear()
        self._left.clear()
        self._unwind(calls)
        for call in calls:
            call.close()

    # ---------------------------------------------------------------- handlers run

    def _run_soon(self) -> None:
        if not self._is_due:
            self._is_due = True
            self._around.loop.call_soon(self._run_due)

    def _run_due(self) -> None:
        self._is_due = False
        self._run()

    def _run(self) -> None:
        """For a moment: handlers, then the steps that they asked for, then the attempts of those that have left."""
        now = monotonic()
        until, self._tell_at = now + MOMENT_SECONDS, self._tell_at or now + UNTOLD_SECONDS
        runs = self._run_handlers(until) if self._ready.lines else 0
        if self._asked:
            runs += self._begin_steps(until)
        if self._is_lost:
            return
        more_comes = (
            runs >= QUICK_RUNS
            and (self._ready.lines or self._asked)
            and not (self._leaving or self._streams_leaving or self._left)
        )
        if not more_comes or self._results_bytes > RESULTS_BYTES_MAX or monotonic() > self._tell_at:
            self._tell()
        while self._left:
            self._left.popleft().advance()
            if monotonic() > until:
                break
        if self._ready.lines or self._asked or self._left:
            self._run_soon()

    def _run_handlers(self, until: float) -> int:
        """Returns how many ran."""
        ready, runs = self._ready, 0
        hooks = self._enter()
        try:
            for call in ready.take():
                call.is_due = False
                self._advance(call)
                runs += 1
                if monotonic() > until or self._results_bytes > RESULTS_BYTES_MAX:
                    ready.let_others_go_first(call.handler)
                    break
        finally:
            self._exit(hooks)
        return runs

    def _begin_steps(self, until: float) -> int:
        """Returns how many ended at once."""
        asked, start, runs = self._asked, self._around.steps.start_many, 0
        while asked:
            for step, value, error in start(asked, self._stepped_late, until):
                self._stepped(step, value, error)
                runs += 1
            if monotonic() > until:
                break
        return runs

    def _advance(self, call: LaneCall) -> None:
        """Let a handler run on, until it ends, rests or leaves."""
        handler, coroutine = call.handler, call.coroutine
        if self._session.draining or (
            coroutine is None and handler.departures > DEPARTURES_MAX and not _is_tried_again(handler)
        ):
            if call.outcome is None:  # else it leaves when the node says that it is recorded
                self._leave(call, self._progress(call))
            return
        loop = self._loop
        loop.call, loop.departure = call, None
        try:
            if coroutine is None:
                coroutine = call.begin(self._around.context)
            elif not call.hear():
                return
        except BaseException:  # noqa: BLE001 - its attempt says what is wrong
            self._leave(call, self._progress(call))
            return
        progress: Progress | None = None
        try:
            awaited = call.variables.run(coroutine.send, None)
            while True:
                if type(awaited) is LaneFuture and awaited.error is not None:
                    awaited = call.variables.run(coroutine.throw, awaited.error.with_traceback(None))
                elif (did := call.did) is not None and did.soon and call.is_there(awaited, did):
                    awaited = call.variables.run(coroutine.send, None)
                else:
                    break
        except StopIteration as end:
            if loop.departure is None and not call.asks:
                handler.departures -= handler.departures > 0
                self._ended(call, handler, end.value)
                return
        except Exception as error:  # noqa: BLE001 - its attempt says so
            if loop.departure is None and not call.asks:
                trace = error.__traceback__
                progress = self._end(call, Outcome(error=error.with_traceback(trace and trace.tb_next)))
                del trace
        except BaseException:  # noqa: BLE001 - it needs more than there is here; or it is sys.exit(), which an attempt bears
            pass
        else:
            step, did = call.pending, call.did
            if loop.departure is None and did is not None:
                if step is not None and step.future is awaited and not (did.steps or did.untold or did.news):
                    call.awaits, self._begun[call.stream] = awaited, call
                    self._asked.append(step)  # nearly always that is all
                    return
                if call.may_await(awaited):
                    self._begun[call.stream] = call
                    self._rest(call)
                    return
        handler.departures += progress is None and handler.departures <= DEPARTURES_MAX
        call.forget_asked()
        if loop.departure is not None:
            close_unawaited(loop.departure)
            loop.departure = None  # it holds the handler's frames
        self._leave(call, progress or self._progress(call))
        awaited = progress = None  # on Python 3.12 the handler's error holds this frame, which must not hold the error

    def _rest(self, call: LaneCall) -> None:
        did = call.did
        assert did is not None, "it awaits what it did"
        if did.news:
            call.is_due = True
            self._ready.append(call)
        if call.pending is not None:
            self._asked.append(call.pending)
        elif did.asked:
            self._asked += did.asked
            did.asked.clear()
        if did.untold:
            if call.pending is None and not did.steps:
                self._speaking[call.stream] = call
            elif did.urgent:
                if not self._held:
                    self._around.held.add(self)
                self._held.append(call)

    def let_go(self) -> None:
        """What others wait for does not wait for steps that take longer."""
        held, self._held = self._held, []
        self._speaking.update([(call.stream, call) for call in held])
        if held:
            self._tell()

    def _enter(self) -> Any:
        loop: Any = self._loop
        hooks = enter(loop)
        _enter_task(loop, loop.task)
        return hooks

    def _exit(self, hooks: Any) -> None:
        loop: Any = self._loop
        loop.call = None
        _leave_task(loop, loop.task)
        leave(loop.outer, hooks)

    def _unwind(self, calls: Iterable[LaneCall]) -> None:
        """End these handlers without letting them do anything more."""
        begun = [call for call in calls if call.coroutine is not None]
        if begun:
            hooks = self._enter()
            for call in begun:
                assert call.coroutine is not None
                self._loop.call, call.is_over = call, True
                with call.silent():
                    call.variables.run(unwind, call.coroutine)
            self._exit(hooks)

    # ---------------------------------------------------------------- what came of it

    def _ended(self, call: LaneCall, handler: LaneHandler, value: Any) -> None:
        content = self._written(call, handler, value)
        if content is None:
            self._leave(call, self._end(call, Outcome(value=value)))
            return
        results = self._say_the_rest(call)
        results.ended.append(call.place)
        results.values.append(content)
        if call.did is not None:
            self._begun.pop(call.stream, None)
            self._cancel_steps(call)
            call.close()

    def _end(self, call: LaneCall, outcome: Outcome) -> Progress:
        """For an attempt that tells how the handler has ended."""
        self._cancel_steps(call)
        commands = [] if call.did is None else [encode_frame(code, body) for code, body in call.did.untold]
        return Progress(outcome, invocation=call.made, commands=commands)

    def _cancel_steps(self, call: LaneCall) -> None:
        if call.pending is not None:
            self._around.steps.cancel(call.pending)
        if call.did is not None:
            for step in call.did.steps.values():
                self._around.steps.cancel(step)

    def _stepped_late(self, step: Step, value: Any, error: BaseException | None) -> None:
        """One that had to wait has ended."""
        self._stepped(step, value, error)
        self._run_soon()

    def _stepped(self, step: Step, value: Any, error: BaseException | None) -> None:
        """A step has ended."""
        if step.begun is not None:
            step.begun.done(step, value, error)
            return
        future: Any = step.future
        call: LaneCall = future.call
        assert call.did is not None
        content = self._written(call, step.serde, value) if error is None else None
        if content is None or misfit(step.serde, value, content):
            step.begun = BegunStep((value, error))
            self._leave(call, self._progress(call))
        elif step is call.pending:
            call.outcome = content
            results = self._say_the_rest(call)
            results.stepped.append(call.place)
            results.runs.append(call.run_command)
            results.outcomes.append(content)
            call.did.told.append((MessageType.RUN, call.run_command, 0))
        elif call.did.propose(step.completion_id, value, content):
            self._speaking[call.stream] = call
        else:
            step.begun = BegunStep((value, None))
            self._leave(call, self._progress(call))

    def _written(self, call: LaneCall, serde: Serialize, value: Any) -> bytes | None:
        """None: that can't travel in a block. A stream waits for credit, a block does not; only an attempt can send
        what a step has emitted, and say what is wrong with the value."""
        try:
            content = serde.serialize(value)
        except BaseException:  # noqa: BLE001 - as above
            return None
        if type(content) is not bytes or len(content) > self._value_bytes_max:
            return None
        if call.made is not None and call.made.early is not None:
            return None
        self._results_bytes += len(content)
        return content if self._session.credit > self._results_bytes else None

    def _results_of(self, first: int) -> blocks.Results:
        results = self._results.get(first)
        if results is None:
            results = self._results[first] = blocks.Results(first)
        return results

    def _say_the_rest(self, call: LaneCall) -> blocks.Results:
        """Before its step or its end is: what it logged, and the commands before this."""
        first, made, did = call.start.first, call.made, call.did
        results = self._results.get(first) or self._results_of(first)
        if made is not None and made.logged:
            lines = made.take_lines()
            results.logged.append(call.place)
            results.lines.append(lines)
            self._results_bytes += len(lines)
        if did is not None and (did.untold or did.said):
            self._say_what_it_did(did, call, results)
        return results

    def _say_what_it_did(self, did: LaneJournal, call: LaneCall, results: blocks.Results) -> None:
        commands = did.tell()
        if commands:
            results.busy.append(call.place)
            results.commands.append(commands)
            self._results_bytes += len(commands)

    def _leave(self, call: LaneCall, progress: Progress | None) -> None:
        self._results_of(call.start.first).left.append(call.place)
        self._take_out(call, progress)

    def _progress(self, call: LaneCall) -> Progress | None:
        if self._asked:
            asked = [step for step in self._asked if step.future.call is call]  # type: ignore[attr-defined]
            for step in asked:
                self._asked.remove(step)
                call.forget(step)
        return call.progress()

    def _take_out(self, call: LaneCall, progress: Progress | None) -> None:
        self._leaving.append((call, progress))
        self._begun.pop(call.stream, None)
        if call.is_due:
            self._ready.remove(call)

    def _tell(self) -> None:
        """The node hears of all that has happened, and what has left goes its own way."""
        if self._speaking:
            speaking, self._speaking = self._speaking, {}
            for stream, call in speaking.items():
                if stream in self._begun and call.outcome is None and call.did and call.did.untold:
                    said = self._results_of(call.start.first)
                    said.waiting.append(call.place)
                    self._say_what_it_did(call.did, call, said)
        results, self._results, self._results_bytes, self._tell_at = self._results, {}, 0, 0.0
        for each in results.values():
            self._session.put(0, blocks.encode(MessageType.BLOCK_RESULTS, each))
        while self._streams_leaving:
            self._streams_leaving.pop().has_left()
        if not self._leaving:
            return
        leaving, self._leaving = self._leaving, []
        self._unwind(call for call, _ in leaving)
        for call, progress in leaving:
            self._left.append(self._session.let_out(call.stream, call.frames(), progress))
            call.close()

    # ---------------------------------------------------------------- attempts in blocks (`Teller`)

    def results_for(self, stream: StreamInBlock, size: int) -> blocks.Results | None:
        if self._results_bytes > RESULTS_BYTES_MAX or self._session.credit <= self._results_bytes + size:
            return None
        self._results_bytes += size
        self._run_soon()
        return self._results_of(stream.first)

    def leaves(self, stream: StreamInBlock) -> None:
        self._results_of(stream.first).left.append(stream.id - stream.first)
        self._streams_leaving.append(stream)
        self._run_soon()


def _is_tried_again(handler: LaneHandler) -> bool:
    """One that has left too often: whether this call begins here all the same."""
    handler.departures += 1
    if handler.departures > DEPARTURES_MAX + TURNED_AWAY_MAX:
        handler.departures = DEPARTURES_MAX
    return handler.departures == DEPARTURES_MAX

"""Applies commands that stand for many calls: each replica does, the leader and those who follow.

The calls are held as they are (`HeldCall`), and the store makes their rows when it writes a checkpoint, in another
thread. Whoever asks for a row of one of them before that gets it from the store too: then all its rows are made, the
call is held no longer, and is like any other. **That is the one door out of the lane**, on every replica; on the leader
it leads on through `leading`. What the lane does not know goes the ordinary way, command by command and in its turn:
which calls are held differs from replica to replica, and what happens to others must not.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import repeat
from operator import attrgetter
from typing import Protocol

from google.protobuf.message import Message
from msgspec.structs import replace

from holdfast_partition_processor.lane.event import (
    EXCLUSIVE,
    Event,
    Told,
    end_plainly,
    happen,
    input_entry,
    input_head,
    like,
    number_of_run,
    read,
    takes_object,
)
from holdfast_partition_processor.lane.held_call import HELD_BYTES, HeldCall
from holdfast_partition_processor.lane.recipe import EVENTS_MAX, Recipe
from holdfast_partition_processor.lane.recorder import Key
from holdfast_partition_processor.machine import limits
from holdfast_partition_processor.machine.logged import LOGGED_BYTES_MAX
from holdfast_partition_processor.machine.many import Alone, ids_of, invoke, single
from holdfast_partition_processor.machine.turn import Turn, is_well_formed
from holdfast_partition_processor.model import command as c
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.action import CallHeld, ManyApplied, SetTimers
from holdfast_partition_processor.model.counts import each_once
from holdfast_partition_processor.model.flow import Flow, Use
from holdfast_proto.framing import MessageType
from holdfast_proto.identifiers import INVOCATION_ID_BYTES

_index, _recipe = attrgetter("index"), attrgetter("recipe")
_flow, _target, _type = attrgetter("flow"), attrgetter("target"), attrgetter("target.type")
KINDS_MAX = 1_000
"""Remembered kinds of calls; all are forgotten when there are more."""
HEADS_MAX = 4_096
"""And of their heads."""
ENTRY_BYTES = 300
"""Of memory beside the journal, for each thing that happens to a call."""
TYPES = frozenset({c.HandlerType.SERVICE, c.HandlerType.EXCLUSIVE, c.HandlerType.SHARED})
"""Of handlers whose calls are for the lane."""
_CALLERS = frozenset({c.InvokedBy.SERVICE, c.InvokedBy.INGRESS})
_LOG = int(MessageType.LOG)


class HoldingStore(t.Storage, t.ManyRows, Protocol):
    held: dict[bytes, HeldCall]
    """By sortable id."""

    @property
    def last_invocation(self) -> bytes:
        """No invocation has a higher sortable id."""
        ...

    def hold(self, size: int, last: bytes = b"") -> None:
        """So many bytes of `held` are new, and ``last`` is the highest id among them."""
        ...


class Holding(Alone):
    """What the state machine asks. It gives back what is to be applied the ordinary way, each when it is its turn."""

    def __init__(self, store: HoldingStore) -> None:
        super().__init__()
        self._store = store
        self._begun: dict[tuple[object, ...], Recipe | None] = {}
        self._heads: dict[c.CallHead, Recipe | None] = {}  # that lead to some of them
        self._deployments: set[str] = set()
        """Where calls have gone on."""
        self._same: object = None  # what `_next` follows, within one command: most of its calls went the same way
        self._next: Recipe | None = None

    def expand(self, turn: Turn, command: c.Many) -> Iterator[c.Command | None]:
        ids = ids_of(command)
        place = len(turn.actions)
        apart: set[bytes] = set()
        timers: list[SetTimers] = []
        if isinstance(command, c.InvokeMany):
            yield from self._begin(turn, command, ids, apart)
        else:
            yield from self._go_on(turn, command, ids, apart, timers)
            place = len(turn.actions)  # a handler hears what it was told first, and then that its step is durable
        applied = ManyApplied(command, ids, turn.index, turn.now_ms, frozenset(apart), tuple(timers))
        turn.actions.insert(place, applied)  # who waits for one that began apart must stand there before it is answered

    def take(self, turn: Turn, message: c.Invoke | c.InvocationResponse) -> bool:
        return self._tell(turn, message) if isinstance(message, c.InvocationResponse) else self._hold(turn, message)

    def holds(self, invocation_id: bytes) -> bool:
        return t.sortable_id(invocation_id) in self._store.held

    def running(self, invocation_id: bytes) -> c.Target | None:
        call = self._store.held.get(t.sortable_id(invocation_id))
        return None if call is None or call.recipe.has_ended else call.target

    def _hold(self, turn: Turn, command: c.Invoke) -> bool:
        """A call by another invocation, or from somebody's numbered sequence."""
        target = command.target
        if (
            command.by not in _CALLERS
            or target.type not in TYPES
            or command.idempotency_key is not None
            or command.execute_at_ms
            or command.request
            or len(command.id) != INVOCATION_ID_BYTES
            or command.flow is not None
            or command.attributes
            or (self.wants is not None and not self.wants(command))
        ):
            return False
        recipe = self._recipe_of(command)
        is_new = t.sortable_id(command.by_id) in self._store.held  # calls of one that is held have ids of their own
        if (
            recipe is None
            or (not is_new and self._is_there(t.sortable_id(command.id)))
            or not takes_object(turn, target, command.id)
        ):
            return False
        sinks = () if command.sink is None else (command.sink,)
        entries = (input_entry(command.input),)
        call = HeldCall(command.id, target, recipe, turn.index, (turn.now_ms,), entries, command.by_id, sinks)
        self._add(call)
        turn.actions.append(CallHeld(command, turn.index, turn.now_ms))
        return True

    def _tell(self, turn: Turn, response: c.InvocationResponse) -> bool:
        """A held call has the result of another one."""
        sink = response.sink
        call = self._store.held.get(t.sortable_id(sink.caller))
        if call is None or call.recipe.has_ended or sink.incarnation != call.index or not is_well_formed(sink):
            return False
        event = Told(sink.completion_id, sink.notification, response.notification)
        recipe = call.recipe.after(event)
        if recipe is None:
            return False
        event.happen(turn, call)
        call.recipe = recipe
        self._store.hold(len(response.notification) + ENTRY_BYTES)
        return True

    def _is_there(self, sub: bytes) -> bool:
        store = self._store
        return sub <= store.last_invocation and (sub in store.held or store.get(t.INVOCATIONS, b"", sub) is not None)

    def _add(self, call: HeldCall) -> None:
        sub = t.sortable_id(call.id)
        self._store.held[sub] = call
        self._store.hold(HELD_BYTES + len(call.journal[0]), sub)

    def _begin(
        self, turn: Turn, command: c.InvokeMany, ids: list[bytes], apart: set[bytes]
    ) -> Iterator[c.Command | None]:
        store, heads, index, times = self._store, command.heads, turn.index, (turn.now_ms,)
        recipes, flows = self._recipes_of(heads), list(map(_flow, heads))
        are_free = EXCLUSIVE not in set(map(_type, heads))
        held, last, size = store.held, store.last_invocation, 0
        if ids and are_free and None not in recipes:
            subs = [each[8:] + each[:8] for each in ids]
            new, of = sorted(set(subs)), command.head_of
            if (
                len(new) == len(ids)
                and new[0] > last  # as nearly always: nobody can have anything of them
                and (not any(flows) or self._have_room(turn, flows, of))
            ):
                targets = list(map(_target, heads))
                journals = [(input_head(len(value)) + value,) for value in command.inputs]
                calls = map(HeldCall, ids, map(targets.__getitem__, of), map(recipes.__getitem__, of), repeat(index),
                            repeat(times), journals, repeat(b""), repeat(()), repeat(b""), repeat(()),
                            map(flows.__getitem__, of))  # fmt: skip
                held.update(zip(subs, calls, strict=True))
                store.hold(len(ids) * HELD_BYTES + sum(map(len, command.inputs)), new[-1])
                return
        asks = [head.flow is not None or head.target.type is EXCLUSIVE for head in heads]
        for place, (invocation_id, number, value) in enumerate(zip(ids, command.head_of, command.inputs, strict=False)):
            recipe, head, sub = recipes[number], heads[number], invocation_id[8:] + invocation_id[:8]
            if recipe is None or asks[number] or sub <= last:
                store.hold(size, last)  # who looks at the tables finds those before
                size = 0
                if recipe is None or self._is_there(sub) or not _has_room(turn, head, invocation_id):
                    apart.add(invocation_id)
                    yield single(command, place, invocation_id)
                    last = store.last_invocation
                    continue
            journal = (input_head(len(value)) + value,)
            held[sub] = HeldCall(invocation_id, head.target, recipe, index, times, journal, b"", (), b"", (), head.flow)
            size += HELD_BYTES + len(value)
            if sub > last:
                last = sub
        store.hold(size, last)

    def _go_on(
        self, turn: Turn, command: c.StepMany | c.EndMany | c.DoMany, ids: list[bytes], apart: set[bytes],
        timers: list[SetTimers],
    ) -> Iterator[c.Command | None]:  # fmt: skip
        held, incarnations, now_ms = self._store.held, command.incarnations, turn.now_ms
        if command.deployment not in self._deployments:
            self._deployments.add(command.deployment)
            self._make_room()
        timed: dict[Recipe, list[bytes]] = {}
        self._same = None
        rest: Iterable[tuple[int, bytes]] = enumerate(ids)
        if isinstance(command, c.EndMany) and not command.did and self._all_end(turn, command, ids, timed):
            rest = ()
        for place, invocation_id in rest:
            call = held.get(invocation_id[8:] + invocation_id[:8])
            if call is None or call.index != incarnations[place] or not self._happens(turn, call, command, place):
                apart.add(invocation_id)
                stored = len(turn.actions)
                yield single(command, place, invocation_id)
                del turn.actions[stored]  # EffectsStored: no attempt has sent this, so none has more credit now
                continue
            if call.recipe.timers:
                timed.setdefault(call.recipe, []).append(invocation_id)
            if turn.queue:
                yield None
        for recipe, some in timed.items():
            timers += [SetTimers(now_ms + after_ms, kind, some, extra) for after_ms, kind, extra in recipe.timers]
        size = len(ids) * ENTRY_BYTES + sum([len(frame.body) for did in command.did for frame in did])
        if not isinstance(command, c.DoMany):
            size += sum(map(len, command.values if isinstance(command, c.EndMany) else command.outcomes))
        self._store.hold(size)

    def _all_end(self, turn: Turn, command: c.EndMany, ids: list[bytes], timed: dict[Recipe, list[bytes]]) -> bool:
        """As nearly always, in one go. False: nothing was done, as something of it concerns others, or is not held."""
        held = self._store.held
        calls = [call for each in ids if (call := held.get(each[8:] + each[:8])) is not None]
        if not len(set(ids)) == len(ids) == len(calls) or tuple(map(_index, calls)) != command.incarnations:
            return False
        ends: dict[Recipe, Recipe] = {}
        for recipe in set(map(_recipe, calls)):
            end = recipe.after(Event(command.deployment, value=b""))
            if end is None or end.absent or not recipe.ends_plainly:
                return False
            ends[recipe] = end
        flows = [call.flow for call in calls if call.flow is not None]
        if flows and not limits.leave_together(turn, self._store, flows):
            return False
        before: tuple[int, ...] = ()
        times = before  # one object for all that began together
        for call, value in zip(calls, command.values, strict=True):
            if call.times is not before:
                before = call.times
                times = (*before, turn.now_ms)
            end_plainly(call, value, times)
            call.recipe = ends[call.recipe]
        for end in ends.values():
            timed[end] = [each for each, call in zip(ids, calls, strict=True) if call.recipe is end]
        return True

    def _happens(self, turn: Turn, call: HeldCall, command: c.StepMany | c.EndMany | c.DoMany, place: int) -> bool:
        """False: not in the lane, and nothing did."""
        did, logs = command.did[place] if command.did else (), call.logs
        messages: tuple[Message, ...] = ()
        if did:
            if _LOG in [frame.type for frame in did]:
                logs = (*logs, *(frame.body for frame in did if frame.type == _LOG))
                did = tuple([frame for frame in did if frame.type != _LOG])
                if len(logs) > EVENTS_MAX or sum(map(len, logs)) > LOGGED_BYTES_MAX:
                    return False
            found = read(did, call.target.type)
            if found is None:
                return False
            messages = found
        number, run, outcome, value = 0, b"", b"", None
        if isinstance(command, c.EndMany):
            value = command.values[place]
        elif isinstance(command, c.StepMany):
            number, run, outcome = command.numbers[place], command.runs[place], command.outcomes[place]
            if not number or number_of_run(run) != number:
                return False
        same = call.recipe, like(command.deployment, did, messages, number, ends=value is not None) if did else number
        if same != self._same:
            event = Event(command.deployment, did, messages, number, run, outcome, value)
            self._same, self._next = same, call.recipe.after(event)
        recipe = self._next
        if recipe is None or (recipe.absent and any(map(self._exists, recipe.absent))):
            return False
        happen(turn, call, did, messages, number, run, outcome, value)
        call.recipe, call.logs = recipe, logs
        return True

    def _have_room(self, turn: Turn, flows: list[Flow | None], of: tuple[int, ...]) -> bool:
        """All calls at once, each under one of ``flows``; it is taken then."""
        wanted = [(flow, count) for number, count in each_once(of) if (flow := flows[number])]
        return limits.take_together(turn, self._store, wanted)

    def _recipes_of(self, heads: tuple[c.CallHead, ...]) -> list[Recipe | None]:
        """Of each. Where a limit has the name of a tenant there are as many heads as calls, and most came before."""
        known = self._heads
        found = list(map(known.get, heads))
        if None in found:
            found = [self._recipe_of(head) for head in heads]
            if len(known) + len(heads) > HEADS_MAX:
                known.clear()
            known.update(
                [(head, recipe) for head, recipe in zip(heads, found, strict=True) if recipe and not recipe.absent]
            )
        return found

    def _recipe_of(self, begun: c.CallHead | c.Invoke) -> Recipe | None:
        """Of calls that begin like this: a client's, or one by another invocation. None: the lane is not for them."""
        target, flow = begun.target, begun.flow
        came = (begun.by, begun.sink is not None) if isinstance(begun, c.Invoke) else None
        kept = begun.completion_retention_ms, begun.journal_retention_ms
        under = None if flow is None else _under(flow)
        like = target.service, target.handler, target.type, *kept, under, came
        if like not in self._begun:
            if len(self._begun) >= KINDS_MAX:
                self._begun.clear()
                self._heads.clear()
            command = begun if isinstance(begun, c.Invoke) else invoke(begun, b"", b"")
            self._begun[like] = Recipe.of(replace(command, flow=None if flow is None else _alike(flow)))
        recipe = self._begun[like]
        return None if recipe is None or (recipe.absent and any(map(self._exists, recipe.absent))) else recipe

    def _make_room(self) -> None:
        """Calls go other ways at each deployment, and those at earlier ones will not be needed much longer."""
        begun = self._begun.items()
        self._begun = {like: recipe for like, recipe in begun if recipe is None or not recipe.is_half_full}
        self._heads.clear()

    def _exists(self, key: Key) -> bool:
        """There may be something by now that such calls have to do with, and that the example did not find."""
        table, group, sub = key
        if sub is None:
            return next(iter(self._store.scan(table, group, limit=1)), None) is not None
        return self._store.get(table, group, sub) is not None


def _under(flow: Flow) -> tuple[object, ...]:
    """The same for calls whose rows differ in nothing but the names of their limits, and with whom they take turns."""
    uses = flow.uses
    if len(uses) == 1:
        return uses[0].limit, flow.priority, flow.expires_ms
    names = [use.name for use in uses]
    return tuple([(names.index(use.name), use.limit) for use in uses]), flow.priority, flow.expires_ms


def _alike(flow: Flow) -> Flow:
    """One that stands for all with the same `_under`."""
    names = [use.name for use in flow.uses]
    uses = tuple([Use(str(names.index(use.name)), use.limit) for use in flow.uses])
    return Flow(uses, flow.priority, "", flow.expires_ms)


def _has_room(turn: Turn, head: c.CallHead, invocation_id: bytes) -> bool:
    """Under its limits, and at its object; it is taken then."""
    target, flow = head.target, head.flow
    if flow is not None and (target.type is EXCLUSIVE or not limits.take_all(turn, flow)):
        return False
    return takes_object(turn, target, invocation_id)

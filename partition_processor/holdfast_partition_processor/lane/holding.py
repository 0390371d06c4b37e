"""Applies commands that stand for many calls: each replica does, the leader and those who follow.

The calls are held as they are (`HeldCall`), and the store makes their rows when it writes a checkpoint, in another
thread. Whoever asks for a row of one of them before that gets it from the store too: then all its rows are made, the
call is held no longer, and is like any other. **That is the one door out of the lane**, on every replica; on the leader
it leads on through `leading`. What the lane does not know goes the ordinary way, command by command and in its turn:
which calls are held differs from replica to replica, and what happens to others must not.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence
from itertools import chain, compress, repeat
from operator import attrgetter
from typing import Any, Protocol

from google.protobuf.message import Message
from msgspec.structs import replace

from holdfast_partition_processor.lane import together
from holdfast_partition_processor.lane.event import (
    EXCLUSIVE,
    Event,
    Told,
    input_entry,
    input_head,
    number_of_run,
    object_of,
    read,
    takes_object,
)
from holdfast_partition_processor.lane.held_call import HELD_BYTES, HeldCall
from holdfast_partition_processor.lane.recipe import EVENTS_MAX, Recipe
from holdfast_partition_processor.lane.recorder import Key
from holdfast_partition_processor.machine import limits, virtual_object
from holdfast_partition_processor.machine.logged import LOGGED_BYTES_MAX
from holdfast_partition_processor.machine.many import Alone, ids_of, invoke, single
from holdfast_partition_processor.machine.turn import Turn, is_well_formed
from holdfast_partition_processor.model import command as c
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.action import CallHeld, ManyApplied, Outcome, SetTimers
from holdfast_partition_processor.model.counts import each_once
from holdfast_partition_processor.model.flow import Flow, Use
from holdfast_proto.blocks import VALUE_BYTES_MAX
from holdfast_proto.framing import MessageType
from holdfast_proto.identifiers import INVOCATION_ID_BYTES

_index, _code, _body = attrgetter("index"), attrgetter("type"), attrgetter("body")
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
    """By id."""

    @property
    def last_invocation(self) -> bytes:
        """No invocation has a higher sortable id."""
        ...

    def may_have_any(self, subs: Sequence[bytes]) -> bool:
        """False: there is no row of an invocation with one of these sortable ids."""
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
        return invocation_id in self._store.held

    def running(self, invocation_id: bytes) -> c.Target | None:
        call = self._store.held.get(invocation_id)
        return None if call is None or call.recipe.has_ended else call.target

    def _hold(self, turn: Turn, command: c.Invoke) -> bool:
        """A call that comes alone: from another invocation, from a numbered sequence, or from a client who wants a
        reply."""
        target = command.target
        if (
            command.by not in _CALLERS
            or target.type not in TYPES
            or command.execute_at_ms
            or len(command.id) != INVOCATION_ID_BYTES
            or command.flow is not None
            or command.attributes
            or len(command.input) > VALUE_BYTES_MAX
            or (self.wants is not None and not self.wants(command))
        ):
            return False
        recipe = self._recipe_of(command)
        key = command.idempotency_key
        is_new = key is None and command.by_id in self._store.held  # such calls of a held one have ids of their own
        if recipe is None or (not is_new and self._is_there(command.id)) or not takes_object(turn, target, command.id):
            return False
        sinks = () if command.sink is None else (command.sink,)
        entries = (input_entry(command.input),)
        call = HeldCall(
            command.id, target, recipe, turn.index, (turn.now_ms,), entries, None, command.by_id, sinks, key
        )
        self._store.held[command.id] = call
        self._store.hold(HELD_BYTES + len(command.input), t.sortable_id(command.id))
        turn.actions.append(CallHeld(command, turn.index, turn.now_ms))
        turn.reply(command.request, Outcome.ACCEPTED)
        return True

    def _tell(self, turn: Turn, response: c.InvocationResponse) -> bool:
        """A held call has the result of another one."""
        sink = response.sink
        call = self._store.held.get(sink.caller)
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

    def _is_there(self, invocation_id: bytes) -> bool:
        store, sub = self._store, t.sortable_id(invocation_id)
        if sub > store.last_invocation:
            return False
        return invocation_id in store.held or store.get(t.INVOCATIONS, b"", sub) is not None

    def _begin(
        self, turn: Turn, command: c.InvokeMany, ids: list[bytes], apart: set[bytes]
    ) -> Iterator[c.Command | None]:
        store, heads, index, times = self._store, command.heads, turn.index, (turn.now_ms,)
        recipes = self._recipes_of(heads)
        if ids and all(recipes) and self._all_begin(turn, command, ids, recipes):
            return
        for place, (invocation_id, number, value) in enumerate(zip(ids, command.head_of, command.inputs, strict=False)):
            recipe, head = recipes[number], heads[number]
            if recipe is None or self._is_there(invocation_id) or not _has_room(turn, head, invocation_id):
                apart.add(invocation_id)
                yield single(command, place, invocation_id)
                continue
            journal = (input_entry(value),)
            store.held[invocation_id] = HeldCall(invocation_id, head.target, recipe, index, times, journal, head.flow)
            store.hold(HELD_BYTES + len(value), t.sortable_id(invocation_id))

    def _all_begin(self, turn: Turn, command: c.InvokeMany, ids: list[bytes], recipes: list[Any]) -> bool:
        """As nearly always, in one go. False: nothing was done, as one of them is there already, or has to wait."""
        store, heads, of = self._store, command.heads, command.head_of
        subs = [each[8:] + each[:8] for each in ids]
        if len(set(ids)) < len(ids) or not store.held.keys().isdisjoint(ids) or store.may_have_any(subs):
            return False
        targets, flows = list(map(list(map(_target, heads)).__getitem__, of)), list(map(_flow, heads))
        if EXCLUSIVE in map(_type, heads):
            holders = [target.type is EXCLUSIVE for target in targets]
            objects = list(map(object_of, compress(targets, holders)))
            if any(flows) or not virtual_object.take_together(store, objects, list(compress(ids, holders))):
                return False
        elif any(flows) and not self._have_room(turn, flows, of):
            return False
        journals = [(input_head(len(value)) + value,) for value in command.inputs]
        calls = map(HeldCall, ids, targets, map(recipes.__getitem__, of), repeat(turn.index), repeat((turn.now_ms,)),
                    journals, map(flows.__getitem__, of))  # fmt: skip
        store.held.update(zip(ids, calls, strict=True))
        store.hold(len(ids) * HELD_BYTES + sum(map(len, command.inputs)), max(subs))
        return True

    def _go_on(
        self, turn: Turn, command: c.StepMany | c.EndMany | c.DoMany, ids: list[bytes], apart: set[bytes],
        timers: list[SetTimers],
    ) -> Iterator[c.Command | None]:  # fmt: skip
        held, incarnations = self._store.held, command.incarnations
        if command.deployment not in self._deployments:
            self._deployments.add(command.deployment)
            self._make_room()
        ended = self._all_go_on(turn, command, ids)
        if ended is None:
            timed: defaultdict[Recipe, list[bytes]] = defaultdict(list)
            for place, invocation_id in enumerate(ids):
                call = held.get(invocation_id)
                if call is None or call.index != incarnations[place] or not self._happens(turn, call, command, place):
                    apart.add(invocation_id)
                    stored = len(turn.actions)
                    yield single(command, place, invocation_id)
                    del turn.actions[stored]  # EffectsStored: no attempt has sent this, so none has more credit now
                    continue
                if call.recipe.timers:
                    timed[call.recipe].append(invocation_id)
                if turn.queue:
                    yield None
            ended = list(timed.items())
        for recipe, some in ended:
            timers += [SetTimers(turn.now_ms + after_ms, kind, some, extra) for after_ms, kind, extra in recipe.timers]
        size = len(ids) * ENTRY_BYTES + sum(map(len, map(_body, chain.from_iterable(command.did))))
        if not isinstance(command, c.DoMany):
            size += sum(map(len, command.values if isinstance(command, c.EndMany) else command.outcomes))
        self._store.hold(size)

    def _all_go_on(
        self, turn: Turn, command: c.StepMany | c.EndMany | c.DoMany, ids: list[bytes]
    ) -> list[tuple[Recipe, list[bytes]]] | None:
        """In one go, see `together`. Returns those that have ended; None: nothing was done."""
        calls: list[Any] = list(map(self._store.held.get, ids))
        if not (ids and all(calls) and tuple(map(_index, calls)) == command.incarnations and len(set(ids)) == len(ids)):
            return None
        if isinstance(command, c.StepMany):
            return [] if together.step(turn, command, calls, self._after) else None
        if isinstance(command, c.EndMany):
            return together.end(turn, self._store, command, calls, self._after) or None
        return None

    def _happens(self, turn: Turn, call: HeldCall, command: c.StepMany | c.EndMany | c.DoMany, place: int) -> bool:
        """False: not in the lane, and nothing did."""
        did, logs = command.did[place] if command.did else (), call.logs
        messages: tuple[Message, ...] | None = ()
        if did:
            if _LOG in map(_code, did):
                logs = (*logs, *(frame.body for frame in did if frame.type == _LOG))
                did = tuple([frame for frame in did if frame.type != _LOG])
                if len(logs) > EVENTS_MAX or sum(map(len, logs)) > LOGGED_BYTES_MAX:
                    return False
            messages = read(did, call.target.type)
        if messages is None:
            return False
        if type(command) is c.EndMany:
            event = Event(command.deployment, did, messages, 0, b"", b"", command.values[place])
        elif type(command) is c.StepMany:
            number, run = command.numbers[place], command.runs[place]
            if not number or number_of_run(run) != number:
                return False
            event = Event(command.deployment, did, messages, number, run, command.outcomes[place])
        else:
            event = Event(command.deployment, did, messages)
        recipe = self._after(call.recipe, event)
        if recipe is None:
            return False
        event.happen(turn, call)
        call.recipe, call.logs = recipe, logs
        return True

    def _after(self, recipe: Recipe, event: Event) -> Recipe | None:
        found = recipe.after(event)
        return None if found is None or (found.absent and any(map(self._exists, found.absent))) else found

    def _have_room(self, turn: Turn, flows: list[Flow | None], of: tuple[int, ...]) -> bool:
        """All calls at once, each under one of ``flows``; it is taken then."""
        wanted = [(flow, count) for number, count in each_once(of) if (flow := flows[number])]
        return limits.take_together(turn, self._store, wanted)

    def _recipes_of(self, heads: tuple[c.CallHead, ...]) -> list[Recipe | None]:
        """Of each. Where a limit has the name of a tenant there are as many heads as calls, and most came before."""
        known = self._heads
        found = list(map(known.get, heads))
        if not all(found):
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
        came = (begun.by, begun.sink is None, begun.idempotency_key is None) if isinstance(begun, c.Invoke) else None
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

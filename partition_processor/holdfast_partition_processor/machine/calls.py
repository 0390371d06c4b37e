"""Calls: who begins an invocation, who meets one that exists already, and how its result comes back to a caller.

An id says which one is meant: a workflow's run and a call with an idempotency key have ids made from their coordinates,
so a second call finds the first by id and gets its result; a call that an ingress sends again after its leader vanished
does too.
"""

from __future__ import annotations

from holdfast_partition_processor.machine import lifecycle, retention, schedules, virtual_object
from holdfast_partition_processor.machine.live import Live, load
from holdfast_partition_processor.machine.records import result_of
from holdfast_partition_processor.machine.turn import Turn, is_well_formed
from holdfast_partition_processor.model import command as c
from holdfast_partition_processor.model.action import InvocationCompleted, Outcome
from holdfast_partition_processor.model.invocation import Status
from holdfast_partition_processor.model.schedule import RUN_ENDED
from holdfast_proto.identifiers import INVOCATION_ID_BYTES

NOT_FOUND = c.Failure(404, "invocation not found")
SECOND_RUN = c.Failure(409, "the workflow method was already invoked")
SENT_AGAIN = "sent again"
"""Beside ACCEPTED: it was before already."""


def apply_invoke(turn: Turn, command: c.Invoke) -> None:
    if len(command.id) != INVOCATION_ID_BYTES:
        turn.reply(command.request, Outcome.INVALID, f"an invocation id has {INVOCATION_ID_BYTES} bytes")
        return
    live = load(turn, command.id)
    if live is not None and _is_sent_again(live, command):
        _meet(turn, live, command, Outcome.ACCEPTED, SENT_AGAIN)
        return
    if live is not None and _is_made_again(live, command):
        live = _adopted(turn, live, command.by_id)
    elif live is not None and retention.is_expired(live.row, turn.now_ms):
        retention.purge(turn, live)
        live = None
    if live is None and _waits_for_itself(turn, command):
        assert command.sink is not None
        turn.respond(command.sink, None, virtual_object.own_key(command.target))
    elif live is None:
        lifecycle.begin(turn, command)
        turn.reply(command.request, Outcome.ACCEPTED)
    elif retention.is_workflow(live.row) and command.by is c.InvokedBy.SCHEDULE and turn.format >= 3:
        _repeat_scheduled_workflow(turn, live, command)
    elif retention.is_workflow(live.row):
        _refuse_second_run(turn, command)
    else:
        _meet(turn, live, command, Outcome.PREVIOUSLY_ACCEPTED)


def _is_sent_again(live: Live, command: c.Invoke) -> bool:
    """The very same call, by an ingress that lost its leader before the answer. An id that was made for one call alone
    says so by itself; other calls name themselves."""
    row = live.row
    if command.by is not c.InvokedBy.INGRESS or row.by is not c.InvokedBy.INGRESS or command.by_id != row.by_id:
        return False
    return bool(command.by_id) or (command.idempotency_key is None and not retention.is_workflow(row))


def _is_made_again(live: Live, command: c.Invoke) -> bool:
    """By a restarted invocation. Nobody else can meet a callee whose id was made for one call alone."""
    return _is_for_one_call(live) and command.by is c.InvokedBy.SERVICE


def _is_for_one_call(live: Live) -> bool:
    return live.row.idempotency_key is None and not retention.is_workflow(live.row)


def _adopted(turn: Turn, live: Live, caller: bytes) -> Live | None:
    """The callee of the first run belongs to the new one, so that a kill reaches it. None when it ended with the first
    run: then the new one calls it anew."""
    if live.row.status is not Status.COMPLETED:
        live.save(turn, live.row.status, by_id=caller)
    elif live.row.failure in (lifecycle.KILLED, lifecycle.CANCELLED):
        retention.purge(turn, live)
        return None
    return live


def _waits_for_itself(turn: Turn, command: c.Invoke) -> bool:
    """Does an exclusive handler want a result of its own key? It holds the key until it has the result. Over HTTP it
    may wait for that until somebody cancels it, as SDKs of Restate expect."""
    if command.sink is None or command.target.type is not c.HandlerType.EXCLUSIVE:
        return False
    if virtual_object.holder(turn, command.target) != command.sink.caller:
        return False
    caller = load(turn, command.sink.caller)
    return caller is None or not caller.row.protocol


def _refuse_second_run(turn: Turn, command: c.Invoke) -> None:
    turn.reply(command.request, Outcome.CONFLICT)
    if command.sink is not None:
        turn.respond(command.sink, None, SECOND_RUN)


def _repeat_scheduled_workflow(turn: Turn, live: Live, command: c.Invoke) -> None:
    """Handle a scheduled run whose workflow key is in use. A backfill may find the schedule's own earlier run."""
    first = live.row
    if (first.by, first.by_id) == (command.by, command.by_id):
        _meet(turn, live, command, Outcome.PREVIOUSLY_ACCEPTED)
    elif command.sink is not None:
        user = f"schedule {first.by_id.decode(errors='replace')!r}" if first.by is command.by else "a caller"
        message = f"{user} already used the workflow key {first.target.key!r}; give this schedule a key of its own"
        turn.respond(command.sink, None, c.Failure(SECOND_RUN.code, message))


def _meet(turn: Turn, live: Live, command: c.Invoke, outcome: Outcome, detail: str = "") -> None:
    turn.reply(command.request, outcome, detail)
    if command.sink is not None:
        _subscribe(turn, live, command.sink)
    elif live.row.status is Status.COMPLETED:
        turn.actions.append(_result(turn, live))


def apply_attach(turn: Turn, command: c.Attach) -> None:
    live = load(turn, command.id)
    if live is None:
        turn.respond(command.sink, None, NOT_FOUND if command.wait or command.must_exist else None)
    elif command.wait or live.row.status is Status.COMPLETED:
        if command.adopts and _is_for_one_call(live) and live.row.status is not Status.COMPLETED:
            live.save(turn, live.row.status, by_id=command.sink.caller)
        _subscribe(turn, live, command.sink)
    else:
        turn.respond(command.sink, None, None)


def _subscribe(turn: Turn, live: Live, sink: c.ResponseSink) -> None:
    """``sink`` gets the result too: now if it is there, else with the others."""
    if live.row.status is Status.COMPLETED:
        result = _result(turn, live)
        turn.respond(sink, result.value, result.failure)
    else:
        live.save(turn, live.row.status, sinks=(*live.row.sinks, sink))


def _result(turn: Turn, live: Live) -> InvocationCompleted:
    result = result_of(turn.storage, live.row)
    assert result is not None, "it is completed"
    return result


def apply_response(turn: Turn, command: c.InvocationResponse) -> None:
    """A result for the journal of the invocation that asked for it. Dropped when that is done, or is another one
    by now under the same id."""
    sink = command.sink
    if sink.notification == RUN_ENDED:
        schedules.run_ended(turn, command)
        return
    live = load(turn, sink.caller)
    if live is None or live.row.status is Status.COMPLETED or not is_well_formed(sink):
        return
    if sink.incarnation and sink.incarnation != live.row.incarnation:
        return
    live.complete(turn, sink.notification, sink.completion_id, command.notification)
    lifecycle.settle(turn, live)

"""Finds holders that wait for their own permits by way of others, and ends one of the waits with a failure.

::

    limit ──▶ holder ── calls ──▶ callee, in an inbox ──▶ the object's holder ── waits for ──▶ limit

One message walks from a limit to everything that its holders wait for, through all partitions. It is dropped at the
first node that could go on by itself: one that runs, sleeps, awaits a signal or has a timeout. If there is no such node
and the walk has come back to the limit, nothing in it can ever go on. That needs no snapshot, because a node that waits
only for blocked ones stays blocked, and each visit confirms the edge by which it came.

A limit is searched only while it has holders and waiters, and only for a while after one of them has begun to wait.
"""

from __future__ import annotations

from collections.abc import Iterator

from msgspec.structs import replace

from holdfast_partition_processor.machine.context import ApplyContext
from holdfast_partition_processor.machine.invocation import lifecycle
from holdfast_partition_processor.machine.invocation.queries import callee_of
from holdfast_partition_processor.machine.invocation.update import InvocationUpdate, load
from holdfast_partition_processor.machine.journal.validation import RULES, attached_id
from holdfast_partition_processor.machine.limits import holders, holds
from holdfast_partition_processor.machine.limits.limit_queue import waiter_key
from holdfast_partition_processor.machine.objects import locks
from holdfast_partition_processor.model import command as c
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.ids import limit_id
from holdfast_partition_processor.model.invocation import Invocation, Status
from holdfast_partition_processor.model.limits.gathering import MemberPhase
from holdfast_partition_processor.model.limits.hold import Node, NodeKind, Victim
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.journal.framing import HEADER, HEADER_BYTES, SIGNAL_CANCEL, MessageType
from holdfast_proto.names.identifiers import INVOCATION_ID_BYTES
from holdfast_proto.names.namespaces import local_name

NODES_MAX = 500
"""A search that meets more is dropped, since its message lists them all."""
ENTRIES_MAX = 10_000
"""An invocation with a longer journal is not examined, and counts as able to go on."""


def on_timer(context: ApplyContext, limit: bytes, due_ms: int) -> None:
    """Begin a search from a limit, and plan the next."""
    state = context.storage.get(t.LIMITS, b"", limit)
    if state is None or state.search_ms != due_ms:
        return
    state, is_contended = replace(state, search_ms=0), bool(state.waiting and state.held)
    if is_contended and context.now_ms < state.searches_until_ms:
        state = holders.with_next_search(context, limit, state)
    context.storage.put(t.LIMITS, b"", limit, state)
    if is_contended and (found := _holders(context, limit)):
        context.send(c.FindDeadlock(found[0].id, state.name, tuple(found)))


def apply_find_deadlock(context: ApplyContext, search: c.FindDeadlock) -> None:
    if not search.ahead:
        state = context.storage.get(t.LIMITS, b"", search.id)
        if state is not None and state.waiting and state.held:
            context.storage.put(t.LIMITS, b"", search.id, holders.plan_searches(context, search.id, state))
        return
    node, *ahead = search.ahead
    if any(len(each.id) != INVOCATION_ID_BYTES for each in (*search.ahead, search.victim or node)):
        return  # A log may hold any command.
    update = load(context, node.id) if node.kind is NodeKind.INVOCATION else None
    awaited, seen = _awaited(context, node, update), (*search.seen, node)
    ahead += [each for each in dict.fromkeys(awaited) if each not in seen and each not in ahead]
    if not awaited or len(seen) + len(ahead) > NODES_MAX:
        return
    victims = [] if update is None else list(_victims(update.row, awaited))
    victim = max(victims if search.victim is None else [*victims, search.victim], default=None)
    if ahead:
        context.send(c.FindDeadlock(ahead[0].id, search.limit, tuple(ahead), seen, victim))
    elif victim is not None and any(each.id == limit_id(search.limit) for each in seen):
        context.send(c.EndDeadlock(victim.id, search.limit, victim.since_ms, victim.ticket))


def apply_end_deadlock(context: ApplyContext, command: c.EndDeadlock) -> None:
    update = load(context, command.id)
    if update is None:
        return
    row = update.row
    name = local_name(command.limit)
    cause = f"every holder of the limit {name} waits, through other invocations or limits, for its own permit"
    if command.ticket:
        for hold in [each for each in row.holds if each.is_waiting and each.ticket == command.ticket]:
            failure = c.Failure(
                holds.DEADLOCK, f"the wait for a permit of the limit {local_name(hold.name)} is deadlocked: {cause}"
            )
            holds.fail_wait(context, update, hold, failure)
    elif _is_queued_call(row) and row.status_ms == command.since_ms:
        problem = f"the call of {row.target.local_path} can never start: {cause}"
        lifecycle.finish(context, update, value=None, failure=c.Failure(holds.DEADLOCK, problem))


def _victims(row: Invocation, awaited: list[Node]) -> Iterator[Victim]:
    if _is_queued_call(row):
        yield Victim(row.status_ms, row.id)
    tickets = {each.number for each in awaited if each.kind is NodeKind.LIMIT}
    yield from (
        Victim(hold.since_ms, row.id, hold.ticket) for hold in row.holds if hold.is_waiting and hold.ticket in tickets
    )


def _is_queued_call(row: Invocation) -> bool:
    """Return whether it was called under a hold and has done nothing yet, so that it can simply fail."""
    is_in_batch = row.membership is not None and row.membership.phase is MemberPhase.IN_BATCH
    return row.is_under_holds and not (row.has_started or is_in_batch) and row.status is not Status.COMPLETED


def _awaited(context: ApplyContext, node: Node, update: InvocationUpdate | None) -> list[Node]:
    """Return all that a node waits for, or nothing if it could go on without any of them."""
    match node.kind:
        case NodeKind.INVOCATION:
            return [] if update is None else _awaited_by_invocation(context, update)
        case NodeKind.HOLDER:
            return _awaited_by_hold(context, node)
        case NodeKind.LIMIT:
            position = context.storage.get(t.LIMIT_POSITIONS, node.id, waiter_key(node.waiter, node.number))
            return [] if position is None else _holders(context, node.id)
        case NodeKind.GATHERING:
            row = context.storage.get(t.GATHERINGS, b"", node.id)
            if row is None or row.running is None or row.waiting is None or row.waiting.id != node.waiter:
                return []
            return [] if row.timer_ms else [Node(NodeKind.INVOCATION, row.running.id)]


def _holders(context: ApplyContext, limit: bytes) -> list[Node]:
    """Return the holders of a limit whose queue can move only when one of them releases its permit."""
    state = context.storage.get(t.LIMITS, b"", limit)
    first = [waiter for _, waiter in context.storage.scan(t.LIMIT_QUEUE, limit, limit=1)]
    if state is None or not first or state.used > NODES_MAX:
        return []
    is_full = state.limit.at_once is not None and state.used >= state.limit.at_once
    lacks_index = first[0].hold is not None and holders.free_index(state, first[0].hold) is None
    found = [
        Node(NodeKind.HOLDER, each.id, number=each.ticket) for _, each in context.storage.scan(t.LIMIT_HOLDERS, limit)
    ]
    return found if (is_full or lacks_index) and len(found) == state.used else []


def _awaited_by_hold(context: ApplyContext, node: Node) -> list[Node]:
    for _, left in context.storage.scan(t.LEFT_HOLDS, node.id):
        if left.hold.ticket == node.number and not left.hold.lender:
            return [Node(NodeKind.INVOCATION, callee) for callee in left.hold.callees]
    update = load(context, node.id)
    own = () if update is None else update.row.holds
    is_held = any(each.ticket == node.number and each.index is not None and not each.awaited for each in own)
    return [Node(NodeKind.INVOCATION, node.id)] if is_held else []


def _awaited_by_invocation(context: ApplyContext, update: InvocationUpdate) -> list[Node]:
    row, member = update.row, update.row.membership
    match row.status:
        case Status.SCHEDULED if member is not None and member.phase is MemberPhase.IN_BATCH:
            return [Node(NodeKind.INVOCATION, member.other)]
        case Status.SCHEDULED if member is not None:
            return [Node(NodeKind.GATHERING, member.gathering, row.id)]
        case Status.INBOXED if row.target.type is c.HandlerType.EXCLUSIVE:
            holder = locks.holder(context, row.target)
            return [Node(NodeKind.INVOCATION, holder)] if holder else []
        case Status.LIMITED if row.flow is not None and row.permits_held < len(row.flow.uses) and not row.may_expire:
            return [Node(NodeKind.LIMIT, limit_id(row.flow.uses[row.permits_held].name), row.id)]
        case Status.SUSPENDED if row.waiting is not None:
            waiting = row.waiting
            if waiting.tree or waiting.named_signals or any(each != SIGNAL_CANCEL for each in waiting.signals):
                return []
            return _awaited_commands(context, update, frozenset(waiting.completions))
        case Status.INVOKED if any(step.waits_since_ms for step in row.steps):  # Such a handler is never suspended.
            is_quiet = context.now_ms - row.modified_ms >= holders.SEARCH_INTERVAL_MS
            return _awaited_commands(context, update, numbers=None) if is_quiet else []
        case _:
            return []


def _awaited_commands(context: ApplyContext, update: InvocationUpdate, numbers: frozenset[int] | None) -> list[Node]:
    """Return what the commands with these completion ids wait for; by default, all that have no result."""
    if update.length > ENTRIES_MAX:
        return []
    found: list[Node] = []
    for _, frame in list(context.storage.scan(t.JOURNAL, update.sub, t.number_key(1))):
        code = HEADER.unpack_from(frame.raw)[0]
        rule = RULES.get(code)
        if rule is None or "result_completion_id" not in rule.completions:
            continue
        message = rule.message.FromString(frame.raw[HEADER_BYTES:])
        number: int = getattr(message, "result_completion_id")  # noqa: B009 - a field of only some messages
        if (numbers is None or number in numbers) and not update.is_completed(context, number):
            if (node := _awaited_by_command(context, update, code, message, number)) is None:
                return []
            found.append(node)
    return found if numbers is None or len(found) == len(numbers) else []


def _awaited_by_command(
    context: ApplyContext, update: InvocationUpdate, code: int, message: object, number: int
) -> Node | None:
    if isinstance(message, pb.CallCommandMessage):
        callee = callee_of(context.storage, update.id, message.invocation_id_notification_idx)
        return None if callee is None else Node(NodeKind.INVOCATION, callee)
    if isinstance(message, pb.AttachInvocationCommandMessage):
        return Node(NodeKind.INVOCATION, attached_id("AttachInvocation", message, update.row.target.namespace))
    if code == MessageType.ACQUIRE_PERMIT:
        for hold in update.row.holds:
            if hold.number == number and hold.is_waiting and not hold.expires_ms:
                return Node(NodeKind.LIMIT, limit_id(hold.name), update.id, hold.ticket)
    for step in update.steps:
        if step.step == number and step.waits_since_ms:
            return Node(NodeKind.LIMIT, limit_id(step.name), update.id, number)
    return None

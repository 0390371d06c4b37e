"""The condition that a suspended invocation waits for, and its evaluation.

Normally any one of the listed notifications ends the suspension. With version 7 of the protocol an endpoint may combine
them in a tree of futures, as `Promise.all` does::

    first completed ─┬─ signal 1 (a cancellation)
                     └─ all succeeded or first failed ─┬─ completion 2
                                                       └─ completion 4

Notifications that have arrived are removed from the tree, so each new one is compared only with the missing ones.

A completion counts once its notification is stored. A signal may be sent several times, and each one is consumed once.
A signal that was replayed to the suspending attempt does not count, because the handler has consumed it, or it would
not be waiting. For example, a handler that catches its cancellation lists signal 1 in every later suspension, and
counting the old signal would wake it for ever.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import NamedTuple

from msgspec.structs import replace

from holdfast_partition_processor.machine.context import ApplyContext
from holdfast_partition_processor.machine.invocation.update import InvocationUpdate
from holdfast_partition_processor.machine.journal.notification import (
    completion_key,
    is_completion,
    named_signal_key,
    promise_key,
    signal_key,
)
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.cluster.release import AWAITED_SIGNALS_FORMAT
from holdfast_partition_processor.model.frame_body import InvalidCommand, InvalidFrame, decode
from holdfast_partition_processor.model.invocation import Combination, Expected, Invocation, Status, Waiting
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.features.mistyped_messages import EXPECTED_BYTES_MAX
from holdfast_proto.features.workers import JOURNAL_MISMATCH
from holdfast_proto.features.workflow_messages import UPDATE_SIGNAL
from holdfast_proto.journal.framing import HEADER_BYTES, SIGNAL_CANCEL

DEPTH_MAX = 1_000
NESTED_BYTES_MAX = 64 * 1024 * 1024
"""Maximum total size of all nesting levels. Decoding copies each level out of its parent."""
_COMBINATORS = (pb.ALL_COMPLETED, pb.FIRST_SUCCEEDED_OR_ALL_FAILED, pb.ALL_SUCCEEDED_OR_FIRST_FAILED)
"""The combinators with rules of their own. Any other type completes with its first result."""


_DECISIVE: dict[int, bool] = {pb.FIRST_SUCCEEDED_OR_ALL_FAILED: True, pb.ALL_SUCCEEDED_OR_FIRST_FAILED: False}
"""For each short-circuiting combinator, whether a success (True) or a failure (False) decides it."""


class Result(NamedTuple):
    """The outcome of an awaited notification or of a combination."""

    journal_index: int  # It orders the results by arrival.
    succeeded: bool


class TooDeep(InvalidCommand):
    """A tree of futures exceeds the limits. A retry would send the same tree."""


def parse(body: bytes) -> Waiting:
    """Parse the body of a Suspension frame, or raise InvalidFrame."""
    level, depth, size = [(0, body)], 0, 0
    nodes: list[tuple[int, pb.FutureLevel]] = []  # Each node with the index of its parent.
    while level:
        depth += 1
        size += sum(len(nested) for _, nested in level)
        if depth > DEPTH_MAX:
            raise TooDeep(f"Suspension: futures are nested more than {DEPTH_MAX} deep")
        if size > NESTED_BYTES_MAX + len(body):
            raise TooDeep(f"Suspension: nested futures have more than {NESTED_BYTES_MAX} bytes")
        below: list[tuple[int, bytes]] = []
        for parent, encoded in level:
            node = decode(pb.FutureLevel, "Suspension", encoded)
            below.extend((len(nodes), nested) for nested in node.nested_futures)
            nodes.append((parent, node))
        level = below
    waiting = Waiting(
        tuple(number for _, node in nodes for number in node.waiting_completions),
        tuple(number for _, node in nodes for number in node.waiting_signals),
        tuple(name for _, node in nodes for name in node.waiting_named_signals),
    )
    if waiting == Waiting():
        raise InvalidFrame("Suspension: it names nothing that it waits for")
    if all(node.combinator_type not in _COMBINATORS for _, node in nodes):
        root = nodes[0][1]
        if root.validates_updates or root.expected or root.code_digest:
            validates, expected = root.validates_updates, expected_in(root)
            return replace(waiting, validates_updates=validates, expected=expected, code_digest=root.code_digest)
        return waiting
    tree = tuple(Combination(parent, node.combinator_type, tuple(_keys(node))) for parent, node in nodes)
    return Waiting(waiting.completions, waiting.signals, waiting.named_signals, tree)


def expected_in(node: pb.FutureLevel | pb.Future) -> tuple[Expected, ...]:
    """Return the types with which a handler waits, or none if they exceed their limit."""
    if sum(each.ByteSize() for each in node.expected) > EXPECTED_BYTES_MAX:
        return ()
    return tuple(Expected(_expected_key(each), each.json_schema, each.enforces) for each in node.expected)


def _expected_key(expected: pb.ExpectedValue) -> bytes:
    if expected.HasField("promise"):
        return promise_key(expected.promise)
    return (
        named_signal_key(expected.signal_name) if expected.HasField("signal_name") else signal_key(expected.signal_id)
    )


def _keys(node: pb.FutureLevel) -> Iterator[bytes]:
    yield from map(completion_key, node.waiting_completions)
    yield from map(signal_key, node.waiting_signals)
    yield from map(named_signal_key, node.waiting_named_signals)


def remaining(context: ApplyContext, update: InvocationUpdate, waiting: Waiting) -> Waiting | None:
    """Return the part of ``waiting`` that is not in the journal yet, or None if the invocation can continue."""
    if waiting.tree:
        arrived = {}
        for key in (key for node in waiting.tree for key in node.keys):
            index = context.storage.get(t.COMPLETED_COMMANDS, update.sub, key)
            if index and (is_completion(key) or index >= update.row.replayed):
                frame = context.storage.get(t.JOURNAL, update.sub, index.to_bytes(4, "big"))
                assert frame is not None, "a journal has no gaps"
                arrived[key] = Result(index, _succeeded(frame.raw))
        return _advance(waiting, arrived)
    for number in waiting.completions:
        if update.is_completed(context, number):
            return None
    for key in _signal_keys(waiting):
        index = context.storage.get(t.COMPLETED_COMMANDS, update.sub, key)
        if index and index >= update.row.replayed:
            return None
    return waiting


def remaining_after(waiting: Waiting, keys: list[bytes], frames: list[bytes]) -> Waiting | None:
    """Like `remaining`, but consider only the new notifications ``frames``, which have the given ``keys``."""
    if waiting.tree:
        arrived = enumerate(zip(keys, frames, strict=True))
        return _advance(waiting, {key: Result(index, _succeeded(frame)) for index, (key, frame) in arrived})
    awaited = [completion_key(number) for number in waiting.completions]
    awaited += _signal_keys(waiting)
    return waiting if set(keys).isdisjoint(awaited) else None


def note_awaited(context: ApplyContext, update: InvocationUpdate, signals: tuple[str, ...], digest: int = 0) -> None:
    """Record the named signals that the handler has waited for after its last command. No journal entry shows them."""
    if (signals or update.row.extras is not None) and context.format >= AWAITED_SIGNALS_FORMAT:
        after = update.commands if signals else 0
        update.row = update.row.with_extras(awaited_signals=signals, awaited_after=after, awaited_by=digest)


def forget_awaited(context: ApplyContext, update: InvocationUpdate) -> None:
    """Let the next attempt go on without the waits of the last one."""
    if context.format >= AWAITED_SIGNALS_FORMAT:
        update.row = replace(update.row, waiting=None)
        note_awaited(context, update, ())


def has_skipped_wait(row: Invocation) -> bool:
    """Return whether the invocation stands still because its code has lost a wait that `note_awaited` has recorded."""
    last = row.last_failure
    if last is None or row.status not in (Status.PAUSED, Status.BACKING_OFF) or not row.awaited_by:
        return False
    return last.failure.code == JOURNAL_MISMATCH and last.related_index == row.awaited_after == row.commands


def is_cancelled_meanwhile(context: ApplyContext, update: InvocationUpdate) -> bool:
    """Return whether a cancellation arrived during this attempt, which may not have seen it.

    If so, the next attempt starts immediately although this one failed: a cancellation also ends a back-off.
    """
    index = context.storage.get(t.COMPLETED_COMMANDS, update.sub, signal_key(SIGNAL_CANCEL))
    return index is not None and index >= update.row.replayed


def _signal_keys(waiting: Waiting) -> Iterator[bytes]:
    for index in waiting.signals:
        yield signal_key(index)
    for name in waiting.named_signals:
        yield named_signal_key(name)
    if waiting.validates_updates:
        yield named_signal_key(UPDATE_SIGNAL)


def _succeeded(frame: bytes) -> bool:
    return not pb.Notification.FromString(frame[HEADER_BYTES:]).HasField("failure")


# ------------------------------------------------------------ trees


def _advance(waiting: Waiting, arrived: Mapping[bytes, Result]) -> Waiting | None:
    """Remove the ``arrived`` notifications from a tree. Return None if its root is complete.

    A node follows its parent in the tuple, so a backward pass evaluates each node after its children.
    """
    tree = waiting.tree
    results: list[list[Result]] = [[] for _ in tree]
    pending = [len(node.keys) for node in tree]
    left: dict[int, Combination] = {}
    for number in range(len(tree) - 1, -1, -1):
        node = tree[number]
        if not arrived.keys().isdisjoint(node.keys):
            results[number] += [arrived[key] for key in node.keys if key in arrived]
            node = Combination(node.parent, node.type, tuple(key for key in node.keys if key not in arrived))
            pending[number] += len(node.keys) - len(tree[number].keys)
        result = _result(node.type, results[number], pending[number])
        if result is None:
            left[number] = node
            if number:
                pending[node.parent] += 1
        elif number:
            results[node.parent].append(result)
        else:
            return None
    return Waiting(
        tuple(number for number in waiting.completions if completion_key(number) not in arrived),
        tuple(number for number in waiting.signals if signal_key(number) not in arrived),
        tuple(name for name in waiting.named_signals if named_signal_key(name) not in arrived),
        _compact(left),
    )


def _result(type_: int, results: list[Result], pending: int) -> Result | None:
    """Return the result of a combination, or None while it is pending.

    A race is decided by the result that arrived first, even if others are present. The handler sees them in that order,
    and would otherwise suspend again.
    """
    if type_ not in _COMBINATORS:
        return min(results, default=None)
    decisive = _DECISIVE.get(type_)
    early = min((result for result in results if result.succeeded is decisive), default=None)
    if early is not None or pending:
        return early
    return Result(max((result.journal_index for result in results), default=0), decisive is not True)


def _compact(left: Mapping[int, Combination]) -> tuple[Combination, ...]:
    """Renumber the pending nodes, and drop those whose parent is complete."""
    new_indexes: dict[int, int] = {}
    tree: list[Combination] = []
    for number in sorted(left):
        node = left[number]
        if not number or node.parent in new_indexes:
            new_indexes[number] = len(tree)
            tree.append(Combination(new_indexes.get(node.parent, 0), node.type, node.keys))
    return tuple(tree)

"""What a suspended invocation waits for, and when that is there.

As a rule any one of the things listed ends the suspension. An endpoint that speaks version 7 of the protocol may
combine them, as `Promise.all` does, in a tree of futures::

    first completed ─┬─ signal 1 (a cancellation)
                     └─ all succeeded or first failed ─┬─ completion 2
                                                       └─ completion 4

What has come is taken out of the tree, so each notification is compared with what is still missing only.

A completion is there once its notification is stored. A signal may be sent more than once, and each is taken once: one
that the endpoint got with the start of the attempt that now suspends was taken by it, otherwise it would not wait. (A
handler that catches its cancellation goes on to list signal 1 in every suspension; to count the old one would run it
again for ever.)
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import NamedTuple

from holdfast_partition_processor.machine.context import ApplyContext
from holdfast_partition_processor.machine.invocation.update import InvocationUpdate
from holdfast_partition_processor.machine.journal.notification import (
    completion_key,
    is_completion,
    named_signal_key,
    signal_key,
)
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.frame_body import InvalidFrame, decode
from holdfast_partition_processor.model.invocation import Combination, Waiting
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.framing import HEADER_BYTES, SIGNAL_CANCEL

DEPTH_MAX = 1_000
NESTED_BYTES_MAX = 64 * 1024 * 1024
"""Of all levels together: each is copied out of the one above it."""
_KNOWN = (pb.ALL_COMPLETED, pb.FIRST_SUCCEEDED_OR_ALL_FAILED, pb.ALL_SUCCEEDED_OR_FIRST_FAILED)
"""All others mean: the first that completes."""


_DECISIVE: dict[int, bool] = {pb.FIRST_SUCCEEDED_OR_ALL_FAILED: True, pb.ALL_SUCCEEDED_OR_FIRST_FAILED: False}
"""The kind of result that needs no other."""


class Result(NamedTuple):
    """Of something that is waited for."""

    place: int  # when it came: place in the journal
    good: bool


class TooDeep(InvalidFrame):
    """To try again would lead to the same."""


def parse(body: bytes) -> Waiting:
    """Raises InvalidFrame."""
    level, depth, size = [(0, body)], 0, 0
    nodes: list[tuple[int, pb.FutureLevel]] = []  # with the place of the one that each is nested in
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
    if all(node.combinator_type not in _KNOWN for _, node in nodes):
        return waiting
    tree = tuple(Combination(parent, node.combinator_type, tuple(_keys(node))) for parent, node in nodes)
    return Waiting(waiting.completions, waiting.signals, waiting.named_signals, tree)


def _keys(node: pb.FutureLevel) -> Iterator[bytes]:
    yield from map(completion_key, node.waiting_completions)
    yield from map(signal_key, node.waiting_signals)
    yield from map(named_signal_key, node.waiting_named_signals)


def left_of(context: ApplyContext, update: InvocationUpdate, waiting: Waiting) -> Waiting | None:
    """What is not stored yet; None when that is no reason to wait any longer."""
    if waiting.tree:
        came = {}
        for key in (key for node in waiting.tree for key in node.keys):
            index = context.storage.get(t.COMPLETED_COMMANDS, update.sub, key)
            if index is not None and (is_completion(key) or index >= update.row.replayed):
                frame = context.storage.get(t.JOURNAL, update.sub, index.to_bytes(4, "big"))
                assert frame is not None, "a journal has no gaps"
                came[key] = Result(index, _succeeded(frame.raw))
        return _advance(waiting, came)
    for number in waiting.completions:
        if update.is_completed(context, number):
            return None
    for key in _signal_keys(waiting):
        index = context.storage.get(t.COMPLETED_COMMANDS, update.sub, key)
        if index is not None and index >= update.row.replayed:
            return None
    return waiting


def left_after(waiting: Waiting, keys: list[bytes], frames: list[bytes]) -> Waiting | None:
    """The same when the notifications ``frames`` have come, which have these ``keys``."""
    if waiting.tree:
        came = enumerate(zip(keys, frames, strict=True))
        return _advance(waiting, {key: Result(index, _succeeded(frame)) for index, (key, frame) in came})
    awaited = [completion_key(number) for number in waiting.completions]
    awaited += _signal_keys(waiting)
    return waiting if set(keys).isdisjoint(awaited) else None


def is_cancelled_meanwhile(context: ApplyContext, update: InvocationUpdate) -> bool:
    """Has it been cancelled while this attempt ran, which may not have seen it? Then one more attempt begins at once,
    though this one failed: a cancellation ends every wait, the one for a retry too."""
    index = context.storage.get(t.COMPLETED_COMMANDS, update.sub, signal_key(SIGNAL_CANCEL))
    return index is not None and index >= update.row.replayed


def _signal_keys(waiting: Waiting) -> Iterator[bytes]:
    for index in waiting.signals:
        yield signal_key(index)
    for name in waiting.named_signals:
        yield named_signal_key(name)


def _succeeded(frame: bytes) -> bool:
    return not pb.Notification.FromString(frame[HEADER_BYTES:]).HasField("failure")


# ------------------------------------------------------------ trees


def _advance(waiting: Waiting, came: Mapping[bytes, Result]) -> Waiting | None:
    """``came``: what is there now. A node stands behind the one that it is nested in, so from the end each is judged
    when all that it combines is."""
    tree = waiting.tree
    results: list[list[Result]] = [[] for _ in tree]
    open_ = [len(node.keys) for node in tree]
    left: dict[int, Combination] = {}
    for number in range(len(tree) - 1, -1, -1):
        node = tree[number]
        if not came.keys().isdisjoint(node.keys):
            results[number] += [came[key] for key in node.keys if key in came]
            node = Combination(node.parent, node.type, tuple(key for key in node.keys if key not in came))
            open_[number] += len(node.keys) - len(tree[number].keys)
        result = _result(node.type, results[number], open_[number])
        if result is None:
            left[number] = node
            if number:
                open_[node.parent] += 1
        elif number:
            results[node.parent].append(result)
        else:
            return None
    return Waiting(
        tuple(number for number in waiting.completions if completion_key(number) not in came),
        tuple(number for number in waiting.signals if signal_key(number) not in came),
        tuple(name for name in waiting.named_signals if named_signal_key(name) not in came),
        _closed_up(left),
    )


def _result(type_: int, results: list[Result], open_: int) -> Result | None:
    """Of a combination; None while it is open. A race is decided by what came first, whatever is there by now: the
    handler sees it in that order, and would wait again."""
    if type_ not in _KNOWN:
        return min(results, default=None)
    decisive = _DECISIVE.get(type_)
    early = min((result for result in results if result.good is decisive), default=None)
    if early is not None or open_:
        return early
    return Result(max((result.place for result in results), default=0), decisive is not True)


def _closed_up(left: Mapping[int, Combination]) -> tuple[Combination, ...]:
    """The nodes that are open, in new places. What hangs below one that is over is over with it."""
    places: dict[int, int] = {}
    tree: list[Combination] = []
    for number in sorted(left):
        node = left[number]
        if not number or node.parent in places:
            places[number] = len(tree)
            tree.append(Combination(places.get(node.parent, 0), node.type, node.keys))
    return tuple(tree)

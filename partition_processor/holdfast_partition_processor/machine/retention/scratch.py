"""Claims on scratch folders, which keep an app's temporary blobs from being swept.

An invocation has at most one claim, which never changes and lasts as long as its row. It passes the claim to all that
it starts in its namespace. ATTRIBUTES indexes the claims under a name that no attribute can have.

A claim moves between partitions, so asking one after the other could miss it. `unclaimed` therefore takes two surveys
of all partitions. Suppose that a claim exists at some moment between them, in a row or in an outbox. Either that
partition had it in the first survey, or it has stored a claimant since, which its counter of new claims shows.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import islice
from zlib import crc32

import msgspec

from holdfast_partition_processor.machine.context import ApplyContext
from holdfast_partition_processor.machine.invocation.update import InvocationUpdate
from holdfast_partition_processor.model import command as c
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.cluster.history import HISTORY_START
from holdfast_partition_processor.model.cluster.pause import paused_since_ms
from holdfast_partition_processor.model.frame_body import InvalidFrame
from holdfast_partition_processor.model.invocation import Invocation, Status
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.names.scratch import parse_folder

INDEX_NAME = "=scratch"
COUNTERS = 256
"""Folders share the counters of new claims. With a single one, no survey of a busy cluster would prove anything."""
OUTBOX_MESSAGES_MAX = 10_000
"""A survey reads the outbox on the event loop. One with more messages counts as stuck."""


def check(name: str, message: pb.UseScratchCommandMessage) -> None:
    if parse_folder(message.folder) is None:
        raise InvalidFrame(f"{name}: {message.folder[:200]!r} is not the name of a scratch folder")


def use(
    context: ApplyContext, update: InvocationUpdate, frame: c.StoredFrame, message: pb.UseScratchCommandMessage
) -> None:
    """Append a UseScratch command, and record its claim unless the invocation has one."""
    if not update.row.scratch:
        folder = parse_folder(message.folder)
        if folder is None or (folder.origin, folder.namespace) != (update.id, update.row.target.namespace):
            raise InvalidFrame(f"UseScratch: {message.folder} is the folder of another invocation")
        update.row = claiming(context, update.row, message.folder)
    update.append_command(context, frame.type, frame.body)


def passed_on(row: Invocation, target: c.Target) -> str:
    """Return the claim for an invocation of ``target`` that ``row`` starts."""
    folder = "" if row.extras is None else row.extras.scratch
    return folder if folder and target.namespace == row.target.namespace else ""


def claiming(context: ApplyContext, row: Invocation, folder: str) -> Invocation:
    """Index a claim, if ``folder`` is not empty. Return the row with it, for the caller to store."""
    if not folder:
        return row
    context.storage.put(t.ATTRIBUTES, _group(folder), t.sortable_id(row.id), b"")
    context.next_number(_counter(folder))
    return row.with_extras(scratch=folder)


def release(context: ApplyContext, row: Invocation) -> None:
    if row.scratch:
        context.storage.delete(t.ATTRIBUTES, _group(row.scratch), t.sortable_id(row.id))


def _group(folder: str) -> bytes:
    return t.attribute_group(INDEX_NAME, folder)


def _counter(folder: str) -> bytes:
    return b"scratch claims %d" % (crc32(folder.encode()) % COUNTERS)


class Survey(msgspec.Struct, frozen=True):
    """What one partition knows about some folders at one moment."""

    claimants: dict[str, bytes]
    """For each claimed folder, the id of one claimant."""
    counters: dict[str, int]
    history: int
    problem: str
    """Why nothing may be concluded from it; usually empty."""


def survey(storage: t.TableReader, folders: Sequence[str]) -> Survey:
    messages = list(islice(_claims_in_outbox(storage), OUTBOX_MESSAGES_MAX + 1))
    in_transit = dict(messages)
    problem = "is paused" if paused_since_ms(storage) is not None else ""
    if len(messages) > OUTBOX_MESSAGES_MAX:
        problem = f"has more than {OUTBOX_MESSAGES_MAX:,} messages that other partitions have not taken"
    return Survey(
        claimants={each: id for each in folders if (id := _claimant(storage, each) or in_transit.get(each))},
        counters={each: storage.get(t.META, b"", _counter(each)) or 0 for each in folders},
        history=storage.get(t.META, b"", HISTORY_START) or 0,
        problem=problem,
    )


def _claims_in_outbox(storage: t.TableReader) -> Iterator[tuple[str, bytes]]:
    """Yield each message's claim, which may be empty, and the invocation that gets it."""
    for target in storage.scan_groups(t.OUTBOX, b""):
        for _, message in storage.scan(t.OUTBOX, target):
            call = message.start if type(message) is c.NotifySignal else message
            yield (call.scratch, call.id) if type(call) is c.Invoke else ("", b"")


def _claimant(storage: t.TableReader, folder: str) -> bytes | None:
    for sub, _ in storage.scan(t.ATTRIBUTES, _group(folder), b"", 1):
        return t.from_sortable_id(sub)
    return _future_claimant(storage, folder)


def _future_claimant(storage: t.TableReader, folder: str) -> bytes | None:
    """A step does not wait until the commands before it are durable, so its files may exist before the claim does."""
    parsed = parse_folder(folder)
    row = None if parsed is None else storage.get(t.INVOCATIONS, b"", t.sortable_id(parsed.origin))
    return row.id if row is not None and row.status is not Status.COMPLETED and not row.scratch else None


def unclaimed(folders: Sequence[str], first: Sequence[Survey], second: Sequence[Survey]) -> list[str]:
    """Return the folders that provably have no claim. The ``second`` surveys began after all ``first`` ones."""
    pairs = list(zip(first, second, strict=True))
    return [
        folder
        for folder in folders
        if all(folder not in one.claimants and one.counters[folder] == two.counters[folder] for one, two in pairs)
    ]

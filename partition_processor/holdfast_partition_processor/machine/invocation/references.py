"""References: the ids of callees, random values and awakeable ids, which handlers give to other systems.

Work that is repeated after a restore or a recovery must get the references that it had before, and different work must
never share one. So they depend on no log index and no clock, only on these::

    the invocation's id ───┬─▶ random seed, awakeable ids
    the number of its run  │
    its checkpoints        └─▶ call seed, with the calling task, the call's number there and its handler ─▶ callee's id

A *run* is one use of a workflow key or an idempotency key. All runs of a key have the same invocation id, so a
partition counts them in RUN_COUNTS when it purges them. A row of that table holds the keys whose ids start alike::

    | floor u32 | part of an id, 6 bytes | day u16 | runs u32 | part of an id | day | runs | ...      oldest first

A key without an entry has had at most ``floor`` runs, and counts as having had that many. An old entry is dropped by
raising the floor to its count. That bounds the table, and no number is ever used twice for a key. The price is that
a row's floor rises about once in `COUNT_RETENTION_DAYS`: a first run that starts between that moment and a disaster,
which is restored to before that moment, gets other references when it is repeated.
"""

from __future__ import annotations

from hashlib import blake2b
from struct import Struct

from msgspec.structs import replace

from holdfast_partition_processor.machine.context import ApplyContext
from holdfast_partition_processor.machine.invocation.update import InvocationUpdate
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.cluster.history import HISTORY_START
from holdfast_partition_processor.model.cluster.release import STABLE_REFERENCES_FORMAT
from holdfast_partition_processor.model.command import FIRST_FORMAT, Target
from holdfast_partition_processor.model.ids import PARTITION_KEY_BYTES, callee_fresh_id, derived_fresh_id
from holdfast_partition_processor.model.invocation import Invocation, Reset
from holdfast_proto import endpoint_pb2 as ep
from holdfast_proto.names.identifiers import renewed_seed, seed_of

FIRST_RUN = 1
LOCAL_CALLS_MAX = 8
"""This many calls without a key run in the caller's partition, which is cheapest. Later calls are spread over all
partitions, since a handler that makes many may want them to run in parallel.
"""
LOCAL_COMPLETION_ID_MAX = 2 * LOCAL_CALLS_MAX
"""The same limit for an invocation without a call seed. A call takes two completion ids."""
COUNT_RETENTION_DAYS = 90
"""How long a key keeps its own entry. A longer time makes a floor rise more rarely, and the table larger."""
FLOOR_PAUSE_DAYS = 7
"""No floor rises for this long after a restore or a recovery, while clients send the lost work again."""
AWAKEABLES_PER_RUN = 1 << 20
AWAKEABLE_RANGES = 1 << 11
"""Each run numbers its awakeables in a range of its own, so that a late answer to an earlier run completes nothing.
Together the ranges take the lower half of the 32-bit indexes. The SDK's concurrent tasks draw from the upper half."""

_DAY_MS = 86_400_000
_DAY_MAX, _RUNS_MAX = 0xFFFF, 0xFFFF_FFFF
_FLOOR, _ENTRY = Struct(">I"), Struct(">6sHI")
_EMPTY_ROW = _FLOOR.pack(0)
_TASK = b"task "
_TASK_RANK_SHIFT = 48

# ------------------------------------------------------------ runs of a key


def next_run(context: ApplyContext, invocation_id: bytes) -> int:
    """Return the number of the run that starts now under this id, which is the hash of a key."""
    sub, part = _place(invocation_id)
    counts = context.storage.get(t.RUN_COUNTS, b"", sub)
    return FIRST_RUN if counts is None else _runs(counts, _find(counts, part)) + 1


def as_later_run(row: Invocation, run: int) -> Invocation:
    """Return a new invocation's row with the references of a run that is not the first of its key."""
    seed = _seed(row.id + b"run", run)
    awakeables = (run - FIRST_RUN) % AWAKEABLE_RANGES * AWAKEABLES_PER_RUN
    return replace(row, call_seed=seed, random_seed=seed, awakeables=awakeables)


def count_run(context: ApplyContext, invocation_id: bytes) -> None:
    """Record that a run of a key is purged, so that the next one gets other references."""
    sub, part = _place(invocation_id)
    counts = context.storage.get(t.RUN_COUNTS, b"", sub) or _EMPTY_ROW
    position = _find(counts, part)
    runs = min(_runs(counts, position) + 1, _RUNS_MAX)
    if position:
        counts = counts[:position] + counts[position + _ENTRY.size :]
    today = min(context.now_ms // _DAY_MS, _DAY_MAX)
    counts = _without_old_entries(context, counts, today) + _ENTRY.pack(part, today, runs)
    context.storage.put(t.RUN_COUNTS, b"", sub, counts)


def _place(invocation_id: bytes) -> tuple[bytes, bytes]:
    """Return the sub of a key's row, and the part of the id in its entry.

    There are 2**18 rows: enough to keep each small, and few enough that each is written again, which trims it."""
    return invocation_id[8:10] + bytes((invocation_id[10] & 0xC0,)), invocation_id[11:17]


def _find(counts: bytes, part: bytes) -> int:
    """Return the position of a key's entry in its row, or 0 if it has none."""
    position = counts.find(part, _FLOOR.size)
    while position > 0 and (position - _FLOOR.size) % _ENTRY.size:
        position = counts.find(part, position + 1)
    return max(position, 0)


def _runs(counts: bytes, position: int) -> int:
    """Return the count of the entry at ``position``, or the floor if that is 0."""
    runs: int = _ENTRY.unpack_from(counts, position)[2] if position else _FLOOR.unpack_from(counts)[0]
    return runs


def _without_old_entries(context: ApplyContext, counts: bytes, today: int) -> bytes:
    floor, position = _runs(counts, 0), _FLOOR.size
    while position < len(counts):
        _, day, runs = _ENTRY.unpack_from(counts, position)
        if today - day <= COUNT_RETENTION_DAYS:
            break
        floor, position = max(floor, runs), position + _ENTRY.size
    if position == _FLOOR.size:
        return counts
    if context.now_ms < (context.storage.get(t.META, b"", HISTORY_START) or 0) + FLOOR_PAUSE_DAYS * _DAY_MS:
        return counts
    return _FLOOR.pack(floor) + counts[position:]


# ------------------------------------------------------------ resets


def next_awakeables(row: Invocation) -> int:
    """Return the start of the range for the awakeables that the invocation creates after its next reset."""
    used = [each.awakeables for each in row.resets[-1:] if each.checkpoints == row.checkpoints] or [row.awakeables]
    return (used[0] // AWAKEABLES_PER_RUN + 1) % AWAKEABLE_RANGES * AWAKEABLES_PER_RUN


def reset_point(row: Invocation, reset: Reset) -> ep.ResetPoint | None:
    """Return what the SDK must know about a reset; None if a checkpoint has replaced the journal since."""
    if reset.checkpoints != row.checkpoints:
        return None
    return ep.ResetPoint(
        commands=reset.commands,
        awakeables=reset.awakeables,
        renews=reset.renews,
        standing_steps=reset.standing_steps,
        previous_seed=reset.previous_seed,
    )


def reset_points(row: Invocation) -> list[ep.ResetPoint]:
    return [point for each in row.resets if (point := reset_point(row, each)) is not None]


def after_reset(old: Invocation, new: Invocation) -> Invocation:
    """Return the row of a run that its last reset has begun, with a seed that gives its new calls new ids.

    The SDK renews random values and awakeables where the kept commands end; see `Reset`. If none is kept, the row does
    that too, which works for any SDK.
    """
    reset = new.resets[-1]
    seed = _seed(old.id + b"reset %d" % len(new.resets), old.call_seed or old.incarnation)
    if reset.commands:
        return replace(new, call_seed=seed)
    return replace(
        new, call_seed=seed, random_seed=seed if reset.renews else new.random_seed, awakeables=reset.awakeables
    )


# ------------------------------------------------------------ checkpoints and calls


def after_checkpoint(context: ApplyContext, row: Invocation) -> Invocation:
    """Return the row with new seeds, so that the handler does not repeat the references that it has generated."""
    if context.format < STABLE_REFERENCES_FORMAT:
        return replace(row, random_seed=_seed(row.id, context.index))
    renewal = max((number for number, point in enumerate(reset_points(row), 1) if point.renews), default=0)
    names = renewed_seed(row.name_seed or row.random_seed or seed_of(row.id), renewal)
    seed = _seed(row.id + b"seed", row.call_seed) if row.call_seed else _seed(row.id + b"index", row.incarnation)
    return replace(row, call_seed=seed, random_seed=seed, calls=0).with_extras(name_seed=names)


def next_fresh_id(
    context: ApplyContext, update: InvocationUpdate, target: Target, completion_id: int, task: int
) -> bytes:
    """Count a call by the handler's ``task``, and return the fresh bytes for its callee's id.

    Each task has its own count, because the order in which concurrent tasks proceed differs when work is repeated.
    The node counts, so that ids are unique whatever an app sends as ``task``.
    """
    row = update.row
    if not row.call_seed:
        fresh = derived_fresh_id(row.id, completion_id, row.incarnation)
        is_local = context.format > FIRST_FORMAT and completion_id <= LOCAL_COMPLETION_ID_MAX
    else:
        if task:
            key = _TASK + task.to_bytes(8, "big")
            number = (context.storage.get(t.COMPLETED_COMMANDS, update.sub, key) or 0) + 1
            context.storage.put(t.COMPLETED_COMMANDS, update.sub, key, number)
        else:
            number = row.calls + 1
            update.row = replace(row, calls=number)
        rank = (task >> _TASK_RANK_SHIFT) + number
        fresh, is_local = callee_fresh_id(row.id, row.call_seed, task, rank, target), rank <= LOCAL_CALLS_MAX
    return row.id[:PARTITION_KEY_BYTES] + fresh[PARTITION_KEY_BYTES:] if is_local else fresh


def _seed(prefix: bytes, number: int) -> int:
    """Return a seed that is not 0, which stands for none."""
    return int.from_bytes(blake2b(prefix + number.to_bytes(8, "big"), digest_size=8).digest(), "big") or 1

"""Multiplies the number of partitions, offline, on the tables of all partitions at a consistent cut.

::

    deliver every message between the parents ─▶ for each parent: copy its rows ─▶ rewrite the few others

With no message in flight, the children inherit no outbox and no numbers from each other. `model.cluster.division` says
where each row goes, and `tables.file_division` copies them. The other two steps are here. They are generators, so that
the caller can write the changes back while they run.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence

from msgspec.structs import replace

from holdfast_partition_processor.machine.jobs import with_outcome
from holdfast_partition_processor.machine.state_machine import StateMachine
from holdfast_partition_processor.model import command as c
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.cluster.division import Family
from holdfast_partition_processor.model.cluster.upgrade import offline_format
from holdfast_partition_processor.model.features.state_list import SEGMENT_ITEMS, item_key, list_id
from holdfast_partition_processor.model.limits.spill import QueueKey
from holdfast_partition_processor.model.operations.job import JobPart, JobProgress

Children = Mapping[int, t.Storage]
"""The tables of one parent's children, by their numbers."""


def deliver_messages(partitions: Sequence[t.Storage], index: int, now_ms: int) -> Iterator[int]:
    """Apply the messages of all outboxes, and those that they cause, as the entries after ``index``.

    Yields each entry's index. A target ignores what it has already, as it does in a running cluster. The actions are
    dropped, since a new leader derives them from the tables.
    """
    machines = [StateMachine(storage, number, len(partitions)) for number, storage in enumerate(partitions)]
    index_before, log_format = None, offline_format(partitions)
    while index != index_before:
        index_before = index
        for source, storage in enumerate(partitions):
            for group in list(storage.scan_groups(t.OUTBOX, b"")):
                for sub, message in storage.scan(t.OUTBOX, group):
                    index += 1
                    ingest = c.Ingest(source, int.from_bytes(sub, "big"), message)
                    machines[int.from_bytes(group, "big")].apply(index, c.Batch(log_format, now_ms, (ingest,)))
                    storage.delete(t.OUTBOX, group, sub)
                    yield index


def rewrite_rows(parent: t.TableReader, family: Family, children: Children) -> Iterator[int]:
    """Write the children's rows of the tables that are not copied. After each, yield the number of its child.

    Raises MisplacedRow.
    """
    for rewrite in dict.fromkeys(_REWRITERS.values()):
        yield from rewrite(parent, family, children)


def _rewrite_list_items(parent: t.TableReader, family: Family, children: Children) -> Iterator[int]:
    """An item's key is a hash that does not reveal its object, so the items are found through their lists."""
    heirs_of = family.heirs(parent, t.LISTS)
    for owner in parent.scan_groups(t.LISTS, b""):
        for name, head in parent.scan(t.LISTS, owner):
            [number] = heirs_of(owner, name)
            for position in range(head.stored - head.stored % SEGMENT_ITEMS, head.end, SEGMENT_ITEMS):
                segment, _ = item_key(list_id(owner, name), position)
                for sub, item in parent.scan(t.LIST_ITEMS, segment):
                    children[number].put(t.LIST_ITEMS, segment, sub, item)
                    yield number


def _rewrite_jobs(parent: t.TableReader, family: Family, children: Children) -> Iterator[int]:
    """Give each child its parent's cut-off. The job's runner learns the number of partitions from them."""
    number = family.children[0]
    for key, job in parent.scan(t.JOBS, b""):
        cutoffs_ms = tuple(cutoff_ms for cutoff_ms in job.cutoffs_ms for _ in range(family.factor))
        children[number].put(t.JOBS, b"", key, replace(job, cutoffs_ms=cutoffs_ms))
        yield number


def _rewrite_job_parts(parent: t.TableReader, family: Family, children: Children) -> Iterator[int]:
    """Give each child a part in the same stage, with the counts of its own items."""
    heirs_of = family.heirs(parent, t.JOB_ITEMS)
    for key, part in parent.scan(t.JOB_PARTS, b""):
        counts = dict.fromkeys(family.children, JobProgress())
        for sub, item in parent.scan(t.JOB_ITEMS, key):
            [number] = heirs_of(key, sub)
            progress = replace(counts[number], total=counts[number].total + 1)
            counts[number] = with_outcome(progress, t.from_sortable_id(sub), item) if item.outcome else progress
        for number, progress in counts.items():
            children[number].put(t.JOB_PARTS, b"", key, JobPart(part.stage, progress))
            yield number


def _rewrite_failure_bytes(parent: t.TableReader, family: Family, children: Children) -> Iterator[int]:
    """Give each child the sum of its own kept failures."""
    heirs_of = family.heirs(parent, t.KEPT_FAILURES)
    totals: Counter[int] = Counter()
    for sub, size in parent.scan(t.KEPT_FAILURES, b""):
        [number] = heirs_of(b"", sub)
        totals[number] += size
    for number, total in totals.items():
        children[number].put(t.KEPT_FAILURE_BYTES, b"", t.ONLY_ROW, total)
        yield number


def _rewrite_queues(parent: t.TableReader, family: Family, children: Children) -> Iterator[int]:
    """Give each child the counts of its own spilled calls. The fairness keys keep their turns."""
    heirs_of = family.heirs(parent, t.QUEUED_CALLS)
    for group, queue in parent.scan(t.QUEUES, b""):
        lengths, keys = Counter[int](), Counter[int]()
        for turn, key in parent.scan(t.QUEUE_TURNS, group):
            shares = Counter(heirs_of(group + key, sub)[0] for sub, _ in parent.scan(t.QUEUED_CALLS, group + key))
            lengths.update(shares)
            keys.update(shares.keys())
            for number, length in shares.items():
                children[number].put(t.QUEUE_KEYS, group, key, QueueKey(length, turn))
                children[number].put(t.QUEUE_TURNS, group, turn, key)
                yield number
        for number, length in lengths.items():
            children[number].put(t.QUEUES, b"", group, replace(queue, length=length, keys=keys[number]))
            yield number


_REWRITERS: dict[str, Callable[[t.TableReader, Family, Children], Iterator[int]]] = {
    t.LIST_ITEMS.name: _rewrite_list_items,
    t.KEPT_FAILURE_BYTES.name: _rewrite_failure_bytes,
    **dict.fromkeys((t.QUEUES.name, t.QUEUE_KEYS.name, t.QUEUE_TURNS.name), _rewrite_queues),
    t.JOBS.name: _rewrite_jobs,
    t.JOB_PARTS.name: _rewrite_job_parts,
}
assert set(_REWRITERS) == {each.name for each in t.ALL_TABLES if each.division is t.Division.REWRITTEN}

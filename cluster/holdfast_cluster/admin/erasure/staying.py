"""Describes what an erasure leaves, and chooses what its record must keep so that a repetition finds that again.

An invocation that stays may have passed the key's values on, so its calls are listed with it. They are never erased,
since nothing records for which key a batch or another key has made a call. A call keeps its caller's id after that
caller is purged, so the record needs only the ids of the callers.
"""

from __future__ import annotations

from collections import defaultdict, deque
from dataclasses import dataclass, field
from typing import NamedTuple

from holdfast_cluster.admin.erasure.documents import LEFT_IDS_MAX
from holdfast_cluster.admin.erasure.extent import NAMED_MAX, Extent
from holdfast_cluster.admin.erasure.found import Found, owner_of
from holdfast_proto.names.identifiers import encode_invocation_id

NOT_SEARCHED = (
    "your databases, with the results of transaction steps in holdfast_transactions, and the outbox",
    "named blobs, and the temporary blobs of invocations that have expired or were purged",
    "apps' logs, nodes' own log output, traces, public logs and sources' topics",
    "work that nothing links to the key, such as a client's call of a service, or a handler that has signalled the key",
    "work whose link to the key has expired or was purged before an erasure has seen it",
    "what the key's callers, the receivers of its signals and events, and other namespaces have passed on",
)
_WITHOUT_JOURNAL = (
    " (the journal is gone; the result, and any idempotency key, attributes and stream, stay until they expire or are "
    "purged without --journal-only)"
)
_GONE = "batches or other invocations that had the key's values, and are gone"
_UNFOLLOWED = "whatever these invocations have called, which is too far from the key to be followed"


@dataclass
class Place:
    """Something that may still have a copy."""

    description: str
    invocations: list[bytes] = field(default_factory=list)
    calls: list[bytes] = field(default_factory=list)
    """What its invocations have started, directly or not."""

    @property
    def text(self) -> str:
        invocations = f": {_first_ids(self.invocations)}" if self.invocations else ""
        calls = f"; their calls, which may also be for other keys: {_first_ids(self.calls)}" if self.calls else ""
        return f"{self.description}{invocations}{calls}"


class Remembered(NamedTuple):
    """The fields of an `Erasure` that are for its repetition."""

    left_ids: tuple[bytes, ...]
    left_callers: tuple[bytes, ...]
    has_left_others: bool


def places_of(extent: Extent) -> list[Place]:
    """Describe where else values may have gone. Invocations with the same description share a place."""
    described = extent.related | extent.kept
    started: dict[bytes, list[bytes]] = defaultdict(list)
    for source, id in extent.passed_on:
        started[source].append(id)
    seen = set(described)

    def take_calls(source: bytes) -> list[bytes]:
        calls: list[bytes] = []
        pending = deque([source])
        while pending:
            if (id := pending.popleft()) in extent.staying and id not in seen:
                calls.append(id)
            seen.add(id)
            pending.extend(started.pop(id, ()))
        return calls

    places: dict[str, Place] = {}
    for id, description in (*extent.kept.items(), *extent.related.items()):
        found = extent.found[id] if id in extent.kept else extent.staying[id]
        text = description if found.has_journal or not extent.is_near(found) else description + _WITHOUT_JOURNAL
        place = places.setdefault(text, Place(text))
        place.invocations.append(id)
        place.calls += take_calls(id)
    orphans = Place(_GONE, calls=[id for source in sorted(extent.followed) for id in take_calls(source)])
    unfollowed = Place(_UNFOLLOWED, sorted(extent.unfollowed & extent.staying.keys()))
    texts = [*extent.surveyed, *_untraceable(extent), *_scratch_folders(extent)]
    further = [each for each in (orphans, unfollowed) if each.invocations or each.calls]
    return [*places.values(), *further, *map(Place, dict.fromkeys(texts))]


def remembered_of(extent: Extent) -> Remembered:
    owner = owner_of(extent.service, extent.key)
    kept = [extent.found[id] for id in extent.kept]
    ids = [*extent.related, *(each.id for each in kept if each.callers_owner != owner)]
    followed: list[Found] = [*kept, *(each for each in extent.staying.values() if each.id in extent.followed)]
    sources = {source for source, id in extent.passed_on if id in extent.staying}
    may_call = {each.id for each in followed if not each.is_completed and extent.is_near(each)}
    callers = sorted(sources | may_call | extent.unfollowed)
    has_others = max(len(ids), len(callers)) > LEFT_IDS_MAX or bool(_untraceable(extent) or _scratch_folders(extent))
    return Remembered(tuple(ids[:LEFT_IDS_MAX]), tuple(callers[:LEFT_IDS_MAX]), has_others)


def _scratch_folders(extent: Extent) -> list[str]:
    folders = sorted({each.scratch for each in extent.invocations if each.scratch})
    return [
        f"temporary blobs, until a sweep; with HOLDFAST_BLOBS set, run `holdfast blobs sweep --now {each}`"
        for each in folders
    ]


def _untraceable(extent: Extent) -> list[str]:
    senders = (each.target.local_path for each in extent.invocations if each.has_sent_values)
    texts = [f"the receivers of what {path} has published for other keys" for path in senders]
    if extent.earlier_erasure:
        texts.append(f"what the erasure {extent.earlier_erasure} has reported, and can't be checked again")
    return texts


def _first_ids(ids: list[bytes]) -> str:
    more = f" and {len(ids) - NAMED_MAX:,} more" if len(ids) > NAMED_MAX else ""
    return " ".join(map(encode_invocation_id, ids[:NAMED_MAX])) + more

"""Decides which of the invocations that were found are a key's to erase, and describes the others.

An erasure changes nothing of another key: a purged invocation takes a workflow's state with it, and would run again if
it were repeated. So these stay, with all that they have called:

* the invocations of other keys, and calls to other namespaces;
* a call of a service that is shared; see `model.operations.erasure` in the partition processor;
* the run of a batch, unless all its items are the key's;
* the subscriber of an event with the same key, unless a client has published that event to one of the key's topics.
"""

from __future__ import annotations

from collections import Counter, defaultdict, deque
from collections.abc import Iterable
from dataclasses import dataclass, field

from holdfast_cluster.admin.erasure.found import Found, owner_of
from holdfast_cluster.admin.erasure.survey import Subject
from holdfast_cluster.core.routing.admin_error import Refused
from holdfast_partition_processor.machine.events.waits import object_receiver
from holdfast_partition_processor.model.features.scope import split as split_scope
from holdfast_partition_processor.model.ids import PARTITION_KEY_BYTES
from holdfast_proto.names.identifiers import encode_invocation_id
from holdfast_proto.names.namespaces import local_name, namespace_of

NAMED_MAX = 5
ELSEWHERE = "invocations in another namespace"


@dataclass
class Extent:
    """What belongs to a key."""

    service: str
    key: str
    has_state: bool = False
    schedules: set[str] = field(default_factory=set)
    found: dict[bytes, Found] = field(default_factory=dict)
    """The invocations that may be the key's."""
    topics: set[str] = field(default_factory=set)
    """The names of the key's topics."""
    levels: list[list[Found]] = field(default_factory=list)
    """Written by `decide`: the invocations to erase. A call is in a later level than its caller."""
    kept: dict[bytes, str] = field(default_factory=dict)
    """Written by `decide`: the descriptions of the invocations in `found` that stay, without their calls."""
    related: dict[bytes, str] = field(default_factory=dict)
    """The descriptions of other invocations that have got values from the key, or have given it some."""
    staying: dict[bytes, Found] = field(default_factory=dict)
    """Those in `related`, and what the invocations that stay have started."""
    followed: set[bytes] = field(default_factory=set)
    """The invocations, existing or not, that are not erased and whose calls were searched for."""
    unfollowed: set[bytes] = field(default_factory=set)
    """Those at which that search has stopped."""
    passed_on: list[tuple[bytes, bytes]] = field(default_factory=list)
    """Pairs of one in `followed` and its call, its batch or its other run."""
    surveyed: list[str] = field(default_factory=list)
    """The descriptions of other rows that stay."""
    earlier_ids: set[bytes] = field(default_factory=set)
    """The `Erasure.left_ids` of the key's latest erasure."""
    earlier_callers: set[bytes] = field(default_factory=set)
    """Its `Erasure.left_callers`."""
    earlier_erasure: str = ""
    """Its id, if it `has_left_others`."""

    @property
    def invocations(self) -> list[Found]:
        return [each for level in self.levels for each in level]

    def is_own(self, found: Found) -> bool:
        return (found.target.service, found.target.key) == (self.service, self.key)

    def is_near(self, found: Found) -> bool:
        return namespace_of(found.target.service) == namespace_of(self.service)

    def subject(self) -> Subject:
        invocations = self.invocations
        events = {name for each in invocations for name in (each.trigger, *each.events) if name}
        receivers = {each.receiver for each in invocations if each.receiver} | {object_receiver(self.service, self.key)}
        ids = frozenset(each.id for each in invocations)
        return Subject(self.service, self.key, ids, frozenset(events | self.topics), frozenset(receivers))

    def add(self, found: Iterable[Found]) -> None:
        """Leave out the calls of an earlier invocation that had the same id as their supposed caller."""
        for each in found:
            caller = self.found.get(each.caller)
            if caller is not None and each.callers_owner and not self.is_own(each) and each.batch != each.id:
                expected = caller.callers_owner, caller.id[:PARTITION_KEY_BYTES], owner_of(self.service, self.key)
                if each.callers_owner not in expected:
                    continue
            self.found[each.id] = each

    def decide(self) -> None:
        """Divide `found` into `levels` and `kept`."""
        while True:
            decision = _Decision(self)
            self.levels, self.kept = decision.levels, decision.kept
            if (topics := self.subject().events) <= self.topics:
                return
            self.topics |= topics  # Their subscribers are the key's too.

    def check_idle(self) -> None:
        """Raise Refused if something still works with the key's values, or would bring them back."""
        if unfinished := [encode_invocation_id(each.id) for each in self.invocations if not each.is_completed]:
            raise Refused(
                f"nothing was erased, because {len(unfinished):,} of the key's invocations and their calls did not end "
                "yet; wait for them, or cancel them. One that may have begun needs its app to undo its work, unless "
                f"you end it with `holdfast invocations kill`: {', '.join(unfinished[:NAMED_MAX])}"
            )
        if self.schedules:
            names = ", ".join(sorted(map(local_name, self.schedules))[:NAMED_MAX])
            raise Refused(f"nothing was erased, because schedules call the key; delete them first: {names}")


class _Decision:
    """Walks down from each invocation whose caller was not found."""

    def __init__(self, extent: Extent) -> None:
        self.levels: list[list[Found]] = []
        self.kept: dict[bytes, str] = {}
        self._extent = extent
        self._owner = owner_of(extent.service, extent.key)
        self._decided: set[bytes] = set()
        self._erased_items: Counter[bytes] = Counter()
        self._calls: dict[bytes, list[Found]] = defaultdict(list)
        found = extent.found
        batches = {each.batch for each in found.values() if each.batch and each.target.key is None}
        roots: list[Found] = []
        runs: list[Found] = []
        for each in found.values():
            parent = each.original if each.original in found else each.caller
            if each.id in batches or (each.original in batches and each.original not in found):
                runs.append(each)
            elif parent in found and not extent.is_own(each):
                self._calls[parent].append(each)
            else:
                roots.append(each)
        self._walk(roots)
        for run in runs:
            if run.id not in self._decided:
                self._keep(run, batch_place(run))
        self._walk(found.values())  # With ids that are used again, calls can form a cycle.

    def _walk(self, roots: Iterable[Found]) -> None:
        for root in roots:
            queue = deque([(root, 0)])
            while queue:
                each, depth = queue.popleft()
                if each.id in self._decided:
                    continue
                if (place := self._foreign_place(each, is_root=not depth)) is not None:
                    self._keep(each, place)
                    continue
                self._erase(each, depth)
                queue.extend((call, depth + 1) for call in (*self._calls[each.id], *self._completed_batch(each)))

    def _erase(self, found: Found, depth: int) -> None:
        self._decided.add(found.id)
        if depth == len(self.levels):
            self.levels.append([])
        self.levels[depth].append(found)

    def _completed_batch(self, erased: Found) -> list[Found]:
        """Count an erased item, and return its batch's run if that has no other items."""
        run = self._extent.found.get(erased.batch)
        if run is None or run.id == erased.id or erased.original:  # An earlier run is no further item.
            return []
        self._erased_items[run.id] += 1
        return [run] if self._erased_items[run.id] == run.items else []

    def _keep(self, found: Found, place: str) -> None:
        self.kept[found.id] = place
        pending = [found]
        while pending:
            if (each := pending.pop()).id not in self._decided:
                self._decided.add(each.id)
                pending += self._calls[each.id]

    def _foreign_place(self, call: Found, is_root: bool) -> str | None:
        """Describe an invocation that must stay, or return None."""
        extent = self._extent
        if extent.is_own(call):
            return None
        if not extent.is_near(call):
            return ELSEWHERE
        if is_root and call.trigger and call.callers_owner != self._owner:
            is_scoped = bool(split_scope(extent.key)[0])
            if call.caller or call.target.key is not None or is_scoped or call.trigger not in extent.topics:
                return f"{call.target.local_path}, which the event {call.trigger} with the same key has started"
        if call.target.key is not None:
            return f"the key {local_name(call.target.service)}/{call.target.key}, which was called"
        if call.is_shared:
            return f"{call.target.local_path}, which other callers may rely on"
        return None


def batch_place(run: Found) -> str:
    return f"the batch {run.target.local_path}, which may also have items of other keys"

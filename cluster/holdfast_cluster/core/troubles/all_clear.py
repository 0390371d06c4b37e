"""Decides whether an announced trouble is over.

That a trouble has left the list proves little. It may have turned into another kind, the node that saw it may be gone,
or a new leader may not have found it yet.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from enum import Enum, auto

from holdfast_cluster.core.troubles.handler_health import HandlerHealth
from holdfast_cluster.core.troubles.kinds import KINDS, OF_FAILING_HANDLER, Key, Scope, is_of_held_work
from holdfast_cluster.core.troubles.outcomes import Handler
from holdfast_proto import admin_pb2 as pb
from holdfast_proto.names.namespaces import qualify

_REPORTED_BY_LEADERS = (pb.Trouble.BACKUP_FAILING, pb.Trouble.EMPTY_BESIDE_BACKUP, pb.Trouble.UNDER_REPLICATED)
_HIDDEN_BY_PAUSE = (
    pb.Trouble.HANGING,
    pb.Trouble.QUEUE_STUCK,
    pb.Trouble.LIMIT_STUCK,
    pb.Trouble.LIMIT_STOPPED,
    pb.Trouble.OBJECT_STUCK,
    pb.Trouble.DEADLOCK,
)
DISCOVERY_MS = 45_000
"""A new leader must scan its tables, and gives workers up to 30 s to connect."""


class Ending(Enum):
    GONE = auto()
    """Those who would see the trouble have looked, and don't."""
    WORKS = auto()
    NO_WORK_LEFT = auto()
    NODE_REMOVED = auto()


@dataclass(frozen=True, kw_only=True)
class Evidence:
    """What a round of collection has found besides the troubles."""

    silent: Collection[str] = ()
    """The members that did not respond."""
    removed: Collection[str] = ()
    handlers: Mapping[Handler, HandlerHealth] = field(default_factory=dict)
    hanging: Collection[Handler] = ()
    """No trouble of these handlers is over: a queue, for example, may only have drained into attempts that hang."""
    lacks_leader: bool = False
    """Whether a partition has no leader, or one that did not respond."""
    is_paused: bool = False
    leaders_since_ms: int = 0
    """When the watcher last saw a leader begin or resume its work."""
    stuck_after_ms: int = 0

    def health_of(self, key: Key) -> HandlerHealth:
        return self.handlers.get(_handler_of(key), HandlerHealth())


def _handler_of(key: Key) -> Handler:
    _, namespace, subject = key
    service, _, handler = subject.rpartition("/")
    return qualify(namespace, service), handler


def ending_of(key: Key, evidence: Evidence, *, announced_ms: int, now_ms: int) -> Ending | None:
    """Return how a trouble that is no longer listed has ended, or None if it may still last."""
    kind, _, subject = key
    if KINDS[kind].scope is not Scope.WORK:
        if subject in evidence.removed:
            return Ending.NODE_REMOVED
        is_unseen = subject in evidence.silent or (evidence.lacks_leader and kind in _REPORTED_BY_LEADERS)
        return None if is_unseen else Ending.GONE
    discovered_ms = evidence.leaders_since_ms + _discovery_ms(kind, evidence.stuck_after_ms)
    if evidence.lacks_leader or (announced_ms < evidence.leaders_since_ms and now_ms < discovered_ms):
        return None
    if _handler_of(key) in evidence.hanging:
        return None
    if kind == pb.Trouble.HANGING and _may_still_hang(evidence.health_of(key), announced_ms, now_ms):
        return None
    if kind in OF_FAILING_HANDLER and not is_of_held_work(key):
        health = evidence.health_of(key)
        if 0 < health.retrying_since_ms <= announced_ms or health.awaits_app:
            return None
        if health.works(since_ms=announced_ms, now_ms=now_ms):
            return Ending.WORKS
        return None if evidence.silent or health.has_work(now_ms) else Ending.NO_WORK_LEFT
    is_hidden = (
        (kind in _HIDDEN_BY_PAUSE and evidence.is_paused)
        or (kind == pb.Trouble.QUEUE_STUCK and evidence.health_of(key).awaits_app)
        or (kind == pb.Trouble.RELEASE_CRASHING and bool(evidence.silent))  # Only a node's memory holds the crashes.
    )
    return None if is_hidden else Ending.GONE


def _may_still_hang(health: HandlerHealth, announced_ms: int, now_ms: int) -> bool:
    """A restart of the app or of a node starts the attempts anew, so it takes a success or the end of all work."""
    if 0 < health.standstill_since_ms <= announced_ms:
        return True
    return health.has_work(now_ms) and not health.works(since_ms=announced_ms, now_ms=now_ms)


def _discovery_ms(kind: int, stuck_after_ms: int) -> int:
    """Return how long a new leader may take to find a trouble that its predecessor has reported."""
    if kind in (pb.Trouble.SERVICE_PAUSED, pb.Trouble.CLUSTER_PAUSED):
        return 0
    is_standstill = kind in (pb.Trouble.QUEUE_STUCK, pb.Trouble.LIMIT_STUCK, pb.Trouble.HANGING)
    return DISCOVERY_MS + (stuck_after_ms if is_standstill else 0)

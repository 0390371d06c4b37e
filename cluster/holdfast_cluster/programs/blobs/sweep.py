"""Deletes the scratch folders that no invocation claims, and that no restore could give a claimant again::

    claimed ── a look proves that it has no claim ──▶ marked ── a look a day later, if no backup is as old ──▶ deleted
       ▲                                                │        as the mark
       └─────────────── a claim, or a new file ─────────┘

The mark is an empty file in the folder, whose name has the time of the look and a digest of the other files' names. So
one listing gives all that is known. The day is for steps that still run after their invocation is gone.

Only files that were listed before the look are deleted, and any error or doubt leaves them.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from enum import StrEnum
from hashlib import blake2b
from heapq import nlargest
from typing import NamedTuple

from holdfast._blobs.stores import INCOMING, Store
from holdfast_proto.admin_pb2 import FindScratchClaimsResponse as Look
from holdfast_proto.names.namespaces import display_name
from holdfast_proto.names.scratch import LOOKED_UP_MAX, cluster_prefix, parse_folder

LOOKS_APART_MS = 24 * 3_600_000
ABANDONED_UPLOAD_MS = 7 * 24 * 3_600_000
"""If its process lives after all, the deletion only makes it try again."""
LARGEST_MAX = 10
REQUESTS_AT_ONCE = 8
_MARK = re.compile(r".*/unclaimed-([0-9]{1,19})-([0-9a-f]{32})")
_UPLOAD = re.compile(rf"{INCOMING}/([0-9]{{1,19}})-[0-9a-f]{{24}}")

FindClaims = Callable[[Sequence[str]], Look]


class SweepRefused(Exception):
    """Nothing further was deleted."""


class Outcome(StrEnum):
    DELETED = "deleted"
    CLAIMED = "claimed"
    WAITING = "waiting"


@dataclass
class Total:
    folders: int = 0
    bytes: int = 0

    def add(self, size: int) -> None:
        self.folders += 1
        self.bytes += size


@dataclass(frozen=True, order=True)
class Claimed:
    bytes: int
    folder: str
    claimant: str


@dataclass
class Swept:
    namespace: str
    """Empty if the sweep has covered all."""
    history: int
    wait_ms: int = 0
    """The age that a mark needs. It is 0 while the backup's oldest snapshot is unknown."""
    other_namespaces: Total = field(default_factory=Total)
    totals: dict[Outcome, Total] = field(default_factory=lambda: {each: Total() for each in Outcome})
    other_histories: dict[int, Total] = field(default_factory=dict)
    largest: list[Claimed] = field(default_factory=list)


class Plan(NamedTuple):
    outcome: Outcome
    deleted: Sequence[str] = ()
    mark: str = ""


def _marked_before_ms(look: Look, keep_ms: int) -> int:
    return max(0, min(look.horizon_ms, look.now_ms - max(keep_ms, LOOKS_APART_MS)))


def plan_unclaimed(folder: str, files: Collection[str], look: Look, keep_ms: int) -> Plan:
    """Decide about a folder that provably has no claim. A mark counts only in the history that has made it."""
    marks = [found for name in files if (found := _MARK.fullmatch(name))]
    blobs = sorted(name for name in files if not _MARK.fullmatch(name))
    digest = blake2b(repr((list(look.histories), blobs)).encode(), digest_size=16).hexdigest()
    since_ms = max((int(each[1]) for each in marks if each[2] == digest), default=None)
    if since_ms is None and blobs:
        return Plan(Outcome.WAITING, [each[0] for each in marks], f"{folder}/unclaimed-{look.now_ms}-{digest}")
    if since_ms is not None and since_ms >= _marked_before_ms(look, keep_ms):
        return Plan(Outcome.WAITING)
    return Plan(Outcome.DELETED, [*blobs, *(each[0] for each in marks)])


@dataclass(frozen=True)
class Sweep:
    """Its methods raise SweepRefused, OSError, and the errors of ``find_claims``."""

    store: Store
    find_claims: FindClaims
    histories: Collection[tuple[int, int]] = ()
    """The other histories to sweep, each with the one that may do so. A drill may have copied production's command."""
    keep_ms: int = 0
    is_dry_run: bool = False

    def all_folders(self) -> Swept:
        scope = self.find_claims(())
        swept, histories = Swept(scope.namespace, scope.histories[-1]), self._swept_histories(scope)
        folders = _by_folder(self.store.files(cluster_prefix(scope.cluster_id)))
        swept.wait_ms = scope.horizon_ms and scope.now_ms - _marked_before_ms(scope, self.keep_ms)
        own: list[str] = []
        for name, files in folders.items():
            if (folder := parse_folder(name)) is None:
                continue
            if scope.namespace not in ("", display_name(folder.namespace)):
                swept.other_namespaces.add(sum(files.values()))
            elif folder.history in histories:
                own.append(name)
            else:
                swept.other_histories.setdefault(folder.history, Total()).add(sum(files.values()))
        for start in range(0, len(own), LOOKED_UP_MAX):
            self._sweep({name: folders[name] for name in own[start : start + LOOKED_UP_MAX]}, scope, swept)
        uploads = filter(None, (_UPLOAD.fullmatch(name) for name, _ in self.store.files(INCOMING)))
        abandoned = [each[0] for each in uploads if int(each[1]) < scope.now_ms - ABANDONED_UPLOAD_MS]
        self._apply(Plan(Outcome.DELETED, abandoned))
        return swept

    def at_once(self, names: Sequence[str]) -> Swept:
        """Delete these folders without waiting for a second look or for the backups, if none of them is refused."""
        if wrong := [name for name in names if parse_folder(name) is None]:
            raise SweepRefused(f"{wrong[0]!r} is not a folder of the form scratch/CLUSTER/HISTORY/NAMESPACE/FOLDER")
        folders = {name: _by_folder(self.store.files(name))[name] for name in names}
        look = self.find_claims(list(folders))
        for name in folders:
            if refusal := self._refusal(name, look):
                raise SweepRefused(f"{name} {refusal}")
        swept = Swept(look.namespace, look.histories[-1])
        for files in filter(None, folders.values()):
            self._apply(Plan(Outcome.DELETED, list(files)))
            swept.totals[Outcome.DELETED].add(sum(files.values()))
        return swept

    def _swept_histories(self, look: Look) -> set[int]:
        for other, own in self.histories:
            if own not in look.histories:
                raise SweepRefused(f"--history {other}:{own} is meant for another copy of this cluster; remove it")
        return {*look.histories, *(other for other, _ in self.histories)}

    def _refusal(self, name: str, look: Look) -> str:
        if (folder := parse_folder(name)) is None or folder.cluster_id != look.cluster_id:
            return "belongs to another cluster"
        if folder.history not in self._swept_histories(look):
            return f"belongs to another history of this cluster; {history_advice(folder.history, look.histories[-1])}"
        if name in look.claimants:
            return f"is claimed by {look.claimants[name]}, which must end and be purged first"
        return "" if name in look.unclaimed else "may have a claim that was moving between partitions; run this again"

    def _sweep(self, folders: dict[str, dict[str, int]], scope: Look, swept: Swept) -> None:
        look = self.find_claims(list(folders))
        if (look.cluster_id, list(look.histories)) != (scope.cluster_id, list(scope.histories)):
            raise SweepRefused("the cluster was restored or replaced during the sweep")
        unclaimed, plans = set(look.unclaimed), list[Plan]()
        for name, files in folders.items():
            size = sum(files.values())
            if name in look.claimants:
                plan = Plan(Outcome.CLAIMED, list(filter(_MARK.fullmatch, files)))
                swept.largest = nlargest(LARGEST_MAX, [*swept.largest, Claimed(size, name, look.claimants[name])])
            else:
                plan = plan_unclaimed(name, files, look, self.keep_ms) if name in unclaimed else Plan(Outcome.WAITING)
            swept.totals[plan.outcome].add(size)
            plans.append(plan)
        with ThreadPoolExecutor(REQUESTS_AT_ONCE) as pool:
            list(pool.map(self._apply, (each for each in plans if each.mark or each.deleted)))

    def _apply(self, plan: Plan) -> None:
        if plan.mark and not self.is_dry_run:
            self.store.write(plan.mark, ())
        if plan.deleted and not self.is_dry_run:
            self.store.delete(plan.deleted)


def history_advice(other: int, own: int) -> str:
    return f"if no other copy of this cluster runs, or will be restored, add --history {other}:{own}"


def _by_folder(files: Iterable[tuple[str, int]]) -> dict[str, dict[str, int]]:
    folders = defaultdict[str, dict[str, int]](dict)
    for name, size in files:
        folders[name.rpartition("/")[0]][name] = size
    return folders

"""Assigns the causes that nodes report to the places of the verdict."""

from __future__ import annotations

from collections import Counter
from collections.abc import Container, Iterable
from typing import Any

import grpc.aio

from holdfast_cluster.programs.bench.verdict import Place
from holdfast_proto import admin_pb2 as pb
from holdfast_proto.admin_pb2 import Cause

RPC_SECONDS_MAX = 10.0

_PLACES = {
    kind: place
    for place, kinds in {
        Place.WORKERS: (Cause.APP_FULL, Cause.NO_THREAD, Cause.NO_SESSION, Cause.WORKER_SILENT),
        Place.KEY: (
            Cause.OBJECT, Cause.UPDATE_ANSWER, Cause.EARLIER_CALLS, Cause.EARLIER_CALL, Cause.CANCELLED_CALL,
            Cause.LEFT_THREAD,
            Cause.STEP_THREAD,
        ),
        Place.LIMIT: (Cause.PERMIT, Cause.STEP_PERMIT, Cause.HOLD_PERMIT, Cause.NO_SLOT),
        Place.FAILURES: (
            Cause.NO_LEADER, Cause.CLUSTER_PAUSED, Cause.BACKING_OFF, Cause.PAUSED, Cause.PAUSED_BY_OPERATOR,
            Cause.PAUSING, Cause.STEP_RETRY, Cause.STRANDED, Cause.SUSPECT, Cause.WAITING_SUSPECT, Cause.CRASHING_STEP,
            Cause.CRASHING_HANDLER, Cause.NOT_DEPLOYED,
        ),
        Place.HIDDEN: (Cause.CALL, Cause.RESULT, Cause.FORWARDED),
    }.items()
    for kind in kinds
}  # fmt: skip
"""Any other wait is the handler's own doing: it runs, sleeps, or waits for an event."""


def place_of(wait: pb.SampledWait, without_worker: Container[str]) -> Place:
    """An attempt that finds no worker fails and backs off, although nothing is wrong with its handler."""
    if wait.is_committing:
        return Place.COMMITS
    if wait.kind == Cause.BACKING_OFF and wait.service in without_worker:
        return Place.WORKERS
    return _PLACES.get(wait.kind, Place.HANDLER)


async def services_without_worker(admin: Any, waits: Iterable[pb.SampledWait]) -> set[str]:
    """Return the services whose workers have all gone, if that matters for these waits. Raises AioRpcError."""
    if not any(wait.kind == Cause.BACKING_OFF for wait in waits):
        return set()
    return unserved(await admin.ListWorkers(pb.ListWorkersRequest(), timeout=RPC_SECONDS_MAX))


def unserved(listed: pb.ListWorkersResponse) -> set[str]:
    """Return the services that workers have registered, and that no connected worker takes calls for."""
    known = set[str]()
    served = set[str]()
    for version in listed.versions:
        names = [service.name for service in version.deployment.services]
        known.update(names)
        if any(not worker.draining for worker in version.workers):
            served.update(names)
    return known - served


def reason_of(error: grpc.aio.AioRpcError) -> str:
    return error.details() or error.code().name


def subject_of(wait: pb.SampledWait, place: Place) -> str:
    handler = f"{wait.service}/{wait.handler}"
    if place is Place.KEY:
        return f"{wait.service}/{wait.key}" if wait.key else handler
    if wait.kind == Cause.NO_SLOT:
        return "the attempts that a partition or a namespace's quota lets run at once"
    if place is Place.WORKERS:
        return f"for {handler}, {wait.detail or 'no worker is connected or responds'}"
    return wait.limit or handler


def most_common(subjects: Counter[str]) -> str:
    if not subjects:
        return ""
    subject, _ = subjects.most_common(1)[0]
    return subject if len(subjects) == 1 else f"{subject}, and {len(subjects) - 1:,} more"

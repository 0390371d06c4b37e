"""Turns the reports of detectors into a list of troubles, and logs the changes of such a list."""

from __future__ import annotations

import logging
import time
from collections import defaultdict
from collections.abc import Callable, Iterable

from holdfast_cluster.core.troubles.causes import by_family, varies
from holdfast_cluster.core.troubles.kinds import Key, describe, has_settled, key_of, resolved_message
from holdfast_partition_processor.catalog.catalog import Catalog
from holdfast_proto import admin_pb2 as pb
from holdfast_proto.features.workers import NEWER_FIELD
from holdfast_proto.names.namespaces import namespace_of
from holdfast_proto.notation.text import with_address_option
from holdfast_proto.system.wall_clock import wall_clock_ms

logger = logging.getLogger(__name__)

REPEAT_LOG_SECONDS = 60.0
"""Minimum interval between log lines about more paused invocations of one handler; a line for each would flood the log.
"""
_SUCCESSORS = (pb.Trouble.PAUSED, pb.Trouble.SOURCE_BLOCKED, pb.Trouble.SOURCE_SILENT)
"""A trouble that has turned into one of these kinds is not over."""
_BY_CAUSE = (pb.Trouble.PAUSED, pb.Trouble.BACKING_OFF)

Identity = tuple[Key, tuple[object, ...]]
"""A trouble's key, and its cause if a handler has a trouble of that kind for each."""


def listed(reports: Iterable[pb.Trouble], catalog: Catalog) -> list[pb.Trouble]:
    """Merge the reports of each trouble into the first one, describe it, and sort the result, the worst first."""
    found: dict[Identity, pb.Trouble] = {}
    reports = _without_retries_of_stranded(list(reports))
    _join_causes([each for each in reports if each.kind in _BY_CAUSE and each.circumstance != pb.Trouble.BY_OPERATOR])
    for report in reports:
        report.namespace = _namespace(report, catalog)
        known = found.setdefault(_identity(describe(report)), report)
        if known is not report:
            _add(known, report)
            describe(known)
    return sorted(found.values(), key=_rank)


def _without_retries_of_stranded(reports: list[pb.Trouble]) -> list[pb.Trouble]:
    """Work that waits for code that fits is also retried. It is reported only as stranded, which names the way out."""
    stranded = {(each.service, each.handler) for each in reports if each.kind == pb.Trouble.STRANDED}
    return [
        each
        for each in reports
        if each.kind not in (pb.Trouble.BACKING_OFF, pb.Trouble.FAILING)
        or each.failure_code != NEWER_FIELD
        or (each.service, each.handler) not in stranded
    ]


def _rank(trouble: pb.Trouble) -> tuple[int, bool, int, int, str]:
    """Put the most severe troubles first, and a refused release before the outage that it causes."""
    is_cause = trouble.circumstance == pb.Trouble.OLD_RELEASE
    return -trouble.severity, not is_cause, trouble.kind, trouble.since_ms, trouble.subject


def _identity(trouble: pb.Trouble) -> Identity:
    cause = trouble.failure_code, trouble.failed_step
    return key_of(trouble), cause if trouble.kind in _BY_CAUSE else ()


def _join_causes(reports: list[pb.Trouble]) -> None:
    """Drop the codes or steps that are too many, or that one report lacks, so that no two selections overlap."""
    codes, steps = defaultdict[object, set[object]](set), defaultdict[object, set[str | None]](set)
    for each in reports:
        handler = each.kind, each.service, each.handler
        codes[handler].add(each.failure_code if each.HasField("failure_code") else None)
        steps[handler, each.failure_code].add(each.failed_step if each.HasField("failed_step") else None)
    names = {key: by_family(own) for key, own in steps.items()}
    for each in reports:
        handler = each.kind, each.service, each.handler
        own = names[handler, each.failure_code]
        if varies(codes[handler]) or varies(set(own.values())):
            each.ClearField("failed_step")
        else:
            each.failed_step = own[each.failed_step] or ""
        if varies(codes[handler]):
            each.ClearField("failure_code")


def _namespace(report: pb.Trouble, catalog: Catalog) -> str:
    deployment = catalog.deployments.get(report.deployment_id)
    if deployment is not None:
        return deployment.namespace
    return namespace_of(report.service or report.source) or report.namespace


def _add(known: pb.Trouble, report: pb.Trouble) -> None:
    known.invocations += report.invocations
    known.waiting_since_ms = min(filter(None, (known.waiting_since_ms, report.waiting_since_ms)), default=0)
    known.schedules += report.schedules
    known.queued_behind += report.queued_behind
    known.nodes[:] = sorted({*known.nodes, *report.nodes})
    known.partitions[:] = sorted({*known.partitions, *report.partitions})
    if report.since_ms and (not known.since_ms or report.since_ms < known.since_ms):
        known.since_ms, known.reason, known.invocation_id = report.since_ms, report.reason, report.invocation_id
        known.circumstance, known.step, known.argument = report.circumstance, report.step, report.argument


class TroubleLog:
    def __init__(self, cli_address: Callable[[], str]) -> None:
        self._cli_address = cli_address
        self._logged: dict[Identity, tuple[pb.Trouble, float]] = {}  # with the time at which each was logged

    def update(self, troubles: Iterable[pb.Trouble]) -> None:
        """Log the troubles that are new, that have more paused invocations, or that have ended since the last call."""
        now, now_ms = time.monotonic(), wall_clock_ms()
        current = {_identity(each): each for each in troubles if has_settled(each, now_ms)}
        for key, trouble in current.items():
            known = self._logged.get(key)
            if known is None:
                logger.warning("%s; %s", trouble.summary, with_address_option(trouble.remedy, self._cli_address()))
            elif trouble.kind != pb.Trouble.PAUSED or trouble.invocations <= known[0].invocations:
                self._logged[key] = trouble, known[1]
                continue
            elif now - known[1] < REPEAT_LOG_SECONDS:
                continue
            else:
                logger.warning("%s by now", trouble.summary)
            self._logged[key] = trouble, now
        lasting = set(map(key_of, current.values()))
        ended = {each[0]: self._logged.pop(each)[0] for each in self._logged.keys() - current.keys()}
        for (own_kind, namespace, subject), trouble in ended.items():
            if not any((kind, namespace, subject) in lasting for kind in (own_kind, *_SUCCESSORS)):
                logger.info("%s", resolved_message(trouble))

    def forget(self) -> None:
        """Drop the troubles without a message, because another node follows them from now on."""
        self._logged.clear()

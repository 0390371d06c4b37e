"""Tracks the processes that read Kafka and databases, and finds the sources that are not making progress.

Each process reports on its sources every few seconds (sources/progress.py). The leader of partition 0 holds the latest
reports in memory. Only the names of the sources are stored, as documents, so that a new leader also misses a process
that died before it took over. A source is removed when its last process stops on purpose, or when an operator forgets
it. A stored Kafka subscription needs no such document: it is expected to be read for as long as it exists.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from hashlib import sha256

import msgspec

from holdfast_cluster.admin.commands import submit_command
from holdfast_cluster.core.config.kafka_subscription import subscription_of
from holdfast_cluster.core.routing.admin_error import InvalidRequest, NotFound, Refused
from holdfast_partition_processor.leader.processor import PartitionProcessor
from holdfast_partition_processor.machine.deployments import CATALOG_PARTITION
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.command import PutDocument
from holdfast_proto import admin_pb2 as pb
from holdfast_proto.names.namespaces import namespace_of, qualify, split
from holdfast_proto.notation.text import Unreadable, one_line
from holdfast_proto.system.wall_clock import wall_clock_ms

SILENT_MS = 15_000
"""A process that has not reported for this long counts as hung or dead."""
SOURCES_MAX = 1_000
"""Maximum number of tracked sources, not counting stored subscriptions."""
PROCESSES_MAX = 100
"""Maximum number of processes tracked for one source; the one that reported longest ago is dropped."""
NAME_CHARACTERS_MAX = 1_000
PROBLEM_CHARACTERS_MAX = 500
LAG_MAX = 2**53
"""Limit on the lag of one process, so that the sum over all processes fits into 64 bits."""
_PREFIX = "source/"


class _Report(msgspec.Struct, frozen=True):
    """The latest report of one process on one source."""

    at_ms: int
    standby: bool
    problem: str
    problem_since_ms: int
    lag: int | None


class SourceRegistry:
    """Derives the state of each source (a Kafka subscription or an outbox table) from the reports of its processes.

    It works only on the leader of partition 0.
    """

    def __init__(
        self,
        processors: Mapping[int, PartitionProcessor],
        subscriptions: Callable[[], Iterable[pb.KafkaSubscription]],
        clock_ms: Callable[[], int] = wall_clock_ms,
    ) -> None:
        self._processors = processors
        self._subscriptions = subscriptions
        self._clock_ms = clock_ms
        self._term = -1
        self._reports: dict[str, dict[str, _Report]] = {}  # by source, then by process, oldest first
        self._expected_since_ms: dict[str, int] = {}  # when this leader first expected a reader of each source

    async def report(self, request: pb.ReportSourcesRequest) -> None:
        """Record the report of one process. Raises AdminError."""
        names = [source.name for source in request.sources]
        for name in (request.process, *names, *request.stopped):
            if not 0 < len(name) <= NAME_CHARACTERS_MAX:
                raise InvalidRequest(f"a process or source name must have 1 to {NAME_CHARACTERS_MAX} characters")
        self._reset_in_new_term()
        now_ms, stored, subscribed = self._clock_ms(), self._stored(), self._subscribed()
        new = set(names) - stored - subscribed
        if new and len(stored) + len(new) > SOURCES_MAX:
            raise Refused(f"the cluster tracks at most {SOURCES_MAX:,} sources; see `holdfast sources forget`")
        for source in request.sources:
            self._record(request.process, source, now_ms)
        for name in new:
            await self._store(name, name.encode())
        for name in request.stopped:
            self._reports.get(name, {}).pop(request.process, None)
            if not self._live(name, now_ms):
                self._reports.pop(name, None)
                if name in stored:
                    await self._store(name, None)
            if name in self._expected_since_ms:
                self._expected_since_ms[name] = now_ms  # another process needs time to take over

    async def forget(self, name: str, *, dry_run: bool = False, is_known: bool = False) -> None:
        """Stop expecting a reader for a source whose process is gone for good. Raises AdminError.

        With ``is_known``, it may be one that is no longer expected, since its last process has stopped in order."""
        if name in self._subscribed():
            raise Refused(f"{name!r} is a subscription stored in the cluster; delete the subscription instead")
        if not is_known and name not in self._stored():
            raise NotFound(f"there is no source {name[:200]!r}; `holdfast sources list` shows the names")
        if live := self._live(name, self._clock_ms()):
            raise Refused(f"{name!r} is still reported by {one_line(min(live))}; stop that process instead")
        if not dry_run:
            await self._store(name, None)

    def silent_ms(self, name: str) -> int | None:
        """Return the time since a process last reported on a source, or None if none does."""
        self._reset_in_new_term()
        now_ms = self._clock_ms()
        return min((max(0, now_ms - each.at_ms) for each in self._live(name, now_ms).values()), default=None)

    def states(self) -> list[pb.SourceState]:
        """Return the state of every source, or nothing if this node does not lead partition 0."""
        processor = self._processors.get(CATALOG_PARTITION)
        if processor is None or not processor.is_leading:
            return []
        self._reset_in_new_term()
        now_ms, subscribed = self._clock_ms(), self._subscribed()
        names = sorted(self._stored() | subscribed)
        self._expected_since_ms = {name: self._expected_since_ms.get(name, now_ms) for name in names}
        for name in self._reports.keys() - names:
            if not self._live(name, now_ms):
                del self._reports[name]
        return [self._state(name, name in subscribed, now_ms) for name in names]

    def _state(self, name: str, subscribed: bool, now_ms: int) -> pb.SourceState:
        live = self._live(name, now_ms)
        state = pb.SourceState(name=name, processes=sorted(live), stored_subscription=subscribed)
        # A standby that fails does not matter while another process reads.
        readers = {process: report for process, report in live.items() if not report.standby}
        lags = [each.lag for each in readers.values() if each.lag is not None]
        if readers and len(lags) == len(readers):
            state.lag = sum(lags)
        problems = [(each.problem_since_ms, each.problem) for each in (readers or live).values() if each.problem]
        if problems:
            state.status = pb.SourceState.BLOCKED
            state.since_ms, state.problem = min(problems)
            return state
        if readers:
            state.status = pb.SourceState.READING
            return state
        earlier = [(each.at_ms, process) for process, each in self._reports.get(name, {}).items() if not each.standby]
        last_ms, process = max(earlier, default=(self._expected_since_ms[name], ""))
        if now_ms - last_ms <= SILENT_MS:
            state.status = pb.SourceState.AWAITED
            return state
        state.status, state.since_ms = pb.SourceState.SILENT, last_ms
        state.problem = f"its process on {process} has stopped reporting" if process else "no process reads it"
        if live:
            state.problem += f", and the standby on {min(live)} has not taken over"
        return state

    def _record(self, process: str, source: pb.SourceReport, now_ms: int) -> None:
        reports = self._reports.setdefault(source.name, {})
        last = reports.pop(process, None)
        since_ms = last.problem_since_ms if last is not None and last.problem else now_ms
        lag = min(source.lag, LAG_MAX) if source.HasField("lag") else None
        reports[process] = _Report(now_ms, source.standby, source.problem[:PROBLEM_CHARACTERS_MAX], since_ms, lag)
        if len(reports) > PROCESSES_MAX:
            del reports[next(iter(reports))]

    def _live(self, name: str, now_ms: int) -> dict[str, _Report]:
        """Return the recent reports on a source, by process."""
        reports = self._reports.get(name, {})
        return {process: report for process, report in reports.items() if now_ms - report.at_ms <= SILENT_MS}

    def _reset_in_new_term(self) -> None:
        """Drop the reports of an earlier term: the processes have reported to another leader since."""
        term = self._processors[CATALOG_PARTITION].term
        if term != self._term:
            self._term, self._reports, self._expected_since_ms = term, {}, {}

    def _stored(self) -> set[str]:
        prefix = _PREFIX.encode()
        documents = self._processors[CATALOG_PARTITION].storage.scan(t.DOCUMENTS, b"", prefix)
        return {content.decode() for key, content in documents if key.startswith(prefix)}

    def _subscribed(self) -> set[str]:
        return set(map(_subscription_name, self._subscriptions()))

    async def _store(self, name: str, content: bytes | None) -> None:
        key = _PREFIX + qualify(namespace_of(name), sha256(name.encode()).hexdigest())
        await submit_command(self._processors[CATALOG_PARTITION], lambda request: PutDocument(key, content, request))


def _subscription_name(item: pb.KafkaSubscription) -> str:
    namespace, local_id = split(item.id)
    try:
        name = subscription_of(local_id, item.source, item.sink, dict(item.options)).name
    except Unreadable:  # another release accepted it; no process of this release reads it, so it shows as silent
        name = f"{item.source} (subscription {local_id})"
    return qualify(namespace, name)

"""Remembers on which workers a partition's latest failures happened, for one term of its leader.

Nothing stores this, and a failure's metadata would reach its callers. A stored failure is matched by its position among
the invocation's events: clocks differ between leaders, and one attempt can run on several workers in turn.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Sequence
from typing import NamedTuple

from holdfast_partition_processor.machine.ending.detailed_status import detailed_status
from holdfast_partition_processor.machine.invocation.update import EVENTS_MAX
from holdfast_partition_processor.model.invocation import Invocation, Status
from holdfast_partition_processor.model.tables import Event

INVOCATIONS_MAX = 1_000
"""With all their sites, this many invocations take about a megabyte."""


class Site(NamedTuple):
    worker: str  # Empty if the attempt had none.
    incarnation: int
    attempt: int
    code: int
    first_event: int | None  # The lowest number that its event can have. A terminal error has no event.


class FailureSites:
    def __init__(self) -> None:
        self._sites: OrderedDict[bytes, tuple[Site, ...]] = OrderedDict()

    def add(self, invocation_id: bytes, site: Site) -> None:
        earlier = self._sites.pop(invocation_id, ())
        if earlier or site.worker:
            self._sites[invocation_id] = (*earlier[-EVENTS_MAX:], site)
        if len(self._sites) > INVOCATIONS_MAX:
            self._sites.popitem(last=False)

    def of(self, row: Invocation) -> tuple[Site, ...]:
        """Return the sites of the invocation's current run, oldest first."""
        return tuple(site for site in self._sites.get(row.id, ()) if site.incarnation == row.incarnation)

    def clear(self) -> None:
        self._sites.clear()


def worker_of_event(sites: Sequence[Site], event: Event) -> str:
    """Return the worker on which an event's failure happened, or an empty string if that is not known."""
    if event.failure is None:
        return ""
    for site in reversed(sites):
        is_earlier = site.first_event is not None and site.first_event <= event.number
        if is_earlier and (site.attempt, site.code) == (event.attempt, event.failure.code):
            return site.worker
    return ""


def worker_of_failure(sites: Sequence[Site], row: Invocation, events: Sequence[Event]) -> str:
    """Do the same for an invocation's last failure or, once it is completed, for the error that has ended it."""
    last = row.last_failure
    if row.status is Status.COMPLETED:
        if row.failure is None or detailed_status(row) != "failed_by_error":
            return ""
        for site in sites[-1:]:
            if (site.first_event, site.attempt, site.code) == (None, row.attempt, row.failure.code):
                return site.worker
        if last is None or last.failure.message not in row.failure.message:
            return ""
    latest = next((event for event in reversed(events) if event.failure is not None), None)
    return "" if latest is None or last is None or latest.at_ms != last.at_ms else worker_of_event(sites, latest)

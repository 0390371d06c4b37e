"""The first scans of a node's new leaders leave time for requests and for other threads."""

import asyncio
import time
from itertools import pairwise
from types import SimpleNamespace

import uvloop

from holdfast_partition_processor.leader.tracking import stalled
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.invocation import Status

PARTITIONS, PAGES = 4, 5


async def scan(on_page):
    def pages(table, group, start=b"", limit=None):
        if table is not t.INVOCATIONS or len(start) == PAGES:
            return []
        on_page()
        return [
            (start, SimpleNamespace(created_ms=1, id=b"", has_started=False, status=Status.COMPLETED, extras=None))
        ] * limit

    trackers = [stalled.StalledInvocations(SimpleNamespace(scan=pages)) for _ in range(PARTITIONS)]
    for tracker in trackers:
        tracker.start()
    while not all(each.recent.is_scanned for each in trackers):  # noqa: ASYNC110
        await asyncio.sleep(0.005)
    for tracker in trackers:
        tracker.close()


def test_a_pause_follows_each_page_however_slow_the_pages_of_other_partitions_are():
    pages = []

    def read_slowly():
        began = time.monotonic()
        time.sleep(0.03)
        pages.append((began, time.monotonic()))

    uvloop.run(scan(read_slowly))
    assert len(pages) == PARTITIONS * PAGES
    later_pages = pages[PARTITIONS:]  # A leader reads its first page at once.
    assert min(began - ended for (_, ended), (began, _) in pairwise(later_pages)) > stalled.PAUSE_SECONDS / 2

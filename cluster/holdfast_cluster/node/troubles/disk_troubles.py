"""Turns the judgement of a node's disk into its troubles, and lets a stopping node wait for a hang."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator

from holdfast_log.node.disk_watch import DiskWatch
from holdfast_proto import admin_pb2 as pb


def find_disk_troubles(disks: DiskWatch) -> Iterator[pb.Trouble]:
    if (hang := disks.hang) is not None:
        yield pb.Trouble(kind=pb.Trouble.DISK_HUNG, reason=hang)
    elif (slowness := disks.slowness) is not None:
        yield pb.Trouble(kind=pb.Trouble.DISK_SLOW, reason=slowness)


async def wait_for_hang(disks: DiskWatch) -> str:
    """Return what hangs, as soon as something does."""
    checked = asyncio.Event()
    disks.subscribe(checked.set)
    while (hang := disks.hang) is None:
        checked.clear()
        await checked.wait()
    return hang

"""Sweeps the default blob store of `holdfast dev` and of an embedded node, which lies in their data directory.

Any other store is left alone, also behind a symbolic link: a copy of the data directory would share it.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from pathlib import Path

from holdfast_cluster.core.routing.admin_error import AdminError
from holdfast_cluster.core.security.caller import ANYONE
from holdfast_cluster.node.node import Node
from holdfast_proto import admin_pb2 as pb
from holdfast_proto.names.scratch import DEFAULT_STORE, SCRATCH

logger = logging.getLogger(__name__)

INTERVAL_SECONDS = 3_600.0
LOOK_SECONDS_MAX = 30.0
STOP_SECONDS_MAX = 5.0
"""A short script may end before the sweep of its start has, and would then never clean up."""


@asynccontextmanager
async def sweeping(node: Node) -> AsyncIterator[None]:
    """Sweep now, and then regularly for as long as the block lasts."""
    stop = asyncio.Event()
    task = asyncio.create_task(_sweep_until(stop, node))
    try:
        yield
    finally:
        stop.set()
        with suppress(TimeoutError):
            await asyncio.wait_for(task, STOP_SECONDS_MAX)


async def _sweep_until(stop: asyncio.Event, node: Node) -> None:
    root = Path(node.base.config.node.data_dir) / DEFAULT_STORE
    while not stop.is_set():
        try:
            await asyncio.to_thread(_sweep, root, node, asyncio.get_running_loop())
        except (AdminError, OSError) as error:
            logger.warning("the temporary blobs in %s were not swept: %s", root, error)
        except Exception:  # A failed sweep only leaves files, so it must not keep the node from stopping cleanly.
            logger.exception("the temporary blobs in %s were not swept", root)
        with suppress(TimeoutError):
            await asyncio.wait_for(stop.wait(), INTERVAL_SECONDS)


def _sweep(root: Path, node: Node, loop: asyncio.AbstractEventLoop) -> None:
    if not (root / SCRATCH).is_dir() or root.is_symlink() or (root / SCRATCH).is_symlink():
        return
    from holdfast._blobs.stores import FolderStore  # These imports would slow the start of other programs.
    from holdfast_cluster.programs.blobs.sweep import Sweep

    def find_claims(folders: Sequence[str]) -> pb.FindScratchClaimsResponse:
        servicer = node.administration.servicer
        look = servicer.execute(servicer.FindScratchClaims, pb.FindScratchClaimsRequest(folders=folders), ANYONE)
        return asyncio.run_coroutine_threadsafe(look, loop).result(LOOK_SECONDS_MAX)

    Sweep(FolderStore(root), find_claims).all_folders()

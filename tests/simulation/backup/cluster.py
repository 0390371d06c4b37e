"""Adds the production backup, with its archivers and its recorder, to each process of a simulated cluster."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import msgspec

from holdfast_cluster.core.backup import cloud_store, recorder, snapshot_sources, threads
from holdfast_cluster.core.backup.node_backup import NodeBackup
from holdfast_cluster.core.backup.recorder import Answer, Inquiry
from holdfast_cluster.core.config.config import Config
from holdfast_cluster.core.config.loading import load
from holdfast_log.simulation.process import Process
from holdfast_partition_processor.model.tables import ALL_TABLES
from holdfast_partition_processor.simulation.components import CLUSTER, NodeComponents
from holdfast_partition_processor.simulation.node import SimulatedNode
from holdfast_partition_processor.simulation.world import World
from holdfast_partition_processor.tables.overlay import Overlay
from holdfast_partition_processor.tables.store import StoreOptions
from holdfast_partition_processor.tables.store_file import StoreFile
from holdfast_proto.network import buckets
from tests.simulation.backup.bank import PARTITIONS
from tests.simulation.backup.store import LockstepThread, SimulatedStore

URL, ARCHIVE = "s3://simulated", "archive"
DEPLOYMENT = "dp_1"
INQUIRY_SECONDS_MAX = 2.0
SHORTER_TIMES = (
    (threads, "SECONDS_MAX", 1.0),
    (cloud_store, "CONFLICT_RETRY_SECONDS", 0),
    (recorder, "PERIOD_SECONDS_MIN", 0.3),
    (recorder, "PATIENCE_SECONDS", 1.0),
    (snapshot_sources, "PART_RETRY_SECONDS", (0.1, 0.3)),
)


def config_of(name: str, data_dir: Path, partitions: int = PARTITIONS, **backup: object) -> Config:
    settings = {"node.cluster": CLUSTER, "node.name": name, "node.partitions": partitions, "log.segment_size": "1MiB"}
    settings |= {"node.data_dir": str(data_dir), "backup.url": URL} | {f"backup.{key}": backup[key] for key in backup}
    return load(env={}, overrides=settings)


class Backups:
    """The backups of all nodes. Snapshots pass through real files in ``directory``, as LMDB needs them."""

    def __init__(self, world: World, directory: Path, settings: dict[str, object]) -> None:
        self.store = SimulatedStore(world.env)
        self._world = world
        self._rng = world.env.rng("backup")
        self._running: dict[Process, NodeBackup] = {}
        self._threads: list[LockstepThread] = []
        self._coroutines: list[Coroutine[Any, Any, Any]] = []
        for node in world.nodes:
            (directory / node.name).mkdir()
            node.on_boot = partial(self._boot, node, config_of(node.name, directory / node.name, **settings))

    @contextmanager
    def installed(self) -> Iterator[None]:
        """Replace the backup's library, threads and random tokens while the simulation and its restores run."""
        replaced = (
            (cloud_store, "obstore", self.store),
            (buckets, "obstore", self.store),
            (cloud_store, "new_client", lambda url, **options: url),
            (threads, "threading", SimpleNamespace(Thread=self._new_thread)),
            (snapshot_sources, "secrets", SimpleNamespace(token_hex=lambda size: self._rng.randbytes(size).hex())),
        )
        with ExitStack() as stack:
            for module, name, value in (*replaced, *SHORTER_TIMES):
                stack.enter_context(patch.object(module, name, value))
            stack.callback(self._end_processes)
            yield

    def problems(self) -> list[str]:
        """Return what the running nodes report."""
        backups = [backup for process, backup in self._running.items() if process.alive]
        return [part.problem for each in backups for part in (each.recorder, *each.archivers.values()) if part.problem]

    def _boot(self, node: SimulatedNode, config: Config, components: NodeComponents) -> None:
        process = node.process
        assert process is not None
        self._keep_coroutines(process)

        async def archive_name() -> str:
            return ARCHIVE

        backup = self._running[process] = NodeBackup(
            config,
            {number: _WithRealSnapshots(node, number) for number in range(PARTITIONS)},
            clock_ms=node.wall_ms,
            archive_name=archive_name,
            deployments=lambda: [DEPLOYMENT],
            ask_others=partial(self._ask_others, process),
        )
        backup.start(components.log)
        components.before_close.append(backup.close)

    async def _ask_others(self, sender: Process, inquiry: Inquiry) -> list[Answer]:
        """Return the answers that arrive in time. A node that is down refuses the connection at once."""
        others = [each for each in self._running if each.alive and each is not sender]
        responses = [sender.loop.create_future() for _ in others]

        async def answer(receiver: Process, response: asyncio.Future[Answer]) -> None:
            result = await self._running[receiver].answer(msgspec.convert(msgspec.to_builtins(inquiry), Inquiry))
            sender.call_later(self._delay(), partial(response.set_result, result))

        def arrive(receiver: Process, response: asyncio.Future[Answer]) -> None:
            receiver.loop.create_task(answer(receiver, response))

        for receiver, response in zip(others, responses, strict=True):
            receiver.call_later(self._delay(), partial(arrive, receiver, response))
        if responses:
            await asyncio.wait(responses, timeout=INQUIRY_SECONDS_MAX)
        return [response.result() for response in responses if response.done()]

    def _delay(self) -> float:
        return self._rng.uniform(0, self._rng.choice((0.002, 0.05)))

    def _new_thread(self, target: Callable[[], None], **options: object) -> LockstepThread:
        loop = asyncio.get_running_loop()
        self._threads.append(LockstepThread(next(each for each in self._running if each.loop is loop), target))
        return self._threads[-1]

    def _keep_coroutines(self, process: Process) -> None:
        """The garbage collector would run the ``finally`` blocks of a dead process in the loop of another one."""
        create_task = process.loop.create_task

        def create_and_keep(coroutine: Coroutine[Any, Any, Any], **options: Any) -> asyncio.Task[Any]:
            self._coroutines.append(coroutine)
            return create_task(coroutine, **options)

        process.loop.create_task = create_and_keep

    def _end_processes(self) -> None:
        for process in self._running:
            process.end()
        for thread in self._threads:
            if not thread.is_finished:
                thread.resume()
        for coroutine in self._coroutines:
            with suppress(RuntimeError):  # Its `finally` block needs the loop that has ended.
                coroutine.close()


class _WithRealSnapshots:
    """A partition's processor whose snapshots are LMDB files, so that the production restore can open them."""

    file_bytes = 0

    def __init__(self, node: SimulatedNode, partition: int) -> None:
        self._processor = node.processors[partition]
        self._image = node.tables[partition]

    def take_snapshot(self, path: str, done: Callable[[int | None, BaseException | None], None]) -> None:
        image, overlay = self._image, Overlay(tuple(table.name for table in ALL_TABLES), b"")
        for table in ALL_TABLES:
            decode = table.decoder().decode
            for group, rows in image.content[table.name].items():
                for sub, row in rows.items():
                    overlay.put(table, group, sub, decode(row))
        with TemporaryDirectory(dir=Path(path).parent) as directory:
            file = StoreFile.open(Path(directory), self._processor.partition, StoreOptions().map_bytes_initial)
            file.write(overlay, image.applied_index, image.time_ms)
            file.close()
            Path(directory, "data.mdb").replace(path)
        asyncio.get_running_loop().call_soon(done, image.applied_index, None)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._processor, name)

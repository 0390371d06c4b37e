"""Runs a node with a backup in this process, and the commands that restore it."""

import asyncio
import itertools
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from unittest.mock import patch

from click.testing import CliRunner

from holdfast_cluster.admin.commands import submit_command
from holdfast_cluster.cli.main import cli
from holdfast_cluster.core.backup import archiver, node_backup, snapshot_sources
from holdfast_cluster.core.backup.log_reader import format_time
from holdfast_cluster.core.config.loading import load
from holdfast_cluster.node.foundation import clock_ms
from holdfast_cluster.node.node import Node
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.cluster.pause import paused_since_ms
from holdfast_partition_processor.model.command import PutDocument
from tests.waiting import SECONDS_MAX, until


class Site:
    def __init__(self, directory: Path, url: str = ""):
        self.directory = directory
        self.url = url or f"file://{directory}/backups"
        self.last_upload_seconds = SECONDS_MAX
        """How long a stop waits for its uploads and its record. A test whose backup fails to the end shortens it."""
        self._restores = itertools.count()

    @asynccontextmanager
    async def node(self, data="data", **backup):
        settings = {"node.data_dir": str(self.directory / data), "node.partitions": 2, "listen.port_base": 0}
        settings |= {"log.segment_size": "1MiB", "backup.url": self.url, "backup.interval": "50ms"}
        node = await Node.start(load(env={}, overrides=settings | {f"backup.{key}": backup[key] for key in backup}))
        try:
            yield node
        finally:
            await self.stop(node)

    async def stop(self, node):
        with patch.object(node_backup, "LAST_UPLOAD_SECONDS", self.last_upload_seconds):
            await node.stop()

    async def run(self, *arguments):
        return await asyncio.to_thread(CliRunner().invoke, cli, arguments, catch_exceptions=False)

    async def restore(self, *arguments):
        return await self.run("restore", self.url, "--data-dir", f"{self.directory}/new", *arguments)

    async def restored(self, *arguments):
        """Restore, start a node on the result, and return the names of the documents that the tests wrote."""
        data = f"restored-{next(self._restores)}"
        options = ("--data-dir", str(self.directory / data), "--set", "log.segment_size=1MiB")
        result = await self.run("restore", self.url, *options, *arguments)
        assert result.exit_code == 0, result.output
        async with self.node(data, url="") as node:
            assert all(paused_since_ms(processor.storage) for processor in node.processors.values())
            return {name.decode() for name, _ in node.processors[0].storage.scan(t.DOCUMENTS, b"")}

    def objects(self, kind, group="partition-0"):
        return sorted(self.directory.glob(f"backups/*/{group}/{kind}/*"))


def shorten_retries(monkeypatch):
    monkeypatch.setattr(archiver, "RETRY_SECONDS_MIN", 0.01)
    monkeypatch.setattr(archiver, "RETRY_SECONDS_MAX", 0.05)
    monkeypatch.setattr(archiver, "SNAPSHOT_RETRY_SECONDS_MAX", 0.05)
    monkeypatch.setattr(snapshot_sources, "PART_RETRY_SECONDS", (0.0,))
    monkeypatch.setattr(node_backup, "CLAIM_SECONDS", 0)


async def write(node, name, content=b"x"):
    await submit_command(node.processors[0], partial(PutDocument, name, content), seconds_max=60)


async def flush(node):
    """Wait for the backup, and return a time before any later write. The next flush or stop makes it restorable."""
    async with asyncio.timeout(60):
        while not (await node.administration.servicer.backups.flush()).complete:
            pass
    time_ms = clock_ms()
    await until(lambda: clock_ms() > time_ms)
    return format_time(time_ms)

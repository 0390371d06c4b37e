"""The rig of the search for repeated steps: a `WholeNode`, and any number of `Worker` processes."""

from __future__ import annotations

import asyncio
import json
import logging
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any
from unittest import mock

from holdfast import Codec
from holdfast_proto import admin_pb2 as admin
from tests.programs.pairs.once.node import WholeNode
from tests.programs.pairs.once.scenario import Scenario
from tests.programs.pairs.once.worker import Worker
from tests.programs.pairs.rig import Rig
from tests.programs.pairs.virtual_loop import VirtualLoop


class WorkerRig(Rig):
    """The app of `Rig` serves nothing here."""

    def __init__(self, loop: VirtualLoop, scenario: Scenario, codec: Codec | None) -> None:
        self.workers: list[Worker] = []
        """All processes that were ever started."""
        self._codec = codec
        super().__init__(loop, scenario, codec)
        self._node.start_checks()

    def _create_node(self) -> WholeNode:
        return WholeNode(self.clock, self._disk, self._failed, self._scenario, self._rng)

    def _send_heartbeats(self) -> None:
        """Do nothing, because workers send their own."""

    def close(self) -> None:
        for worker in self.workers:
            worker.close()
        super().close()

    @contextmanager
    def failing_on_logged_errors(self) -> Iterator[None]:
        """The node's background tasks only log their internal errors, and the search would miss their work."""

        def fail(logger: logging.Logger, message: str, *arguments: object, **options: object) -> None:
            self._failed(sys.exception() or RuntimeError(message))

        with mock.patch.object(logging.Logger, "exception", fail):
            yield

    @property
    def refusals(self) -> list[tuple[float, str, str]]:
        return self._node.refusals

    async def start_worker(
        self, version: str, define: Callable[[Worker], list[Any]], ramp: int | None = None
    ) -> Worker:
        """Start a process that serves what ``define`` returns for it."""
        worker = Worker(self._loop, f"{version}#{len(self.workers)}", self._codec, self._scenario.concurrency)
        self.workers.append(worker)
        request = worker.serve(define(worker), version, ramp)
        await self._in_node(lambda: self._node.workers.register_at_leader(request))
        worker.connect(self._node, self._scenario.latency_seconds)
        await asyncio.sleep(4 * self._scenario.latency_seconds)
        return worker

    async def administer(self, method: str, request: Any) -> Any:
        """Call the Admin service. Raises AdminError."""
        return await self._in_node(lambda: self._node.administer(method, request))

    async def query(self, statement: str) -> list[list[Any]]:
        response = await self.administer("Query", admin.QueryRequest(statement=statement))
        assert not response.missing, response.missing
        return json.loads(response.rows)

"""Real invokers and workers, whose sessions pass their messages in memory."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace

from holdfast import Context, Service
from holdfast._handler.attempt.environment import AttemptEnvironment
from holdfast._handler.capacity.capacity import Capacity
from holdfast._handler.capacity.threads import WorkerThreads
from holdfast._handler.steps.process.executor import StepExecutor
from holdfast._serving.sessions.session import Session
from holdfast_partition_processor.catalog.catalog import Catalog
from holdfast_partition_processor.endpoints.grpc.sessions import EndpointSessions
from holdfast_partition_processor.invoker.attempt.leader_term import LeaderTerm
from holdfast_partition_processor.invoker.invoker import Invoker
from holdfast_partition_processor.model.action import StartAttempt
from holdfast_proto.features.workers import address_of_version
from tests.partition_processor.invoker.conftest import Bench, deployment

ADDRESS = address_of_version("v1")


class Worker:
    """A worker process. ``begun`` has the invocations whose step it has called."""

    def __init__(self, name: str) -> None:
        loop, service = asyncio.get_running_loop(), Service("greeter")
        self.name, self.begun, self.sessions = name, [], []
        threads = WorkerThreads(loop, name, 1)
        self.steps = StepExecutor(loop, threads)
        capacity = Capacity(self.steps, threads, None, can_invite=True)
        self.environment = AttemptEnvironment(loop, self.steps, threads, capacity=capacity)

        async def work(invocation: str) -> None:
            self.begun.append(invocation)

        @service.handler
        async def greet(ctx: Context) -> None:
            await ctx.run(work, ctx.id)

        @service.handler
        async def twice(ctx: Context) -> None:
            await ctx.run(work, "first")
            await ctx.run(work, "second")

        @service.handler
        async def later(ctx: Context) -> None:
            await ctx.sleep(1)
            await ctx.run(work, "later")

        self.handlers = {("greeter", name): definition for name, definition in service.handlers.items()}


class Leader(Bench):
    """A node that leads a partition, and never gets a command committed."""

    def __init__(self, term: LeaderTerm, deployment_id: str = "dp_1") -> None:
        self.term = term
        super().__init__(SimpleNamespace(address=ADDRESS), EndpointSessions("node"))
        self.catalog = Catalog.of([deployment(ADDRESS, deployment_id=deployment_id)])

    def make_invoker(self, options=None):
        return Invoker(self.host, self.sessions, lambda: self.catalog, term=self.term)

    def connect(self, worker: Worker, version: str = "v1") -> None:
        def exchange() -> None:
            while (message := app.take()) is not None:
                node.receive(message)
            while (message := node.take()) is not None:
                app.receive(message)

        def wake() -> None:
            asyncio.get_running_loop().call_soon(exchange)

        app = Session(worker.handlers, worker.environment, "sdk", wake, worker.sessions)
        worker.sessions.append(app)
        node = self.sessions.workers_of(version).accept(worker.name, "", wake)
        exchange()

    def inherit(self) -> bytes:
        row = self.row()
        self.host.rows[row.id] = row
        self.invoker.start(StartAttempt(row, is_inherited=True))
        return row.id

"""A whole node and an app in the test's process, with tokens, for the tests of jobs and of the audit log."""

from __future__ import annotations

import asyncio
import http.client
import json
from collections import Counter
from contextlib import asynccontextmanager, closing
from pathlib import Path
from uuid import uuid4

from holdfast import Context, Endpoint, Service, TerminalError, Workflow, WorkflowContext
from holdfast_cluster.core.config.loading import load
from holdfast_cluster.core.security.tokens import digest, make_token
from holdfast_cluster.node.node import Node
from holdfast_partition_processor.model import tables as t
from tests.cluster.real_node import RealNode
from tests.waiting import SECONDS_MAX, until

ENTRIES = {"ada": 'role = "admin"', "bob": 'role = "operator"\nservices = ["mail"]', "eve": 'role = "read-only"'}
TOKENS = {name: make_token(name) for name in ENTRIES}


def services(runs: Counter):
    """Return two equal services and a workflow. ``runs`` counts the runs of `fail` by its input."""

    def service(name):
        made = Service(name)

        @made.handler
        async def fail(ctx: Context, label: str) -> None:
            await ctx.run(lambda: runs.update([label]))
            raise TerminalError("no")

        @made.handler(inactivity_timeout=0)
        async def nap(ctx: Context, label: str) -> None:
            await ctx.sleep("1h")

        return made

    signup = Workflow("signup")

    @signup.main
    async def run(ctx: WorkflowContext, label: str) -> None:
        raise TerminalError("no")

    return [service("orders"), service("mail"), signup]


class LiveNode:
    def __init__(self, node: Node, runs: Counter):
        self.node, self.runs = node, runs

    async def request(self, method, path, document=None, who="ada", port=None, headers=None):
        """Return the status and the document of a response, by default from the admin port."""

        def exchange():
            address = "127.0.0.1", port or self.node.admin.port
            with closing(http.client.HTTPConnection(*address, timeout=SECONDS_MAX)) as connection:
                given = {"authorization": f"Bearer {TOKENS[who]}"} if who else {}
                given |= {} if document is None else {"content-type": "application/json"}
                connection.request(method, path, document and json.dumps(document), given | (headers or {}))
                answer = connection.getresponse()
                return answer.status, json.loads(answer.read() or "null")

        return await asyncio.to_thread(exchange)

    async def ok(self, *arguments, **options):
        status, document = await self.request(*arguments, **options)
        assert 200 <= status < 300, document
        return document

    async def cli(self, *arguments, who="ada", input=None):
        node = RealNode(Path(), None, grpc=self.node.grpc.port, environment={"HOLDFAST_TOKEN": TOKENS[who]})
        return await asyncio.to_thread(node.cli, *arguments, input=input)

    async def sql(self, statement, who="ada"):
        return (await self.ok("POST", "/query", {"query": statement}, who, headers={"accept": "application/json"}))[
            "rows"
        ]

    async def send(self, path, label="x"):
        """Start an invocation, in a random partition unless it has a key, and return its id."""
        headers = {} if path.startswith("/signup") else {"idempotency-key": uuid4().hex}
        return (await self.ok("POST", path, label, port=self.node.http.port, headers=headers))["invocationId"]

    async def delayed(self, count, service="orders"):
        return {await self.send(f"/{service}/fail/send?delay=1h") for _ in range(count)}

    def statuses(self):
        """Count the invocations by the name of their stored status."""
        tables = [each.storage for each in self.node.processors.values()]
        return Counter(row.status.name for each in tables for _, row in each.scan(t.INVOCATIONS, b""))

    async def until_completed(self, count):
        await until(lambda: self.statuses() == {"COMPLETED": count})

    async def poll(self, path, holds):
        """Return the first document at ``path`` for which ``holds`` is true."""
        async with asyncio.timeout(SECONDS_MAX):
            while not holds(document := (await self.request("GET", path))[1]):  # noqa: ASYNC110 - there is no event
                await asyncio.sleep(0.01)
        return document

    async def ended(self, job):
        return await self.poll(f"/jobs/{job['id']}", lambda found: found["ended_at_ms"])

    async def run_job(self, who="ada", **request):
        return await self.ended(await self.ok("POST", "/jobs", request, who))


def settings_for(directory: Path, settings=None):
    tokens = directory / "tokens.toml"
    tokens.write_text("".join(f'[{name}]\n{ENTRIES[name]}\nsha256 = "{digest(TOKENS[name])}"\n' for name in ENTRIES))
    tokens.chmod(0o600)
    own = {"node.data_dir": str(directory / "data"), "node.partitions": 2, "listen.port_base": 0}
    return load(None, {}, own | {"log.segment_size": "1MiB", "security.tokens": str(tokens)} | (settings or {}))


@asynccontextmanager
async def live_node(directory: Path, settings=None, *, has_app=True):
    runs = Counter()
    node = await Node.start(settings_for(directory, settings))
    try:
        async with Endpoint(services(runs)).running("127.0.0.1:0") as port:
            if has_app:
                await node.deployment_admin.register(f"127.0.0.1:{port}")
            yield LiveNode(node, runs)
    finally:
        await node.stop()

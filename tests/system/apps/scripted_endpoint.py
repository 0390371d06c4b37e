"""A fake endpoint for a real node. It listens in a thread of the test, and sends the raw bytes of a script."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Coroutine, Iterator
from contextlib import contextmanager
from typing import Any, TypeVar

from holdfast_proto import admin_pb2
from holdfast_proto import endpoint_pb2 as ep
from tests.partition_processor.invoker.fake_endpoint import HELLO, FakeEndpoint, Script
from tests.system.harness.site import Site

T = TypeVar("T")

OPTIONS = ep.Options(retry_initial_interval_ms=50, retry_max_interval_ms=200)
IMPATIENT = ep.Options(
    retry_initial_interval_ms=50, retry_max_interval_ms=200, inactivity_timeout_ms=1_000, abort_timeout_ms=1_000
)


def manifest(options: ep.Options = OPTIONS, service: str = "greeter") -> ep.DiscoverResponse:
    """Return a manifest with the service, object and workflow that the invoker's tests use.

    An endpoint that lives for only one test needs its own ``service`` name, or it would receive the calls of later
    tests.
    """
    return ep.DiscoverResponse(
        min_protocol_version=6,
        max_protocol_version=6,
        sdk="scripted/1",
        services=[
            ep.ServiceManifest(
                name=service,
                type=ep.SERVICE,
                handlers=[ep.HandlerManifest(name=name) for name in ("greet", "bad", "quiet")],
                options=options,
            ),
            ep.ServiceManifest(
                name="counter",
                type=ep.VIRTUAL_OBJECT,
                handlers=[ep.HandlerManifest(name="add"), ep.HandlerManifest(name="value", type=ep.SHARED)],
                options=options,
            ),
            ep.ServiceManifest(
                name="flow",
                type=ep.WORKFLOW,
                handlers=[ep.HandlerManifest(name="run", type=ep.WORKFLOW_RUN)],
                options=options,
            ),
        ],
    )


class ScriptedEndpoint:
    """Runs a `FakeEndpoint` in a thread. The test may change `scripts` between two invocations."""

    def __init__(self, answer: bytes, hello: ep.Hello | bytes | None) -> None:
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, name="scripted-endpoint", daemon=True)
        self._thread.start()
        self.endpoint = self.on_loop(_start(hello, answer))

    @property
    def address(self) -> str:
        return self.endpoint.address

    @property
    def scripts(self) -> dict[str, Script]:
        return self.endpoint.scripts

    def on_loop(self, work: Coroutine[Any, Any, T]) -> T:
        return asyncio.run_coroutine_threadsafe(work, self._loop).result(timeout=60)

    def register(self, site: Site) -> admin_pb2.RegisterDeploymentResponse:
        """Register the endpoint with the site's node. Raise `grpc.RpcError` if the node refuses."""
        request = admin_pb2.RegisterDeploymentRequest(address=self.address)
        with site.admin() as admin:
            return admin.RegisterDeployment(request, timeout=60)

    def close(self) -> None:
        self.on_loop(self.endpoint.stop())
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()


async def _start(hello: ep.Hello | bytes | None, answer: bytes) -> FakeEndpoint:
    endpoint = FakeEndpoint(hello, answer)
    await endpoint.start()
    return endpoint


@contextmanager
def scripted_endpoint(
    answer: bytes | ep.DiscoverResponse, hello: ep.Hello | bytes | None = HELLO
) -> Iterator[ScriptedEndpoint]:
    """Run an endpoint that responds to discovery with this manifest, or with these arbitrary bytes."""
    endpoint = ScriptedEndpoint(answer if isinstance(answer, bytes) else answer.SerializeToString(), hello)
    try:
        yield endpoint
    finally:
        endpoint.close()

"""Batches and debounce over HTTP on a real node that is killed, and their refusal by a node of the previous release.

This module is also the app.
"""

from __future__ import annotations

from pathlib import Path

import grpc
import pytest

from benchmarks.harness import processes
from holdfast import Context, Service, serve
from holdfast_proto import admin_pb2
from tests.system.harness.releases import THIRD, environment_of
from tests.system.harness.site import create
from tests.waiting import eventually

pytestmark = pytest.mark.slow
MODULE = "tests.system.features.test_gatherings"
mail = Service("mail")


@mail.handler(batch=4, max_wait="1h")
async def deliver(ctx: Context, names: list[str]) -> list[str]:
    return [f"{name} of {len(names)}" for name in names]


@mail.handler(debounce="1h", per="all")
async def digest(ctx: Context, name: str) -> None: ...


def test_waiting_calls_survive_a_kill_of_the_node(tmp_path: Path) -> None:
    with create(tmp_path) as site:
        site.start_node()
        site.start_endpoint(MODULE)
        items = [site.send("/mail/deliver", item) for item in ("ada", 7, "bob")]
        debounced = site.send("/mail/digest", "ada")
        site.node.kill()
        site.start_node()
        assert site.call("/mail/deliver", "eve") == "eve of 3"
        assert (site.result(items[0]), site.attach(items[1]).status) == ("ada of 3", 400)
        assert site.result(items[2]) == "bob of 3"
        site.send("/mail/digest", "bob")
        assert site.attach(debounced).status == 409


@pytest.mark.long
def test_a_node_of_format_3_refuses_the_app(tmp_path: Path) -> None:
    with create(tmp_path) as site:
        site.node.environment = environment_of(THIRD, tmp_path)
        site.start_node()
        port = site.port + processes.PORTS_PER_NODE
        site.endpoints.append(processes.app_process(MODULE, tmp_path, port))
        site.endpoints[-1].start()

        def is_refused() -> bool:
            with site.admin() as admin, pytest.raises(grpc.RpcError) as caught:
                admin.RegisterDeployment(admin_pb2.RegisterDeploymentRequest(address=f"127.0.0.1:{port}"), timeout=60)
            return "needs a newer node" in caught.value.details()

        eventually(is_refused, "the node refuses the app")


if __name__ == "__main__":
    serve([mail])

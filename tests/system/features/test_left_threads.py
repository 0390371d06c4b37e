"""On a real node, a key waits for the thread of a timed-out step, through a restart of the node."""

from __future__ import annotations

import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from benchmarks.harness.processes import Process, free_ports
from tests.cluster.real_node import start_node
from tests.waiting import eventually

pytestmark = pytest.mark.slow

APP = """
import contextlib, pathlib, sys, time
from holdfast import ObjectContext, RetryPolicy, TerminalError, VirtualObject, asgi, serve
product, folder = VirtualObject("product"), pathlib.Path(sys.argv[1])
def publish(key: str, price: str) -> None:
    while price == "old" and not (folder / f"{key}.gate").exists():
        time.sleep(0.02)
    with open(folder / key, "a") as file:
        print(price, file=file)
@product.handler
async def set_price(ctx: ObjectContext, price: str) -> None:
    with contextlib.suppress(TerminalError):
        step = ctx.step(timeout=0.5 if price == "old" else 60, retry=RetryPolicy(max_attempts=1))
        await step(publish, ctx.key, price)
if sys.argv[2] == "http":
    import uvicorn
    uvicorn.run(asgi.app([product]), host="127.0.0.1", port=int(sys.argv[3]))
else:
    serve([product])
"""


@pytest.mark.parametrize("transport", ["worker", "http", pytest.param("address", marks=pytest.mark.long)])
def test_the_next_call_waits_for_the_thread_an_operator_or_the_end_of_the_process(
    transport: str, tmp_path: Path
) -> None:
    base = free_ports(6)
    address = f"127.0.0.1:{base + 5}"
    with ExitStack() as stack:
        node = start_node(tmp_path, "--port-base", str(base))
        stack.callback(lambda: node.process.kill())
        variables = {
            "worker": {"HOLDFAST_CONNECT": node.address, "HOLDFAST_VERSION": "1"},
            "address": {"HOLDFAST_BIND": address},
            "http": {},
        }[transport]
        command = [sys.executable, "-c", APP, str(tmp_path), transport, str(base + 5)]
        app = Process("app", command, tmp_path / "app.log", variables)
        stack.callback(app.kill)
        app.start()
        if transport != "worker":
            where = [f"http://{address}", "--http1"] if transport == "http" else [address]
            eventually(lambda: node.cli("deployments", "register", *where).code == 0, "it is registered", process=app)
        eventually(lambda: "product" in node.done("services", "list"), "the service is known", process=app)

        def written(key: str) -> list[str]:
            return (tmp_path / key).read_text().split() if (tmp_path / key).exists() else []

        def causes(invocation_id: str) -> list[dict[str, str]]:
            found: list[dict[str, str]] = node.json("invocations", "why", invocation_id)["invocations"][0]["causes"]
            return found

        def send(key: str, price: str) -> str:
            return str(node.client().request("POST", f"/product/{key}/set_price/send", price).json()["invocationId"])

        keys = ("ends", "resumed", "killed", "lost")
        old, new = ({key: send(key, price) for key in keys} for price in ("old", "new"))
        for key in keys:
            eventually(lambda key=key: causes(new[key])[0]["kind"] == "step_thread", "the first call has ended")
        node.process.kill()
        node = start_node(tmp_path, "--port-base", str(base))

        node.done("invocations", "resume", new["resumed"])
        node.done("invocations", "kill", old["killed"])
        eventually(lambda: written("resumed") == written("killed") == ["new"], "an operator has ended the waits")
        [cause] = causes(new["ends"])
        assert (cause["kind"], cause["name"], cause["other_id"]) == ("step_thread", "publish", old["ends"])
        (tmp_path / "ends.gate").touch()
        eventually(lambda: len(written("ends")) == 2, "the second call has run")
        assert (written("ends"), written("lost")) == (["old", "new"], [])
        app.kill()
        eventually(lambda: causes(new["lost"])[0]["kind"] != "step_thread", "the process counts as gone", 60)

"""`holdfast invocations why` explains what an invocation waits for, on a real node."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from benchmarks.harness.processes import Process
from tests.cluster.cli.conftest import Deploy
from tests.cluster.real_node import RealNode
from tests.waiting import eventually


def why(real: RealNode, invocation: str, *fragments: str) -> Callable[[], bool]:
    """Return a check that the explanation contains all ``fragments``."""
    return lambda: all(fragment in real.done("invocations", "why", invocation) for fragment in fragments)


def test_an_unresolved_promise_is_named(real: RealNode, key: str) -> None:
    invocation = real.done("send", f"publish/{key}/run", '"News"')
    eventually(why(real, invocation, f"it waits for the promise 'approved' of publish/{key}"), "it is named")
    document = real.json("invocations", "why", invocation)
    assert document["invocations"][0]["causes"][0]["since_ms"] > 0
    real.done("call", f"publish/{key}/approve", '"Ada"')
    assert "it has ended" in real.done("invocations", "why", invocation)


def test_the_holder_of_a_key_is_named_and_explained(real: RealNode, key: str) -> None:
    first, second = (real.done("send", f"desk/{key}/wait", '"x"') for _ in range(2))
    eventually(why(real, second, f"{first} holds desk/{key}", "it waits for its awakeable sign_1"), "it is explained")
    real.done("invocations", "kill", second, first)
    explanation = real.done("invocations", "why", first)
    assert f"desk/{key}/wait has failed" in explanation
    assert "it has ended with 409: killed" in explanation


@pytest.mark.discards_work
def test_an_unreachable_endpoint_is_named(real: RealNode, deploy: Deploy, processes: dict[str, Process]) -> None:
    name, address = deploy("one")
    real.done("deployments", "register", address)
    processes[address].kill()
    invocation = real.done("send", f"{name}/say")
    eventually(why(real, invocation, "backing off", address, "retried automatically"), "the endpoint is named")
    real.done("invocations", "kill", invocation)

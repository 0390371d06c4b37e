"""A test that leaves something on a shared node fails by itself, and the next one finds the node clean."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from holdfast_cluster.core.troubles.outcomes import FAILED_MIN
from tests.cluster.real_node import RealNode, start_node
from tests.shared_nodes import SharedNode

CAUSES = {
    "invocation .* of desk/wait": ("send", "desk/left/wait", '"x"'),
    "invocation .* of greeter/greet": ("send", "greeter/greet", '"x"', "--delay", "1h"),
    "schedule left": ("schedules", "create", "left", "greeter/greet", '"x"', "--cron", "0 0 29 2 *"),
    "trouble service_paused": ("services", "pause", "greeter"),
    "trouble cluster_paused": ("cluster", "pause"),
}


@pytest.fixture
def node(real: RealNode, tmp_path: Path) -> Iterator[RealNode]:
    started = start_node(tmp_path, "--set", "node.partitions=1")
    try:
        started.done("deployments", "register", real.app_address)
        yield started
    finally:
        started.process.kill()


def test_each_kind_of_leftover_is_named_and_removed(node: RealNode, real: RealNode) -> None:
    alias = real.directory / "alias.sock"
    alias.symlink_to(node.app_address.removeprefix("unix:"))
    deployment = {
        "deployment .* in namespace team": ("deployments", "register", f"unix:{alias}", "--namespace", "team")
    }
    check = SharedNode(node.address).left_clean
    bystander = node.done("send", "desk/bystander/wait", '"x"')
    for leftover, command in (CAUSES | deployment).items():
        with check(discards=False, seconds=0):
            with pytest.raises(pytest.fail.Exception, match=leftover), check(discards=False, seconds=0):
                node.done(*command)
            with check(discards=True):
                node.done(*command)
    assert node.json("invocations", "describe", bystander)["invocation"]["status"] != "completed"


def test_a_failing_handler_is_blamed_only_on_a_test_that_made_it_fail_often_enough(node: RealNode) -> None:
    def fail(times: int) -> None:
        for _ in range(times):
            assert node.cli("call", "greeter/refuse", '"x"').code

    check = SharedNode(node.address).left_clean
    for _ in range(2):
        with check(discards=False, seconds=0):
            fail(FAILED_MIN // 2)
    assert node.cli("status").code == 1
    with pytest.raises(pytest.fail.Exception, match="mostly_failing"), check(discards=False, seconds=0):
        fail(FAILED_MIN + 1)


@pytest.fixture(scope="module")
def must_have_ended(node_and_app: RealNode) -> Iterator[list[str]]:
    ids: list[str] = []
    yield ids
    assert [node_and_app.json("invocations", "describe", each)["invocation"]["status"] for each in ids] == ["completed"]


@pytest.mark.discards_work
def test_the_mark_ends_the_work_of_a_test(real: RealNode, key: str, must_have_ended: list[str]) -> None:
    must_have_ended.append(real.done("send", f"desk/{key}/wait", '"x"'))

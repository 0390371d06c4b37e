"""Invocations that the previous release left in the middle of a cancellation or a saga finish under their own rules."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from holdfast import SyncClient
from tests.system.harness import site as sites
from tests.system.harness.releases import THIRD, environment_of
from tests.waiting import eventually


@pytest.mark.slow
def test_each_invocation_keeps_the_rules_that_it_began_under(tmp_path: Path) -> None:
    notes, previous = tmp_path / "notes", environment_of(THIRD, tmp_path)
    notes.mkdir()

    def noted(who: str, *expected: str) -> None:
        def read() -> list[str]:  # A step that was killed before its result was stored runs again.
            return (notes / who).read_text().split() if (notes / who).exists() else []

        eventually(lambda: set(read()) == set(expected), f"{who} notes {expected}")

    with sites.create(tmp_path) as site, SyncClient(f"127.0.0.1:{site.port + 1}") as client:

        def cancelled_batch(who: str, how: str, then_checkpoint: bool = False) -> str:
            invocation = site.send("/shop/batch", {"who": who, "then_checkpoint": then_checkpoint})
            noted(who, "waits")
            client.cancel(invocation)
            noted(who, "waits", how)
            return invocation

        command = site.node.command
        site.node.command = [sys.executable, "-P", "-c", "from holdfast_cluster.cli.main import main; main()"]
        site.node.command += command[1:]
        site.node.environment = previous
        site.start_node()
        app = site.start_endpoint("tests.system.upgrades.cancelled_app", NOTES=str(notes), **previous)
        old, renewed = cancelled_batch("old", "returned"), cancelled_batch("renewed", "returned", then_checkpoint=True)
        order = site.send("/shop/order", "order")
        noted("order", "undoing")

        app.kill()
        app.environment = {name: value for name, value in app.environment.items() if name not in previous}
        app.start()
        on_old_node = cancelled_batch("on-old-node", "raised")

        site.node.kill()
        site.node.command, site.node.environment = command, {}
        site.start_node()
        (notes / "go").touch()
        for invocation in (old, renewed, on_old_node):
            client.signal(invocation, "go", "on")
        assert (site.result(old), site.result(on_old_node)) == ("returned", "raised")
        assert site.attach(order).status == 410
        noted("order", "undoing", "undone", "refunded")

        eventually(lambda: site.invocation(renewed).checkpoints, "it takes its checkpoint")
        eventually(lambda: site.invocation(renewed).journal_size > 1, "it has made its call again")
        client.cancel(renewed)
        noted("renewed", "waits", "returned", "raised")

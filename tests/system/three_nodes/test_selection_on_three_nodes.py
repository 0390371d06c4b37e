"""A bulk kill and the check for private handlers also work when another node leads the invocation's partition."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest
from click.testing import CliRunner

from benchmarks.harness.cluster import serving
from holdfast import Client, IngressError
from holdfast_cluster.cli.main import cli
from tests.cluster.selection import app
from tests.waiting import eventually

CALLS = 40


@pytest.mark.slow
def test_private_calls_refuse_clients_on_each_node_and_are_killed_without_a_start(tmp_path: Path) -> None:
    starts = tmp_path / "starts"
    starts.touch()
    with serving("tests.cluster.selection.app", tmp_path, STARTS=str(starts)) as (cluster, _):

        def holdfast(*arguments: str) -> str:
            ended = CliRunner().invoke(cli, [*arguments, "--address", cluster.grpc[0]])
            assert ended.exit_code == 0, ended.output
            return ended.stdout

        async def send_to_all_partitions() -> list[str]:
            async with Client(cluster.grpc[0]) as client:
                return [(await client.send(app.limited, "x", idempotency_key=str(n))).id for n in range(CALLS)]

        async def is_refused(address: str, invocation_id: str) -> bool:
            async with Client(address) as client:
                with pytest.raises(IngressError) as raised:
                    await client.output(invocation_id)
            return "is private" in str(raised.value)

        ids = asyncio.run(send_to_all_partitions())
        eventually(lambda: len(starts.read_text().split()) == 2, "two calls have their permits", 60)
        holdfast("services", "configure", "jobs/limited", "private=true")
        for address in cluster.grpc:
            eventually(lambda at=address: asyncio.run(is_refused(at, ids[0])), "a client is refused")

        assert holdfast("invocations", "kill", "--service", "jobs", "--yes") == f"killed {CALLS} invocations\n"
        holdfast("call", "jobs/succeed")
        assert len(starts.read_text().split()) == 2

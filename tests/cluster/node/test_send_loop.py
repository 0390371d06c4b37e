"""A real node holds the results of tasks during a loop of sends, unless their worker has a ``concurrency``."""

from __future__ import annotations

from pathlib import Path

import pytest

from holdfast import Client, Endpoint, Service
from holdfast_cluster.core.config.loading import load
from holdfast_cluster.node.node import Node
from holdfast_partition_processor.leader.proposing import send_loop
from holdfast_partition_processor.model.command import Effects
from holdfast_proto.journal.framing import MessageType
from holdfast_proto.names.identifiers import decode_invocation_id
from tests.waiting import SECONDS_MAX, until


@pytest.mark.parametrize(("concurrency", "is_held"), [(None, True), (8, False)])
async def test_a_result_is_held_until_a_client_waits(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, concurrency: int | None, is_held: bool
) -> None:
    for name in ("TURN_SECONDS", "HOLD_SECONDS_MAX"):  # No delay ends the loop, however slow the machine is.
        monkeypatch.setattr(send_loop, name, 10 * SECONDS_MAX)
    jobs = Service("jobs")

    @jobs.task
    async def work(number: int) -> int:
        return number

    def has_ended_all() -> bool:
        return sum(each.counts.succeeded for each in node.processors.values()) == sends + 1

    def holds_last_result() -> bool:
        commands = (command for each in node.processors.values() for command in each.unapplied())
        last = [each for each in commands if type(each) is Effects and each.id == decode_invocation_id(sent.id)]
        has_result = any(frame.type == MessageType.PROPOSE_RUN_COMPLETION for each in last for frame in each.frames)
        return has_result and any(each.counts.appended < each.counts.accepted for each in node.processors.values())

    sends = 2 * send_loop.SENDS_MIN
    node = await Node.start(load(None, {}, {"node.data_dir": str(tmp_path), "listen.port_base": 0}))
    try:
        address = f"127.0.0.1:{node.grpc.port}"
        async with Endpoint([jobs], connect=address, concurrency=concurrency).running(), Client(address) as client:
            assert await client.call(work, 0) == 0
            for number in range(sends):
                sent = await client.send(work, number)
            if is_held:
                await until(lambda: holds_last_result() and node._host._send_loop.held)
            else:
                await until(has_ended_all)

            assert await sent.result() == sends - 1
    finally:
        await node.stop()


async def test_a_stop_releases_the_held_commands_before_anything_closes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    node = await Node.start(load(None, {}, {"node.data_dir": str(tmp_path), "listen.port_base": 0}))
    events, retire = [], node.log.retire
    monkeypatch.setattr(node.log, "retire", lambda **given: events.append("retired") or retire(**given))
    node._host._send_loop.held[-1] = lambda: events.append("released")

    await node.stop()

    assert events == ["released", "retired"]

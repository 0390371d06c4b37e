"""How a transport detects that the peer's process was killed or stopped."""

from __future__ import annotations

import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager

import pytest
from msgspec.structs import replace

from holdfast_log.network.transport import TransportOptions
from holdfast_log.network.transport_grpc import GrpcTransport
from tests.log.network.test_transport import RecordingEvents
from tests.waiting import until

NODE = """
import asyncio, sys
from holdfast_log.network.transport_grpc import GrpcTransport
from tests.log.network.test_transport import RecordingEvents

async def main(name, peer, address):
    transport = GrpcTransport("c", name)
    await transport.listen("127.0.0.1", 0)
    transport.connect(peer, address)
    transport.start(RecordingEvents(), b"disk")
    print(transport.address, flush=True)
    await asyncio.sleep(60)

asyncio.run(main(*sys.argv[1:]))
"""

OPTIONS = TransportOptions(redial_seconds_min=0.01, redial_seconds_max=0.1, silence_seconds_max=1.0)


@contextmanager
def process(name: str, peer: str, address: str) -> Iterator[tuple[subprocess.Popen[str], str]]:
    """Run a node in its own process, and yield the process and its address."""
    command = [sys.executable, "-c", NODE, name, peer, address]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as running:
        try:
            assert running.stdout is not None
            yield running, running.stdout.readline().strip()
        finally:
            running.kill()


async def here(name: str, options: TransportOptions = OPTIONS) -> tuple[GrpcTransport, RecordingEvents]:
    transport, events = GrpcTransport("c", name, options=options), RecordingEvents()
    await transport.listen("127.0.0.1", 0)
    return transport, events


@pytest.mark.parametrize(("name", "other"), [("m", "a"), ("m", "z")], ids=["it dialled", "it was dialled"])
async def test_a_killed_process_is_noticed_by_the_end_of_its_connection(name: str, other: str) -> None:
    transport, events = await here(name, replace(OPTIONS, silence_seconds_max=600))
    with process(other, name, transport.address) as (running, address):
        transport.connect(other, address)
        transport.start(events, b"disk")
        await until(lambda: events.calls == [f"connected {other}"])
        running.kill()
        await until(lambda: events.calls[-1] == f"disconnected {other}")
    await transport.close()


@pytest.mark.slow
@pytest.mark.parametrize(("name", "other"), [("m", "a"), ("m", "z")], ids=["it dialled", "it was dialled"])
async def test_a_stopped_process_is_disconnected_and_reconnected_when_it_resumes(name: str, other: str) -> None:
    transport, events = await here(name)
    with process(other, name, transport.address) as (running, address):
        transport.connect(other, address)
        transport.start(events, b"disk")
        await until(lambda: events.calls == [f"connected {other}"])
        running.send_signal(signal.SIGSTOP)
        await until(lambda: events.calls[1:2] == [f"disconnected {other}"])
        running.send_signal(signal.SIGCONT)
        await until(lambda: events.calls[-1] == f"connected {other}")
    await transport.close()

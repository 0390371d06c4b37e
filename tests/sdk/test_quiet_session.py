"""Keepalive on idle sessions."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

import grpc.aio
import pytest

from holdfast import Context, Endpoint, Service
from holdfast._serving.sessions import servicer
from holdfast_proto import endpoint_pb2 as ep
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.endpoint_pb2_grpc import EndpointStub
from holdfast_proto.journal.framing import PROTOCOL_VERSION, encode_frame
from holdfast_proto.journal.framing import MessageType as M
from tests.system.harness.half_open import Proxy

PING_INTERVAL_MS = 1_200
PINGS = 5
"""gRPC's servers hang up at the third ping that comes sooner than they allow."""

HELLO = ep.Hello(
    session_version=1,
    stream_credit_bytes=1 << 20,
    session_credit_bytes=1 << 20,
    frame_bytes_max=1 << 20,
    takes_offers=True,
)
OPENING = b"".join(
    encode_frame(code, message.SerializeToString())
    for code, message in (
        (M.OPEN, ep.Open(service="quiet", handler="waits", protocol_version=PROTOCOL_VERSION, invocation_id="inv_1")),
        (M.START, pb.StartMessage(id=bytes(24), known_entries=1)),
        (M.INPUT, pb.InputCommandMessage()),
    )
)
"""The frames that start an attempt."""
quiet = Service("quiet")


@quiet.handler
async def nothing(ctx: Context) -> None: ...


@quiet.handler
async def waits(ctx: Context) -> str:
    return await ctx.awakeable(str)


@pytest.mark.slow
async def test_idle_session_tolerates_keepalive_pings() -> None:
    options = (("grpc.keepalive_time_ms", PING_INTERVAL_MS), ("grpc.http2.max_pings_without_data", 0))
    async with (
        Endpoint([quiet]).running("127.0.0.1:0") as port,
        grpc.aio.insecure_channel(f"127.0.0.1:{port}", options=options) as channel,
    ):
        session = EndpointStub(channel).Session()
        await session.write(ep.SessionFlush(hello=HELLO))
        greeting = await session.read()
        assert isinstance(greeting, ep.SessionFlush)
        assert greeting.HasField("hello")
        reading = asyncio.ensure_future(session.read())
        ended, _ = await asyncio.wait([reading], timeout=(PINGS + 1) * PING_INTERVAL_MS / 1000)
        assert not ended, f"the session ended: {await reading}"
        reading.cancel()
        session.cancel()


@pytest.mark.slow
async def test_attempts_end_when_the_node_vanishes_silently(monkeypatch: pytest.MonkeyPatch) -> None:
    """The connection stays open but carries nothing, so only the keepalive can detect the loss."""
    monkeypatch.setattr(servicer, "KEEPALIVE_SECONDS", 0.5)
    monkeypatch.setattr(servicer, "KEEPALIVE_TIMEOUT_SECONDS", 0.5)
    served = Endpoint([quiet])
    async with served.running("127.0.0.1:0") as port:
        proxy = await asyncio.to_thread(Proxy, port)
        async with grpc.aio.insecure_channel(f"127.0.0.1:{proxy.port}") as channel:
            session = EndpointStub(channel).Session()
            await session.write(ep.SessionFlush(hello=HELLO, stream_ids=[1], frames=[OPENING]))
            await until(lambda: served.attempts == 1)
            await asyncio.to_thread(proxy.fall_silent)
            await until(lambda: served.attempts == 0)
            session.cancel()
        await asyncio.to_thread(proxy.close)


async def until(what: Callable[[], bool]) -> None:
    async with asyncio.timeout(10):
        while not what():  # noqa: ASYNC110 - there is no event to wait for
            await asyncio.sleep(0.02)

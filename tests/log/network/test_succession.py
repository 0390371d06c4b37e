"""A member of a replaced cluster learns that from the handshake, whichever side dials, and is never connected."""

import pytest

from holdfast_log.network.transport_grpc import GrpcTransport
from holdfast_log.network.transport_tcp import TcpTransport
from tests.log.network.test_transport import OPTIONS, RecordingEvents
from tests.waiting import until


@pytest.mark.parametrize("kind", [TcpTransport, GrpcTransport])
@pytest.mark.parametrize("old_dials", [True, False])
async def test_an_old_member_learns_of_its_successor(kind, old_dials):
    old = kind("old", "a" if old_dials else "c", options=OPTIONS)
    new = kind("new", "b", options=OPTIONS)
    events, successors = RecordingEvents(), []
    new.replaces, old.on_replaced, new.on_replaced = ("older", "old"), successors.append, successors.append
    dialler, dialled = (old, new) if old_dials else (new, old)
    try:
        dialler.connect(dialled.node, f"127.0.0.1:{await dialled.listen('127.0.0.1')}")
        for each in (old, new):
            each.start(events, b"disk")
        await until(lambda: len(successors) > 1)
    finally:
        for each in (dialler, dialled):
            await each.close()
    assert (set(successors), events.calls) == ({"new"}, [])

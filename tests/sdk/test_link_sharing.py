"""The sessions of one process compete for a narrow link, on virtual time."""

import asyncio
from types import SimpleNamespace

import pytest

from holdfast._serving.sessions.link_sharing import LinkSharing
from holdfast._serving.worker import connector
from holdfast_proto.features.workers import RELAYED_METADATA
from holdfast_proto.sessions.session import MIB
from holdfast_proto.sessions.session_fragments import STUCK_SECONDS
from tests.programs.pairs.virtual_loop import on_virtual_time
from tests.proto.test_session_fragments import connected, deliver


@pytest.mark.parametrize("app", [0, 1], ids=["up", "down"])
@pytest.mark.parametrize("then", ["advances", "stays stuck"])
@on_virtual_time
async def test_a_transfer_gives_way_to_a_starving_one_for_a_limited_time(app, then, monkeypatch):
    monkeypatch.setattr("holdfast_proto.sessions.session_fragments.BURST_BYTES", 0)

    async def advances(sender, receiver):
        deliver(receiver, sender)
        sent = deliver(sender, receiver)
        await asyncio.sleep(0.45)
        return bool(sent)

    winner, loser = connected(), connected()
    for sender, receiver in (winner, loser):
        sender.clock = receiver.clock = asyncio.get_running_loop().time
        sender.put(1, bytes(8 * MIB))
        deliver(sender, receiver)
    assert [await advances(*winner) for _ in range(2)] == [True, True]
    LinkSharing([winner[app], loser[app]]).watch()
    assert [await advances(*winner) for _ in range(4)] == [True, False, False, False]
    woken = asyncio.Event()
    winner[app].wake = woken.set
    if then == "advances":
        assert await advances(*loser)
    await asyncio.wait_for(woken.wait(), 0.1 if then == "advances" else STUCK_SECONDS)
    assert not winner[app].is_starving
    assert await advances(*winner)


@pytest.mark.parametrize(
    ("has_transfer", "is_full", "is_kept"), [(True, True, True), (True, False, False), (False, True, False)]
)
@on_virtual_time
async def test_a_silent_route_is_kept_only_for_a_transfer_that_competes_with_another(has_transfer, is_full, is_kept):
    loop = asyncio.get_running_loop()
    ended = loop.create_future()
    session = SimpleNamespace(ready=True, has_transfer=has_transfer, shares_full_link=is_full)
    call = SimpleNamespace(sent_bytes=0, received_bytes=0, writable=False, has_partial_message=False)
    call.metadata, call.protocol = {RELAYED_METADATA.encode(): b"1"}, SimpleNamespace(abort=ended.set_result)
    assert await connector._stays_silent(connector._Link("node", session, call, ended)) != is_kept
    began_at = loop.time()
    await connector._exchange_heartbeats(session, call, ended)
    assert loop.time() - began_at == pytest.approx(40 if is_kept else 4, abs=0.1)

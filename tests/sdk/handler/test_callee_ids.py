"""A callee's id that arrives alone advances the handler only if something waits for it."""

import pytest

from holdfast import Context
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.journal.framing import MessageType as M
from tests.sdk.bench import Bench, BenchCall
from tests.sdk.inline_handlers import service

CALLEE_ID = (M.CALL_INVOCATION_ID_COMPLETION, pb.Notification(completion_id=1, invocation_id="inv_callee"))
RESULT = (M.CALL_COMPLETION, pb.Notification(completion_id=2, value=pb.Value(content=b'"result"')))


@pytest.fixture
async def caller(monkeypatch):
    """Return a function that starts a handler and lets it block on its call, which the node leaves unanswered."""

    async def handler(ctx: Context, awaits_id_only: bool) -> str:
        call = ctx.call(target, True)
        if not awaits_id_only:
            await call
        return await call.invocation_id

    async def start(awaits_id_only: bool):
        call = bench.begin(target, awaits_id_only)
        await bench.settle()
        return bench, call

    monkeypatch.setattr(BenchCall, "_called", lambda *_: None)
    made, target = service(handler)
    bench = Bench([made])
    yield start
    bench.close()


async def test_an_awaited_id_is_delivered_at_once(caller):
    bench, call = await caller(awaits_id_only=True)
    call.send_frames(CALLEE_ID)
    await bench.settle(call)
    assert call.output == b'"inv_callee"'


async def test_an_id_that_is_not_awaited_is_delivered_with_the_result(caller):
    bench, call = await caller(awaits_id_only=False)
    call.send_frames(CALLEE_ID)
    await bench.settle()
    call.send_frames(RESULT)
    await bench.settle(call)
    assert call.output == b'"inv_callee"'


@pytest.mark.parametrize("id_is_first", [True, False])
async def test_a_cancellation_reaches_the_callee_in_either_order(caller, id_is_first):
    bench, call = await caller(awaits_id_only=False)
    events = [call.cancel, lambda: call.send_frames(CALLEE_ID)]
    for event in reversed(events) if id_is_first else events:
        event()
        await bench.settle()
    await bench.settle(call)
    assert [command.target_invocation_id for code, command in call.commands if code == M.SEND_SIGNAL] == ["inv_callee"]

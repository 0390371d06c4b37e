"""A step's Run command waits a moment for the step's outcome, and is never lost or reordered by that."""

import pytest

from holdfast_partition_processor.invoker.attempt.options import InvokerOptions
from holdfast_partition_processor.model.command import AttemptFailed, HandlerType
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.journal.framing import REQUESTED_ACK
from holdfast_proto.journal.framing import MessageType as M
from tests.partition_processor.invoker.conftest import INPUT
from tests.partition_processor.invoker.fake_endpoint import error, frame, propose, run

SET = frame(M.SET_STATE, pb.SetStateCommandMessage(key=b"status", value=pb.Value(content=b"1")))


async def started(bench, hold_seconds, first):
    """Start an attempt that sends ``first``. Return its row, and a function that sends further frames."""

    async def script(connection, seen):
        await connection.send((seen.id, first))

    bench.make_invoker(InvokerOptions(run_hold_seconds=hold_seconds))
    bench.endpoint.scripts["add"] = script
    row = bench.row("add", "counter", "k", HandlerType.EXCLUSIVE)
    bench.start(row, INPUT)
    await bench.until(lambda: bench.invoker.attempt(row.id).has_open_step)
    return row, lambda frames: bench.endpoint.connections[0].send((bench.endpoint.opened[0].id, frames))


def types(command):
    return [each.type for each in command.frames]


async def test_a_short_step_is_one_command_and_all_of_it_is_credited(bench):
    row, send = await started(bench, 3600, SET + run(1))
    await send(propose(1))
    (command,) = await bench.commands(row.id)
    assert types(command) == [M.SET_STATE, M.RUN, M.PROPOSE_RUN_COMPLETION]
    bench.stored(command)
    attempt = bench.invoker.attempt(row.id)
    assert attempt.stored_bytes == attempt.submitted_bytes == len(SET + run(1) + propose(1))


async def test_a_long_step_is_stored_while_it_runs(bench):
    row, send = await started(bench, 0.01, SET + run(1))
    await bench.commands(row.id)
    await send(propose(1))
    first, second = await bench.commands(row.id, 2)
    assert (types(first), types(second)) == ([M.SET_STATE, M.RUN], [M.PROPOSE_RUN_COMPLETION])


@pytest.mark.parametrize("ending", [error("broken"), b"garbage", None])
async def test_a_held_command_is_stored_before_the_failure_of_its_attempt(bench, ending):
    row, send = await started(bench, 3600, run(1))
    await (bench.endpoint.stop() if ending is None else send(ending))
    stored, failed = await bench.commands(row.id, 2)
    assert (types(stored), type(failed)) == ([M.RUN], AttemptFailed)


@pytest.mark.parametrize(
    "frames",
    [
        frame(M.RUN, pb.RunCommandMessage(result_completion_id=1), REQUESTED_ACK),
        frame(M.SLEEP, pb.SleepCommandMessage(result_completion_id=2)) + run(1),
        run(2) + propose(2) + run(1),
        frame(M.SET_STATE, pb.SetStateCommandMessage(key=b"large", value=pb.Value(content=bytes(20_000)))) + run(1),
    ],
    ids=["acknowledgement", "sleep", "outcome", "credit"],
)
async def test_nothing_is_held_that_the_endpoint_may_be_waiting_for(bench, frames):
    row, _ = await started(bench, 3600, frames)
    assert [types(each)[-1] for each in bench.host.of(row.id)] == [M.RUN]

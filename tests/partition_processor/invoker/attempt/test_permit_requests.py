"""A step starts only on a grant that follows its own request in the log, and not on one for a lost attempt's."""

import json

from msgspec.structs import replace

from holdfast_partition_processor.model.action import StepAdmitted
from holdfast_proto import endpoint_pb2 as ep
from holdfast_proto.journal.framing import MessageType as M
from tests.partition_processor.invoker.conftest import INPUT
from tests.partition_processor.invoker.fake_endpoint import frame, run


def request(step):
    return frame(M.STEP_LIMIT, ep.StepLimit(step=step, limit=json.dumps({"name": "model", "at_once": 1}), weight=100))


class App:
    """The app's side of one attempt."""

    def __init__(self, bench):
        self.bench, self.row = bench, bench.row("quiet")

    async def open(self):
        async def script(connection, seen): ...

        self.bench.endpoint.scripts["quiet"] = script
        self.bench.start(self.row, INPUT)
        await self.bench.until(lambda: self.bench.endpoint.opened)
        return self

    async def send(self, frames):
        """Return the command that the frames become."""
        bench, before = self.bench, len(self.bench.host.submitted)
        await bench.endpoint.connections[0].send((bench.endpoint.opened[-1].id, frames))
        return (await bench.commands(self.row.id, before + 1))[-1]

    def is_granted(self, step):
        grant = StepAdmitted(self.row.id, self.row.attempt, step)
        if deliver := self.bench.invoker.admitted(grant):
            deliver(grant)
        return deliver is not None


async def test_a_grant_counts_only_once_the_request_is_applied(bench):
    app = await App(bench).open()
    assert not app.is_granted(1)
    command = await app.send(run(1) + request(1))
    assert not app.is_granted(1)
    bench.stored(command)
    assert app.is_granted(1)
    assert not app.is_granted(1)
    await bench.until(lambda: M.STEP_LIMIT in bench.endpoint.opened[0].codes())


async def test_each_part_of_a_split_command_applies_only_its_own_requests(bench):
    app = await App(bench).open()
    bench.stored(await app.send(run(3) + request(3)))
    command = await app.send(run(1) + request(1) + run(2) + request(2))
    bench.stored(replace(command, frames=command.frames[:2]))
    assert (app.is_granted(1), app.is_granted(2)) == (True, False)
    bench.stored(replace(command, frames=command.frames[2:]))
    assert app.is_granted(2)


async def test_a_renewal_is_answered_and_a_withdrawn_request_is_not(bench):
    app = await App(bench).open()
    bench.stored(await app.send(run(1) + request(1) + run(2) + request(2)))
    assert app.is_granted(1)
    renewal, release = ep.StepLimit(step=1, renews=True), ep.StepLimit(step=2)
    bench.stored(await app.send(frame(M.STEP_LIMIT, renewal) + frame(M.STEP_LIMIT, release)))
    assert (app.is_granted(1), app.is_granted(2)) == (True, False)


async def test_a_request_stays_open_when_the_attempt_continues_in_a_further_http_request(bench):
    app = await App(bench).open()
    bench.stored(await app.send(run(1) + request(1)))
    bench.invoker.attempt(app.row.id).restart_from(app.row)
    assert app.is_granted(1)


async def test_a_grant_that_a_freeze_has_delayed_does_not_reach_a_later_stream(bench):
    app = await App(bench).open()
    bench.stored(await app.send(run(1) + request(1)))
    grant = StepAdmitted(app.row.id, app.row.attempt, 1)
    deliver = bench.invoker.admitted(grant)
    bench.invoker.abort(app.row.id)
    bench.start(app.row, INPUT)
    await bench.until(lambda: len(bench.endpoint.opened) == 2)
    deliver(grant)
    bench.stored(await app.send(run(2) + request(2)))
    assert app.is_granted(2)
    seen = bench.endpoint.opened[1]
    await bench.until(lambda: M.STEP_LIMIT in seen.codes())
    assert [ep.StepLimit.FromString(body).step for code, body in seen.frames if code == M.STEP_LIMIT] == [2]

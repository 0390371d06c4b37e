"""A rate counts the starts that an app sees, with a real processor and invoker, and an app that the test plays."""

from __future__ import annotations

import pytest

from holdfast_partition_processor.invoker.queue import grant_holders, renewals
from holdfast_partition_processor.machine.limits import rate
from holdfast_partition_processor.model import command as c
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.cluster.release import RESERVED_STARTS_FORMAT, required_format
from holdfast_partition_processor.model.ids import limit_id
from holdfast_partition_processor.model.invocation import Status
from holdfast_partition_processor.model.limits.flow import Grant, Limit, Use
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.journal.framing import MessageType as M
from tests.partition_processor.invoker.fake_endpoint import frame, propose, run
from tests.partition_processor.invoker.queue.test_stored_queues import Site

HOURLY = (Use("api", Limit(rate=3, period_ms=3_600_000)),)
SPACED = (Use("api", Limit(rate=20, period_ms=200_000, burst=1)),)
SPACING_MS = 10_000


class RatedSite(Site):
    async def wait(self, ms):
        self.now_ms += ms
        timers = [(int.from_bytes(sub[:8]), sub[8:]) for sub, _ in self.store.scan(t.TIMERS, b"")]
        await self.submit(*(c.TimerFired(*each) for each in timers if each[0] <= self.now_ms))

    async def run_spaced(self, count):
        """Return the calls that run in each of so many spacings."""
        ran = []
        for _ in range(count):
            ran.append(await self.run())
            await self.wait(SPACING_MS)
        return ran

    async def wait_spacings(self, count):
        for _ in range(count):
            await self.wait(SPACING_MS)

    @property
    def rate_used(self):
        state = self.store.get(t.LIMITS, b"", limit_id("api"))
        return 0 if state is None else rate.used(state, self.now_ms)

    def count(self, kind):
        return sum(type(each) is kind for each in self.log.commands())


@pytest.fixture
async def site(monkeypatch):
    monkeypatch.setattr(renewals, "KEPT_SECONDS_MAX", 0)
    monkeypatch.setattr(grant_holders, "ANSWER_DELAY_SECONDS_MAX", 3_600)
    made = RatedSite()
    await made.settle()
    yield made
    made.log.depose()


async def test_a_call_that_starts_at_once_costs_no_further_command(site):
    ids = await site.send(4, uses=HOURLY)
    assert await site.run() == ids[:3]
    assert (site.count(c.RenewGrants), site.rate_used, site.processor.invocation(ids[0]).extras) == (0, 3, None)


@pytest.mark.parametrize("granted", [3, 6])
@pytest.mark.parametrize("blocker", ["slot", "limit"])
async def test_calls_that_have_waited_with_their_grants_start_spaced_and_in_order(site, granted, blocker):
    one = (Use("database", Limit(1)),) if blocker == "limit" else ()
    await site.send(1, uses=one)
    ids = await site.send(6, uses=SPACED + one)
    await site.wait_spacings(granted - 1)
    await site.wait(1_000)
    await site.run(1)
    assert await site.run_spaced(6) == [[each] for each in ids]


async def test_a_call_does_not_starve_between_a_fast_rate_and_a_slower_limit(site):
    ids = await site.send(40, uses=(Use("api", Limit(rate=4, period_ms=1_000, burst=1)), Use("database", Limit(1))))
    ran = []
    for _ in range(6):
        for _ in range(6):
            await site.wait(250)
        ran += await site.run(1)
    assert ran == ids[:6]


async def test_the_grants_in_a_stored_queue_are_renewed_too(site):
    await site.send(1)
    ids = await site.send(15, uses=SPACED)
    await site.wait_spacings(15)
    assert site.processor.invocation(ids[-1]).is_spilled
    await site.run(1)
    assert await site.run_spaced(15) == [[each] for each in ids]


async def test_calls_that_return_to_their_limit_take_turns_with_a_new_fairness_key(site):
    await site.send(1)
    await site.send(8, uses=SPACED, key="large")
    await site.wait_spacings(8)
    await site.run()
    small = await site.send(1, uses=SPACED, key="small")
    assert small in await site.run_spaced(4)


async def test_a_refusal_leaves_the_calls_of_other_limits_alone(site):
    await site.send(1)
    ada = await site.send(2, uses=SPACED)
    await site.wait_spacings(2)
    bob = await site.send(1, uses=(Use("other", SPACED[0].limit),))
    await site.run(1)
    assert (await site.run(), site.count(c.WithdrawAttempt)) == (ada[:1] + bob, 1)


async def test_a_renewed_start_counts_once_and_from_its_real_time(site):
    await site.send(1)
    ids = await site.send(4, uses=HOURLY)
    await site.wait(3_000_000)
    assert (await site.run())[1:] == ids[:3]
    await site.wait(3_599_000)
    assert (await site.run(), site.rate_used) == ([], 3)
    await site.wait(1_000)
    assert await site.run() == ids[3:]


async def test_a_refused_call_keeps_its_slot_for_the_refunds_of_later_calls(site, monkeypatch):
    monkeypatch.setattr(renewals, "KEPT_SECONDS_MIN", 3_600)
    monkeypatch.setattr(renewals, "KEPT_SECONDS_MAX", 3_600)
    await site.send(1)
    ids = await site.send(5, uses=SPACED)
    unlimited = await site.send(1)
    await site.wait_spacings(2)
    assert (await site.run())[1:] == ids[:1] + unlimited


async def test_an_invitation_is_answered_when_its_attempt_has_been_renewed(site):
    ids = await site.send(1, uses=HOURLY)
    await site.app.hand_back()
    await site.wait(1_000)
    assert (site.app.invite(1), site.app.answers) == ([], [])
    await site.settle()
    assert ([each.count for each in site.app.answers], await site.run()) == ([1], ids)


async def test_a_call_that_has_waited_for_a_connection_asks_again(site):
    connecting = []
    site.open = lambda address, user: connecting.append(user)
    ids = await site.send(2, uses=SPACED)
    await site.wait_spacings(3)
    del site.open
    site.app.node.open(*connecting)
    await site.settle()
    assert await site.run_spaced(2) == [ids[:1], ids[1:]]


@pytest.mark.parametrize("burst", [0, 3])
async def test_an_absent_app_uses_up_no_starts(site, burst):
    site.is_up = False
    ids = await site.send(5, uses=(Use("api", Limit(rate=3, period_ms=3_600_000, burst=burst)),))
    assert (site.rate_used, {site.processor.invocation(each).status for each in ids}) == (0, {Status.BACKING_OFF})
    await site.come_back()
    assert await site.run() == ids[:3]


@pytest.mark.parametrize("lost", ["leader", "app", "app behind a proxy"])
async def test_a_start_that_may_have_reached_an_app_is_not_refunded(site, lost):
    [begun] = await site.send(1, uses=HOURLY)
    site.is_up = False
    if lost == "leader":
        await site.change_leader()
    else:
        site.invoker.attempt(begun).lost(503, "lost", delay_ms=1_000, declined=lost != "app")
        await site.settle()
    assert (site.processor.invocation(begun).status, site.rate_used) == (Status.BACKING_OFF, 1)


@pytest.mark.parametrize("command", [c.Cancel, c.PauseInvocation])
async def test_a_call_that_is_stopped_in_the_queue_passes_its_start_on(site, command):
    await site.send(1)
    stopped, *others = await site.send(4, uses=HOURLY)
    await site.submit(command(stopped))
    await site.submit(c.ResumeInvocation(stopped))
    assert (await site.run())[1:] == others


@pytest.mark.parametrize("is_up", [True, False])
async def test_a_resumed_call_does_not_count_even_if_it_has_waited_for_its_app(site, is_up):
    [resumed] = await site.send(1, uses=HOURLY)
    suspension = frame(M.SUSPENSION, pb.SuspensionMessage(waiting_named_signals=["go"]))
    site.app.opened.pop()[1].finish(run(1) + propose(1), suspension)
    await site.settle()
    site.is_up = is_up
    await site.submit(c.NotifySignal(resumed, pb.Notification(signal_name="go", void=pb.Void()).SerializeToString()))
    await site.come_back()
    assert (await site.run(), site.rate_used) == ([resumed], 1)


def test_the_new_fields_of_messages_need_their_format():
    messages = c.LimitTaken(b"", b"", grant=Grant(b"")), c.TakeLimit(b"", b"", *HOURLY, 3, earlier_round=0)
    assert {required_format(c.Ingest(0, 1, each)) for each in messages} == {RESERVED_STARTS_FORMAT}

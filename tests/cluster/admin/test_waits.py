"""Large and stuck work: groups of calls, the holders of limits, deadlocks, and what restricted tokens see of them."""

from __future__ import annotations

import json
from typing import Any
from unittest import mock

import pytest
from msgspec.structs import replace

from holdfast_cluster.admin import node_methods
from holdfast_cluster.admin.invocations.view import locked_since_ms
from holdfast_cluster.admin.leader_requests import NoLeader
from holdfast_cluster.admin.limits import PAUSE_DESCRIPTION, set_limit
from holdfast_cluster.admin.sql.scan.rows import ROWS
from holdfast_cluster.admin.sql.visibility import Visibility
from holdfast_cluster.admin.waits import blockages
from holdfast_cluster.admin.waits.cause_text import put_into_words
from holdfast_cluster.core.routing.admin_error import InvalidRequest, NotFound
from holdfast_cluster.core.routing.router import Router
from holdfast_cluster.core.security.caller import ANYONE, Caller
from holdfast_cluster.core.troubles.work_wording import summary
from holdfast_partition_processor.leader.tracking.stalled import StalledInvocations
from holdfast_partition_processor.machine.invocation.queries import callees
from holdfast_partition_processor.model import command as c
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.limits.flow import Flow, Limit, Use
from holdfast_proto import admin_pb2 as pb
from holdfast_proto import protocol_pb2
from holdfast_proto.journal.framing import MessageType
from holdfast_proto.names.identifiers import encode_invocation_id as name_of
from holdfast_proto.names.namespaces import qualify
from holdfast_proto.protocol_pb2 import StepWait
from tests.cluster.admin.conftest import PARTITIONS, MemoryNode, service
from tests.cluster.admin.test_explanation import call, suspend

SHOP = Caller("shop", services=("shop",))
MINUTE = 60_000
NO_WORKER = c.Failure(503, "no worker")


class Work:
    """Arranges invocations in place of their handlers, and asks the admin service about them."""

    def __init__(self, node: MemoryNode) -> None:
        self.node = node
        self.admin = node.servicer()
        self._delivered: set[tuple[int, int, bytes]] = set()

    def deliver(self) -> None:
        partitions = self.node.partitions
        for source, target in [(0, 1), (1, 0)] * 3:
            for sub, message in list(partitions[source].storage.scan(t.OUTBOX, target.to_bytes(2, "big"))):
                if (source, target, sub) not in self._delivered:
                    self._delivered.add((source, target, sub))
                    partitions[target].submit(message)

    def calls(self, caller: bytes, service: str, keys: Any, **also: Any) -> list[bytes]:
        """Let an invocation call these objects and suspend, and return the callees."""
        frames = [call(2 * number + 1, service, str(key)) for number, key in enumerate(keys)]
        self.node.effects(caller, *frames, suspend(waiting_completions=range(2, 2 * len(frames) + 1, 2), **also))
        self.deliver()
        return list(callees(self.node.of(caller).storage, caller))

    def finish(self, invocation_id: bytes) -> None:
        output = protocol_pb2.OutputCommandMessage(value=protocol_pb2.Value(content=b"1")).SerializeToString()
        self.node.effects(invocation_id, c.StoredFrame(MessageType.OUTPUT, output), c.StoredFrame(MessageType.END, b""))

    def fail(self, invocation_id: bytes, message: str) -> None:
        self.node.of(invocation_id).submit(c.AttemptFailed(invocation_id, 1, c.Failure(500, message), c.Pause()))

    def limited(self, number: int, service: str, **limits: int) -> bytes:
        invocation_id = bytes([number * 101 % 256]) + number.to_bytes(23, "big")
        flow = Flow(tuple(Use(name, Limit(at_once)) for name, at_once in limits.items()), key=str(number))
        target = c.Target(service, "run", None, c.HandlerType.SERVICE)
        self.node.of(invocation_id).submit(c.Invoke(invocation_id, target, b"", flow=flow, journal_retention_ms=MINUTE))
        self.deliver()
        return invocation_id

    async def why(self, invocation_id: bytes, caller: Caller = ANYONE) -> pb.Explanation:
        request = pb.InvocationRequest(id=name_of(invocation_id))
        return await self.admin.execute(self.admin.ExplainInvocation, request, caller)

    async def listed(self, invocation_id: bytes, caller: Caller = ANYONE, **fields: Any) -> pb.ListCallsResponse:
        request = pb.ListCallsRequest(id=name_of(invocation_id), **fields)
        return await self.admin.execute(self.admin.ListCalls, request, caller)

    async def troubles(self, after_ms: int, caller: Caller = ANYONE) -> list[pb.Trouble]:
        self.node.now_ms += after_ms
        await self.node.blockages.check(self.node.now_ms)
        return list((await self.admin.execute(self.admin.ListTroubles, pb.ListTroublesRequest(), caller)).troubles)


@pytest.fixture
async def work(node: MemoryNode) -> Work:
    return Work(node)


def counts(groups: Any) -> list[tuple[int, str, str]]:
    return [(each.count, each.state, each.failure) for each in groups]


def holders(explanation: pb.Explanation) -> list[str]:
    return [cause.leads_to for cause in explanation.invocations[0].causes if cause.kind == pb.Cause.HOLDER]


async def test_an_early_failing_child_is_found_in_a_long_journal(work: Work) -> None:
    parent = work.node.invoke(1)
    children = work.calls(parent, "shop", range(1_000))
    work.fail(children[2], "KeyError: 2")
    for child in children[3:]:
        work.finish(child)
    work.deliver()
    work.node.effects(parent, suspend(waiting_completions=[2, 4, 6]), attempt=2)
    first, second, *_ = (await work.why(parent)).invocations
    assert counts(first.calls) == [(1, "paused", "KeyError: 2"), (2, "running", ""), (997, "succeeded", "")]
    assert (second.invocation.id, second.causes[0].kind) == (name_of(children[2]), pb.Cause.PAUSED)
    page = await work.listed(parent, state="succeeded", offset=995)
    assert (page.total, [each.callee.key for each in page.calls]) == (997, ["998", "999"])
    for wrong in ({"state": "done"}, {"state": ""}, {"page_size": 201}):
        with pytest.raises(InvalidRequest):
            await work.listed(parent, **wrong)


async def test_a_failing_grandchild_is_found_behind_equal_children(work: Work) -> None:
    parent = work.node.invoke(1)
    children = work.calls(parent, "shop", range(70))
    grandchildren = [work.calls(child, "bank", [number])[0] for number, child in enumerate(children)]
    work.fail(grandchildren[66], "KeyError: 66")
    explained = (await work.why(parent)).invocations
    assert [each.invocation.id for each in explained[1:3]] == [name_of(children[66]), name_of(grandchildren[66])]
    assert [cause.similar for cause in explained[0].causes] == [0, 68]
    first = (await work.listed(parent)).calls[0]
    assert (first.callee.key, first.fault.id, first.has_calls) == ("66", name_of(grandchildren[66]), True)


async def test_errors_are_grouped_by_type_unless_they_are_hidden(work: Work) -> None:
    parent = work.node.invoke(1)
    for number, child in enumerate(work.calls(parent, "shop", range(9))):
        work.fail(child, f"{'KeyError' if number < 8 else 'OSError'}: {number}")
    assert [cause.similar for cause in (await work.why(parent)).invocations[0].causes] == [7, 0]
    status_only = Caller("status", payloads=False)
    hidden = await work.why(parent, status_only)
    assert [cause.similar for cause in hidden.invocations[0].causes] == [8]
    assert "Error" not in f"{hidden} {await work.listed(parent, status_only)}"


async def test_what_another_service_does_changes_nothing_that_a_token_sees(work: Work) -> None:
    parent = work.node.invoke(1, "shop", key="own")
    children = work.calls(parent, "vault", range(6))
    before = await work.why(parent, SHOP), await work.listed(parent, SHOP)
    work.fail(children[3], "secret")
    work.fail(work.calls(children[4], "shop", ["behind"])[0], "own, but behind another service")
    assert (await work.why(parent, SHOP), await work.listed(parent, SHOP)) == before
    assert counts(before[1].groups) == [(6, "unknown", "")]
    for ask in (work.why, work.listed):
        with pytest.raises(NotFound):
            await ask(children[4], SHOP)


async def test_a_stuck_limit_names_the_holders_that_the_token_covers(work: Work) -> None:
    own, other, waiter = (work.limited(n, owner, smtp=2) for n, owner in enumerate(["shop", "vault", "shop"]))
    assert holders(await work.why(waiter)) == [name_of(own), name_of(other)]
    assert await work.troubles(0) == []
    [stuck] = await work.troubles(MINUTE)
    assert (stuck.kind, stuck.limit, stuck.invocation_id) == (pb.Trouble.LIMIT_STUCK, "smtp", name_of(waiter))
    assert [each.id for each in stuck.involved] == [name_of(own), name_of(other)]
    assert name_of(own) in summary(stuck)
    work.node.attention.in_use = lambda: iter(())  # This node has no endpoints to ask about.
    work.node.deploy("dp_1", service("shop"))
    assert "vault" not in str(await work.admin.execute(work.admin.ListServices, pb.ListServicesRequest(), SHOP))
    for seen in (str(await work.why(waiter, SHOP)), str(await work.troubles(0, SHOP))):
        assert (name_of(own) in seen, name_of(other) in seen, "vault" in seen) == (True, False, False)


async def test_a_stuck_limit_is_shown_only_to_those_who_see_its_namespace(
    work: Work, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(MemoryNode, "may_have_namespaces", True)
    staging = ANYONE.choose("staging")
    holder, waiter = (work.limited(n, qualify("staging", "shop"), **{qualify("staging", "smtp"): 1}) for n in range(2))
    assert await work.troubles(0) == []
    for caller in (ANYONE, Caller(namespace="dev", namespaces=("dev", "staging"), is_tenant=True, payloads=False)):
        [stuck] = await work.troubles(MINUTE, caller)
        assert (stuck.namespace, stuck.subject, stuck.limit) == ("staging", "smtp", "staging::smtp")
        assert f"`holdfast invocations why {name_of(waiter)} --namespace staging`" in stuck.remedy
    for caller in (
        ANYONE.choose("default"),
        Caller(namespaces=("",)),
        Caller(namespace="dev", namespaces=("dev", "test"), is_tenant=True),
        Caller(services=("vault",)),
    ):
        assert await work.troubles(0, caller) == []
    with pytest.raises(NotFound, match="no namespace 'dev'"):
        await work.troubles(0, ANYONE.choose("dev"))
    [stuck] = await work.troubles(0, staging)
    explanation = await work.why(waiter, staging)
    assert (stuck.limit, holders(explanation)) == ("smtp", [name_of(holder)])
    assert "staging::" not in f"{stuck.service} {stuck.involved} {explanation}"
    with pytest.raises(NotFound):
        await work.why(waiter)


async def test_a_killed_holder_is_named_while_its_thread_keeps_the_permit(work: Work) -> None:
    killed, waiter = (work.limited(number, "shop", smtp=1) for number in range(2))
    work.node.of(killed).submit(c.Kill(killed))
    work.deliver()
    _, holder = (await work.why(waiter)).invocations
    assert (holder.invocation.id, holder.causes[0].kind) == (name_of(killed), pb.Cause.PERMIT_KEPT_FOR_STEP)


async def test_a_limit_whose_queue_moves_is_not_stuck(work: Work) -> None:
    for running in [work.limited(number, "shop", smtp=1) for number in range(8)]:
        assert await work.troubles(20_000) == []
        work.finish(running)
        work.deliver()


async def test_a_holder_that_waits_for_a_second_limit_is_followed(work: Work) -> None:
    ids = [work.limited(1, "shop", b=1), work.limited(2, "shop", a=1, b=1), work.limited(3, "shop", a=1)]
    assert [each.invocation.id for each in (await work.why(ids[2])).invocations] == [*map(name_of, reversed(ids))]


async def test_a_deadlock_is_reported_once_and_until_it_is_broken(work: Work, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(blockages, "PAGE_ROWS", 2)
    for number in range(10):
        work.node.invoke(10 + number, "idle", key=str(number))
    one, other = work.node.invoke(1, "shop", key="a"), work.node.invoke(2, "vault", key="b")
    work.calls(one, "vault", "bb")
    work.calls(other, "shop", "a")
    outsider = work.node.invoke(3)
    work.calls(outsider, "shop", "xyza")
    assert {name_of(one), name_of(other)} < set((await work.why(outsider)).deadlock)
    reports = [await work.troubles(MINUTE) for _ in range(12)]
    assert [[each.kind for each in report] for report in reports[6:]] == [[pb.Trouble.DEADLOCK]] * 6
    for caller, own in ((SHOP, one), (Caller("vault", services=("vault",)), other)):
        assert (await work.troubles(0, caller), list((await work.why(own, caller)).deadlock)) == ([], [])
    work.node.of(one).submit(c.PauseInvocation(one))
    assert pb.Trouble.DEADLOCK not in [each.kind for each in await work.troubles(MINUTE)]


async def test_an_object_is_stuck_while_calls_wait_behind_a_holder_without_progress(work: Work) -> None:
    holder, alone = (work.node.invoke(number, "shop", key=key) for number, key in ((1, "a"), (2, "b")))
    for each in (holder, alone):
        work.calls(each, "vault", [name_of(each)])
    work.node.invoke(3, "shop", key="a")
    assert await work.troubles(4 * MINUTE) == []
    [stuck] = await work.troubles(MINUTE)
    assert (stuck.kind, stuck.invocation_id, stuck.invocations) == (pb.Trouble.OBJECT_STUCK, name_of(holder), 1)
    work.node.of(holder).submit(c.Kill(holder))
    assert await work.troubles(0) == []


async def test_a_limit_is_not_stuck_while_its_holder_makes_progress(work: Work) -> None:
    holder, _ = (work.limited(number, "shop", smtp=1) for number in range(2))
    for number in range(5):
        work.node.effects(holder, call(2 * number + 1, "vault", str(number)))
        assert await work.troubles(20_000) == []
    assert [each.kind for each in await work.troubles(20_000)] == [pb.Trouble.LIMIT_STUCK]


async def test_a_limit_of_zero_is_reported_while_calls_wait_for_it(work: Work) -> None:
    waiter = work.limited(1, "shop", smtp=0)
    [stopped] = await work.troubles(0)
    assert (stopped.kind, stopped.subject, stopped.invocations) == (pb.Trouble.LIMIT_STOPPED, "smtp", 1)
    work.node.of(waiter).submit(c.Kill(waiter))
    work.deliver()
    assert await work.troubles(0) == []


async def test_suspension_does_not_restart_the_ages_of_locks_and_deadlocks(work: Work) -> None:
    node = work.node
    earlier, queued = (node.invoke(number, "shop", key="a") for number in (1, 2))
    began_ms = node.now_ms = node.now_ms + MINUTE
    work.finish(earlier)
    owners = {"a": queued, "b": node.invoke(3, "shop", key="b")}
    for holder, other in zip(owners.values(), "ba", strict=True):
        node.effects(holder, call(1, "shop", other))
    work.deliver()
    closed_ms = node.now_ms
    node.now_ms += MINUTE
    for key, holder in owners.items():
        node.effects(holder, suspend(waiting_completions=[2]))
        storage = node.of(holder).storage
        lock, row = storage.get(t.LOCKS, b"", t.object_group("shop", key)), node.of(holder).invocation(holder)
        assert lock is not None
        assert row is not None
        assert began_ms <= locked_since_ms(lock, row, storage) <= closed_ms < row.status_ms
    [deadlock] = await work.troubles(MINUTE)
    assert began_ms <= deadlock.since_ms <= closed_ms


@pytest.mark.parametrize(("failures", "words"), [(6, "(6 times in a row)"), (8, "retries of steps within attempts")])
def test_more_failures_than_attempts_are_explained(failures: int, words: str) -> None:
    cause = pb.Cause(kind=pb.Cause.PAUSED, failure_code=500)
    explained = pb.ExplainedInvocation(invocation=pb.Invocation(attempt=6, retry_count=failures), causes=[cause])
    put_into_words(explained)
    assert words in explained.causes[0].text


@pytest.mark.parametrize("wait", [StepWait.STOPPING, StepWait.ENDING, StepWait.FAILED_AGENT])
def test_the_wait_for_a_step_that_was_asked_to_stop_names_its_way_out(wait: StepWait.Kind.ValueType) -> None:
    explained = pb.ExplainedInvocation(causes=[pb.Cause(kind=pb.Cause.STEP, name="charge", step_wait=wait)])
    put_into_words(explained)
    assert "asked to stop" in explained.causes[0].text
    assert "second `cancel`" in explained.causes[0].remedy


async def test_a_cycle_that_a_signal_can_end_is_no_deadlock(work: Work) -> None:
    one, other = work.node.invoke(1, "shop", key="a"), work.node.invoke(2, "shop", key="b")
    work.calls(one, "shop", "b")
    work.calls(other, "shop", "a", waiting_named_signals=["give up"])
    assert (list((await work.why(one)).deadlock), await work.troubles(MINUTE)) == ([], [])


async def test_a_lost_leader_makes_the_explanation_incomplete(work: Work, monkeypatch: pytest.MonkeyPatch) -> None:
    parent = work.node.invoke(1)
    children = work.calls(parent, "shop", range(8))
    remote = next(each for each in children if work.node.of(each) is not work.node.of(parent))
    for child in set(children) - {remote}:
        work.finish(child)
    work.fail(remote, "secret")

    async def at_leader(router: Router, partition: int, method: str, body: bytes, **_: Any) -> bytes:
        if partition == work.node.of(parent).partition:
            return await work.admin.administration(method, body)
        raise NoLeader(partition)

    monkeypatch.setattr(node_methods, "at_leader", at_leader)
    work.node.router = Router(PARTITIONS, alone=False)
    work.node.of(parent).is_leading = False  # Without an invoker, a leader takes it for not started.
    explanation = await work.why(parent)
    assert (explanation.incomplete, "secret" in str(explanation)) == (True, False)


@pytest.mark.parametrize(("limit", "command"), [("shop", "services resume shop"), ("shop/run", "limits set shop/run")])
async def test_only_the_calls_of_a_paused_service_are_told_to_resume_it(work: Work, limit: str, command: str) -> None:
    waiting, target = bytes(24), c.Target("shop", "run", None, c.HandlerType.SERVICE)
    work.node.of(waiting).submit(c.Invoke(waiting, target, b"", flow=Flow((Use(limit, Limit(5), Limit(0)),))))
    work.deliver()
    assert command in (await work.why(waiting)).invocations[0].causes[0].remedy


async def test_a_cancelled_call_that_awaits_its_app_is_not_said_to_undo_its_work(work: Work) -> None:
    begun = work.node.invoke(1)
    partition = work.node.of(begun)
    partition.submit(c.Cancel(begun))
    for attempt in (1, 2):
        partition.submit(c.AttemptFailed(begun, attempt, NO_WORKER, c.Retry(0), reached=False, steps_may_run=True))
    assert f"invocations kill {name_of(begun)}" in (await work.why(begun)).invocations[0].causes[0].remedy


async def test_an_operators_pause_is_not_blamed_on_an_earlier_failure(work: Work) -> None:
    paused = work.node.invoke(1)
    partition = work.node.of(paused)
    partition.submit(c.AttemptFailed(paused, 1, NO_WORKER, c.Retry(0), reached=False))
    partition.submit(c.PauseInvocation(paused))
    stalled = work.node.stalled[partition.partition] = StalledInvocations(partition.storage)
    stalled.changed(partition.invocation(paused))
    found = [each.circumstance for each in await work.troubles(0) if each.kind == pb.Trouble.PAUSED]
    assert found == [pb.Trouble.BY_OPERATOR]


@pytest.mark.parametrize("at_once", [0, 3])
async def test_a_rule_says_paused_only_while_it_pauses(work: Work, at_once: int) -> None:
    request = pb.SetLimitRequest(rule=pb.LimitRule(pattern="shop", at_once=at_once, description=PAUSE_DESCRIPTION))
    response = await set_limit(work.node.partitions[0], dict, request)
    assert response.rule.description == ("" if at_once else PAUSE_DESCRIPTION)


async def test_a_token_without_payloads_sees_whom_a_call_waits_for_but_not_its_input(work: Work) -> None:
    waiting = work.node.invoke(1)
    frame = call(1, "shop", "two words")
    secret = protocol_pb2.CallCommandMessage(parameter=b'"secret"').SerializeToString()
    frame = replace(frame, body=frame.body + secret)
    work.node.effects(waiting, frame, suspend(waiting_completions=[2], waiting_named_signals=["go"]))

    def fetch(table: str, columns: tuple[str, ...], filters: Any) -> Any:
        partition = work.node.of(waiting)
        part, row = mock.Mock(view=partition.storage), partition.invocation(waiting)
        yield [tuple(ROWS[table].read[name](part, row) for name in columns)]

    for caller, value in (ANYONE, '"secret"'), (Caller("viewer", payloads=False), "(hidden)"):
        expected = [f"call of shop/two words/run {value}", "signal 'go'"]
        request = pb.GetInvocationRequest(id=name_of(waiting))
        detail = await work.admin.execute(work.admin.GetInvocation, request, caller)
        assert detail.invocation.waiting_for == expected
        assert (b"secret" in detail.SerializeToString()) == caller.payloads
        pages = Visibility(fetch, caller, ()).visible_rows("sys_invocation", ("waiting_for",), ())
        assert list(pages) == [[(json.dumps(expected),)]]

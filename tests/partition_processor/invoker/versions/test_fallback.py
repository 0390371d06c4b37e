"""New invocations that the version in use can't run go to the previous one, over sessions in memory."""

from __future__ import annotations

import asyncio

import pytest
from msgspec.structs import replace

from holdfast_partition_processor.catalog.catalog import Catalog
from holdfast_partition_processor.invoker.queue import app_capacity
from holdfast_partition_processor.invoker.versions import version_health
from holdfast_partition_processor.invoker.versions.fallback import OVERFLOW_MS
from holdfast_partition_processor.model import command as c
from holdfast_partition_processor.model.action import StartAttempt
from holdfast_partition_processor.model.invocation import Extras, Reset
from holdfast_partition_processor.model.limits.flow import Flow
from holdfast_proto import endpoint_pb2 as ep
from holdfast_proto.features.workers import JOURNAL_SHAPE_METADATA, PINNED_METADATA
from holdfast_proto.journal.framing import MessageType as M
from tests.partition_processor.invoker.conftest import INPUT, NOW_MS, deployment, handler
from tests.partition_processor.invoker.fake_endpoint import end, error, frame, output
from tests.partition_processor.invoker.played_app import Process, Site
from tests.waiting import until

ROLLBACK, SHARE, EXCLUSIVE = c.OperatorChoice.ROLLBACK, c.OperatorChoice.SHARE, c.HandlerType.EXCLUSIVE


def version(number, *, rank=0, age_ms=0, service=None, handlers=None, address="", **use):
    """``service`` and ``handlers`` replace these fields of each service and handler."""
    row = deployment(address or f"worker://{number}", deployment_id=str(number))
    services = [replace(each, **service or {}) for each in row.services]
    services = [replace(each, handlers=tuple(replace(h, **handlers or {}) for h in each.handlers)) for each in services]
    created_ms, revisions = NOW_MS - 100 - age_ms + number, (rank or number,) * len(services)
    return replace(
        row, created_at_ms=created_ms, services=tuple(services), revisions=revisions, use=c.VersionUse(**use)
    )


@pytest.mark.parametrize(
    ("rows", "previous"),
    [
        ([version(1), version(2)], "1"),
        ([version(1), version(2), version(3)], "2"),
        ([version(1), version(2, vacant_since_ms=5), version(3)], "1"),
        ([version(1), version(2, share=10), version(3)], "1"),
        ([version(1), version(2), version(3, share=10)], "1"),
        ([version(1), version(2, share=10)], None),
        ([version(1), version(2, vacant_since_ms=5)], None),
        ([version(1), version(2, newest_at_ms=NOW_MS)], None),
        ([version(1), version(2, choice=ROLLBACK)], None),
        ([version(1, rank=3, newest_at_ms=NOW_MS), version(2)], None),
        ([version(1, rank=3, newest_at_ms=NOW_MS), version(2), version(4)], "1"),
        ([version(1, rank=3, newest_at_ms=NOW_MS, vacant_since_ms=5), version(2), version(4)], None),
        ([version(1, address="host:1"), version(2)], None),
        ([version(1), version(2, address="host:2")], None),
        ([version(1), version(2, handlers={"input": c.PayloadRule(json_schema='{"type": "integer"}')})], None),
        ([version(1), version(2, handlers={"output": c.PayloadRule(json_schema='{"type": "integer"}')})], None),
        ([version(1, handlers={"name": "other"}), version(2)], None),
        ([version(1, handlers={"type": EXCLUSIVE}), version(2)], None),
        ([version(1), version(2, service={"metadata": ((JOURNAL_SHAPE_METADATA, "1"),)})], None),
    ],
)
def test_the_previous_version(rows, previous):
    found = Catalog.of(rows).previous.get(("greeter", "greet"))
    assert (found and found.deployment.id) == previous


def test_no_shared_handler_falls_back_and_no_run_whose_workflow_has_gained_a_handler():
    old, new = version(1), version(2)
    assert {name for _, name in Catalog.of([old, new]).previous} == {"greet", "bad", "quiet", "add", "run"}
    *others, flow = new.services
    flow = replace(flow, handlers=(*flow.handlers, handler("amend", c.HandlerType.WORKFLOW_UPDATE)))
    assert ("flow", "run") not in Catalog.of([old, replace(new, services=(*others, flow))]).previous


class Release(Site):
    """Two versions with one worker each."""

    def __init__(self) -> None:
        super().__init__()
        self.old, self.new = (Process() for _ in range(2))
        self.workers = {"worker://1": [self.old], "worker://2": [self.new]}
        self.catalog = Catalog.of([version(1), version(2)])

    def open(self, address, user):
        self.workers[address][0].node.open(user)

    def connected(self, address):
        return [process.node for process in self.workers[address]], False

    def broadcast(self, address, call, seconds, skip):
        self.addresses.append(address)

    def begin(self, row=None) -> str:
        """Start an invocation, and return the version that gets it."""
        return self.invoker.attempt(self.start(row or self.row(), INPUT)).resolved.deployment.id

    def finish(self, process: Process, last: bytes) -> None:
        process.exchange()
        process.opened.pop()[1].finish(b"", last)
        process.exchange()

    def fail(self, process: Process, count: int = version_health.FAILED_MIN, **call) -> None:
        for _ in range(count):
            self.begin(self.row(**call))
            self.finish(process, error("no secret"))

    async def poll(self) -> None:
        await asyncio.sleep(2 * app_capacity.POLL_SECONDS)
        self.old.exchange()


@pytest.fixture
async def release():
    made = Release()
    yield made
    made.invoker.close()


async def test_the_previous_version_invites_what_the_newest_has_no_room_for_and_it_is_pinned_there(release):
    ids = release.start_many(3)
    await release.new.hand_back()
    await release.poll()
    assert len(release.old.waiting) == 1
    assert (release.new.invite(1), release.old.invite(5)) == (ids[:1], ids[1:])
    release.finish(release.old, output() + end())
    assert [command.deployment for command in release.host.submitted] == ["1"]
    assert release.begin() == "2"


@pytest.mark.parametrize("reason", ["late", "pinned", "only just ready", "begun", "draining"])
async def test_a_lack_of_room_does_not_always_count(release, reason):
    pinned = {"metadata": ((PINNED_METADATA, "true"),)} if reason == "pinned" else None
    age_ms = OVERFLOW_MS * (reason == "late")
    release.catalog = Catalog.of([version(1, age_ms=age_ms), version(2, age_ms=age_ms, service=pinned)])
    release.old.node.peer_is_draining = reason == "draining"
    row = release.row(pinned="2" if reason == "begun" else "")
    release.start(replace(row, status_ms=NOW_MS if reason == "only just ready" else 0), INPUT)
    await release.new.hand_back()
    await release.poll()
    assert (release.old.waiting, release.new.invite(1)) == ([], [row.id])


@pytest.mark.parametrize(("age_ms", "chosen"), [(0, "1"), (OVERFLOW_MS, "2")])
async def test_a_new_version_whose_workers_are_stopping_has_no_room(release, age_ms, chosen):
    release.catalog = Catalog.of([version(1, age_ms=age_ms), version(2, age_ms=age_ms)])
    release.new.node.peer_is_draining = True
    assert release.begin() == chosen


async def test_a_key_with_state_waits_for_the_newest_version_and_holds_up_no_other(release):
    release.host.state["counter", "used"] = [(b"count", b"1")]
    _, unused = (release.start(release.row("add", "counter", key, EXCLUSIVE), INPUT) for key in ("used", "unused"))
    await release.new.hand_back()
    await release.poll()
    release.old.put(0, frame(M.INVITE, ep.Invite(service="counter", handlers=["add"], count=5)))
    release.old.exchange()
    assert ([start.id for start, _ in release.old.opened], release.invoker.queued) == ([unused], 1)


async def test_a_failing_handler_is_tried_again_after_a_pause_and_gets_its_work_back_when_it_succeeds(release):
    release.fail(release.new)
    assert (release.begin(), release.begin(release.row("quiet"))) == ("1", "2")
    await asyncio.sleep(0)
    release.capacity.health.failures["2", "greeter", "greet"].trial_at = 0
    assert [release.begin(), release.begin()] == ["2", "1"]
    release.finish(release.new, output() + end())
    assert release.begin() == "2"


@pytest.mark.parametrize("ending", ["success", "silence"])
async def test_the_previous_version_is_a_fallback_while_its_successor_keeps_failing(release, monkeypatch, ending):
    health = release.capacity.health
    release.begin()
    release.fail(release.new, version_health.FAILED_MIN - 1)
    assert not health.fallbacks(release.catalog)
    release.fail(release.new, 1)
    assert health.fallbacks(release.catalog) == {"1"}
    if ending == "success":
        release.finish(release.new, output() + end())
    else:
        monkeypatch.setattr(version_health, "FAILING_SECONDS", 0)
    assert not health.fallbacks(release.catalog)


async def test_the_previous_version_is_a_fallback_for_a_while_after_it_has_taken_a_call(release, monkeypatch):
    health = release.capacity.health
    release.new.node.peer_is_draining = True
    assert (release.begin(), health.fallbacks(release.catalog)) == ("1", {"1"})
    assert not health.fallbacks(Catalog.of([version(1), version(2), version(3)]))
    monkeypatch.setattr(version_health, "TAKEN_CALL_SECONDS", 0)
    assert not health.fallbacks(release.catalog)


async def test_one_invocation_that_keeps_failing_condemns_no_version(release):
    row = release.row()
    for attempt in range(1, 5):
        assert release.begin(replace(row, attempt=attempt)) == "2"
        release.finish(release.new, error("a bad input"))


@pytest.mark.parametrize("trouble", ["fails too", "is stalled", "is gone"])
async def test_a_previous_version_that_is_not_healthy_gets_nothing(release, trouble):
    release.fail(release.new)
    if trouble == "fails too":
        release.fail(release.old)
    elif trouble == "is stalled":
        release.old.node.is_stalled = True
    else:
        release.workers["worker://1"] = []
    assert release.begin() == "2"


async def test_a_queue_for_a_failing_version_waits_for_the_previous_one(release):
    release.catalog = Catalog.of([version(1, age_ms=OVERFLOW_MS), version(2, age_ms=OVERFLOW_MS)])
    release.fail(release.new)
    ids = release.start_many(2)
    await release.old.hand_back()
    await release.poll()
    assert release.old.invite(5) == ids


@pytest.mark.parametrize(
    "fields",
    [
        {"deployment": "2"},
        {"checkpoints": 1},
        {"flow": Flow(is_batch=True)},
        {"extras": Extras(resets=(Reset(b"", 0, 1, 0, 0, 0, False),))},
    ],
)
async def test_what_newer_code_or_an_operator_has_prepared_stays_with_a_failing_version(release, fields):
    release.fail(release.new)
    assert release.begin(replace(release.row(), **fields)) == "2"


async def test_a_failing_version_keeps_the_keys_that_have_state(release):
    call = {"handler_name": "add", "service": "counter", "kind": EXCLUSIVE}
    release.fail(release.new, key="unused", **call)
    release.host.state["counter", "used"] = [(b"count", b"1")]
    assert [release.begin(release.row(key=key, **call)) for key in ("used", "unused")] == ["2", "1"]


async def test_a_ramp_keeps_its_share_while_the_version_in_use_fails(release):
    release.fail(release.new)
    release.workers["worker://3"] = [Process()]
    release.catalog = Catalog.of([version(1), version(2), version(3, share=50, choice=SHARE)])
    assert {release.begin() for _ in range(20)} == {"1", "3"}


async def test_a_version_that_keeps_crashing_gets_nothing_although_attempts_succeed_in_between(release, monkeypatch):
    monkeypatch.setattr(version_health, "ONE_CRASH_MS", 0)
    for _ in range(version_health.CRASHES_MIN):
        assert release.begin() == "2"
        release.finish(release.new, output() + end())
        release.begin()
        release.new.node.fail(503, "lost")
    assert release.begin(release.row("quiet")) == "1"
    monkeypatch.setattr(version_health, "CRASH_WINDOW_SECONDS", 0)
    assert release.begin() == "2"


async def test_work_does_not_wait_for_a_version_whose_only_worker_has_crashed(release):
    release.begin()
    release.new.node.fail(503, "lost")
    assert release.begin() == "2"
    release.workers["worker://2"] = []
    assert release.begin() == "1"


@pytest.mark.parametrize("has_steps", [True, False])
async def test_a_new_leader_looks_for_the_steps_of_an_attempt_that_may_have_fallen_back(release, has_steps):
    row, release.old.has_steps = release.row(), has_steps
    release.invoker.start(StartAttempt(row, INPUT, is_inherited=True))
    await until(lambda: (release.old.exchange(), release.new.exchange(), release.old.opened or release.new.opened)[2])
    release.finish(release.old if has_steps else release.new, output() + end())
    assert [command.deployment for command in release.host.submitted] == ["1" if has_steps else "2"]


async def test_both_versions_are_told_to_stop_the_steps_of_an_invocation_that_is_not_pinned(release):
    release.invoker.stop_detached_steps(release.row())
    await until(lambda: set(release.addresses) == set(release.workers))

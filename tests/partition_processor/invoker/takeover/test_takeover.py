"""A new leader asks each process once what it holds, and queues the other attempts that it has inherited."""

from __future__ import annotations

import asyncio
import random
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from holdfast_partition_processor.invoker.takeover import inventory, step_search
from holdfast_partition_processor.model.action import StartAttempt, SuspendAttempt
from holdfast_partition_processor.model.command import WithdrawAttempt
from holdfast_partition_processor.model.limits.flow import Flow
from holdfast_proto import endpoint_pb2 as ep
from holdfast_proto.journal.framing import MessageType as M
from holdfast_proto.journal.framing import encode_frame, split_frames
from holdfast_proto.names.identifiers import encode_invocation_id
from tests.partition_processor.invoker import played_app
from tests.partition_processor.invoker.fake_endpoint import frame
from tests.partition_processor.invoker.takeover.test_overdue_attempts import EXPIRED, endings
from tests.partition_processor.invoker.takeover.test_paused_attempts import opened
from tests.waiting import until


def listing(rows) -> bytes:
    listed = [ep.Held.Invocation(id=encode_invocation_id(row.id), created_at_ms=row.created_ms) for row in rows]
    return frame(M.HELD, ep.Held(invocations=listed))


class Process(played_app.Process):
    """A full process with the steps of ``rows``. ``requests`` has the type of each stream's first frame."""

    def __init__(self, *rows, is_silent=False) -> None:
        super().__init__(concurrency=1)
        self.rows, self.is_silent, self.requests = rows, is_silent, []
        self.node.open(SimpleNamespace(opened=lambda stream: None))  # Another partition uses its concurrency.

    def accept(self, stream):
        attempt = super().accept(stream)

        def received(data):
            code, _, body = split_frames(data)[0]
            self.requests.append(code)
            if code == M.LIST_HELD:
                self.question = stream
                if not self.is_silent:
                    self.answer()
            elif code != M.FIND_STEPS:
                attempt.received(data)
            elif ep.FindSteps.FromString(body).invocation_id in [encode_invocation_id(row.id) for row in self.rows]:
                stream.finish(b"", encode_frame(M.END, b""))
            else:
                stream.reset(404, "no steps")

        return SimpleNamespace(received=received)

    def answer(self, data=None) -> None:
        self.question.finish(b"", data or listing(self.rows))


class Site(played_app.Site):
    are_more_expected = False

    def __init__(self) -> None:
        super().__init__()
        self.broadcasts = []

    def connected(self, address):
        return super().connected(address)[0], self.are_more_expected

    def broadcast(self, address, call, seconds, skip):
        super().broadcast(address, call, seconds, skip)
        self.broadcasts.append(call)

    def connect(self, process) -> None:
        self.processes.append(process)
        for call in self.broadcasts:
            call(process.node)

    async def inherit(self, rows, *processes):
        self.processes = list(processes)
        for row in rows:
            self.host.rows[row.id] = row
            self.invoker.start(StartAttempt(row, is_inherited=True))
        return await opened(self)


@pytest.fixture
async def site(monkeypatch):
    monkeypatch.setattr(step_search, "ANSWER_SECONDS_MAX", 1000)
    monkeypatch.setattr(step_search, "SEARCH_SECONDS_MAX", 1000)
    made = Site()
    yield made
    made.invoker.close()


async def test_only_held_attempts_reach_full_workers_and_the_rest_keep_their_order(site):
    rows = [site.row() for _ in range(50)]
    holder, other = Process(rows[40]), Process()
    assert await site.inherit(rows, holder, other) == [[rows[40].id], []]
    assert other.invite(3) == [row.id for row in rows[:3]]
    await opened(site)
    assert (holder.requests, site.host.submitted) == ([M.LIST_HELD, M.OPEN], [])
    assert M.FIND_STEPS not in other.requests


async def test_steps_of_a_purged_invocation_with_the_same_id_do_not_attract_the_attempt(site):
    row = site.row()
    assert await site.inherit([row], Process(replace(row, created_ms=7)), Process(row)) == [[], [row.id]]


@pytest.mark.parametrize(
    "awaited", ["silent", "announced silence", "silent behind a transfer", "absent", "absent from a stopping node"]
)
async def test_nothing_is_cleared_while_a_process_is_awaited(site, monkeypatch, awaited):
    row = site.row()
    other, holder = Process(), Process(row, is_silent="silen" in awaited)
    site.are_more_expected = not holder.is_silent
    if awaited == "announced silence":
        monkeypatch.setattr(step_search, "ANSWER_SECONDS_MAX", 0)
        holder.announce_silence(60_000)
        holder.exchange()
    elif "transfer" in awaited:
        monkeypatch.setattr(step_search, "ANSWER_SECONDS_MAX", step_search.POLL_SECONDS)
        monkeypatch.setattr("holdfast_proto.sessions.session.Session.is_backed_up", True)
    elif "stopping" in awaited:
        monkeypatch.setattr(step_search, "SEARCH_SECONDS_MAX", 0)
        site.is_stopping = True
    await site.inherit([row], other, *[holder] * holder.is_silent)
    await asyncio.sleep(2 * step_search.POLL_SECONDS)
    assert site.invoker.attempt(row.id).is_set_aside
    if holder.is_silent:
        holder.answer()
    else:
        site.connect(holder)
    assert await opened(site) == [[], [row.id]]


@pytest.mark.parametrize("late", ["answers", "connects"])
async def test_a_late_process_gets_what_still_waits_and_cancels_what_has_started_or_ended(site, monkeypatch, late):
    monkeypatch.setattr(step_search, "ANSWER_SECONDS_MAX", step_search.POLL_SECONDS)
    started, killed, waiting = rows = [site.row() for _ in range(3)]
    other, holder = Process(), Process(*rows, is_silent=late == "answers")
    await site.inherit(rows, other, *[holder] * holder.is_silent)
    await until(lambda: other.exchange() or other.waiting)
    await opened(site)
    assert other.invite(1) == [started.id]
    site.invoker.abort(killed.id)
    if holder.is_silent:
        holder.answer()
    else:
        site.connect(holder)
    assert await opened(site) == [[started.id], [waiting.id]]
    assert holder.requests.count(M.WATCH_THREADS) == 2


async def test_a_cleared_attempt_is_searched_for_if_a_newcomer_has_not_answered(site):
    row, other = site.row(), Process()
    await site.inherit([row], other)
    site.connect(Process(row, is_silent=True))
    other.invite(1)
    assert await opened(site) == [[], [row.id]]


async def test_an_attempt_that_is_inherited_after_the_answers_goes_to_its_holder(site):
    row = site.row()
    await site.inherit([site.row()], Process(row), Process())
    assert await site.inherit([row], *site.processes) == [[row.id], []]


@pytest.mark.parametrize("answer", [frame(M.RESET, ep.Reset(code=413)), encode_frame(M.HELD, b"\xff"), b"\0"])
async def test_a_process_that_cannot_list_is_asked_about_each_attempt(site, answer):
    row = site.row()
    holder = Process(row, is_silent=True)
    await site.inherit([row], holder, Process())
    holder.answer(answer)
    assert await opened(site) == [[row.id], []]


def test_an_answer_is_read_whole_or_not_at_all():
    rng = random.Random(1)
    for _ in range(200):
        rows = [SimpleNamespace(id=rng.randbytes(24), created_ms=rng.getrandbits(42)) for _ in range(rng.randrange(4))]
        answer = listing(rows)
        assert inventory._read_answer(answer) == {(row.id, row.created_ms) for row in rows}
        assert inventory._read_answer(answer[: rng.randrange(len(answer))]) is None


@pytest.mark.parametrize("is_held", [False, True])
async def test_an_overdue_call_expires_only_if_no_process_holds_it(site, is_held):
    row = replace(site.row(), flow=Flow(expires_ms=1), created_ms=1)
    sent = await site.inherit([row], Process(), Process(*[row] * is_held))
    assert (sent, endings(site.host.submitted)) == (([[], [row.id]], []) if is_held else ([[], []], EXPIRED))
    for applied in site.host.on_applied:
        applied()
    site.connect(late := Process(row))
    await opened(site)
    assert M.WATCH_THREADS in late.requests


async def test_a_cleared_call_is_searched_for_before_it_expires(site):
    row = replace(site.row(), flow=Flow(expires_ms=10**15))
    await site.inherit([row], Process())
    site.connect(Process(row, is_silent=True))
    site.host.now_ms = lambda: 10**16
    await until(lambda: not site.invoker.queued)
    assert (await opened(site), site.host.submitted) == ([[], [row.id]], [])


async def test_a_pause_during_the_question_does_not_wait_for_room(site):
    row, process = site.row(), Process(is_silent=True)
    await site.inherit([site.row(), row], process)
    site.invoker.suspend(SuspendAttempt(row.id, row.attempt))
    process.answer()
    assert await opened(site) == [[]]
    assert [type(each) for each in site.host.submitted] == [WithdrawAttempt]


async def test_processes_are_asked_anew_after_a_pause_of_the_cluster(site):
    row, process = site.row(), Process()
    await site.inherit([row], process)
    assert site.invoker.wind_down() == [row.id]
    process.rows = [row]
    assert await site.inherit([row], process) == [[row.id]]

"""The search for the process that has an invocation's steps, over sessions that are connected in memory."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace

import pytest

from holdfast_partition_processor.invoker.attempt.leader_term import LeaderTerm
from holdfast_partition_processor.invoker.takeover import step_search
from holdfast_proto.journal.framing import MessageType, encode_frame
from holdfast_proto.names.identifiers import encode_invocation_id
from holdfast_proto.sessions.session import STREAM_ID_MAX, Limits, Session
from tests.steady_loop import stall
from tests.waiting import until

ADDRESS = "app.test:9080"


class Process(Session):
    """An app process, whose questions the test answers. ``node`` is the other end of its session."""

    def __init__(self) -> None:
        super().__init__(Limits(), "app")
        self.node = Session(Limits(), "node")
        self.exchange()

    def accept(self, stream):
        return SimpleNamespace(received=lambda data: None)

    def exchange(self) -> None:
        for sender, receiver in ((self.node, self), (self, self.node)):
            while (message := sender.take()) is not None:
                receiver.receive(message)

    def answer(self, has_steps: bool) -> None:
        self.exchange()
        stream = self.streams[min(self.node.streams)]
        if has_steps:
            stream.finish(b"", encode_frame(MessageType.END, b""))
        else:
            stream.reset(404, "no steps")
        self.exchange()


class Search:
    """One attempt with its search. It also plays the sessions. ``went_to`` lists where it was opened."""

    invocation = SimpleNamespace(id=bytes(24), created_ms=1)
    resolved = SimpleNamespace(deployment=SimpleNamespace(id="dp_1"))
    is_stopping = False

    def __init__(self, *processes: Process, are_more_expected=False) -> None:
        self.processes, self.are_more_expected = list(processes), are_more_expected
        self.went_to = []
        self.searches = step_search.StepSearches(self, LeaderTerm())
        self.searches.open(ADDRESS, self)

    def connected(self, address):
        return [process.node for process in self.processes], self.are_more_expected

    def open(self, address, user):
        self.went_to.append("any")

    def record_search(self, steps_found):
        self.steps_found = steps_found

    def end_doubt(self, was_begun):
        self.was_begun = was_begun

    def opened(self, stream):
        self.went_to.append(stream.session)


@pytest.mark.parametrize(("then", "may_have"), [("denies", False), ("has", True), ("is lost", True), ("hangs", True)])
async def test_only_a_denial_shows_that_a_process_has_no_steps(monkeypatch, then, may_have):
    monkeypatch.setattr(step_search, "ANSWER_SECONDS_MAX", 0.01 if then == "hangs" else 60)
    process = Process()
    asking = asyncio.create_task(step_search.may_have_steps(process.node, Search.invocation, "dp_1", LeaderTerm()))
    await asyncio.sleep(0)
    if then == "is lost":
        process.node.fail(503, "lost")
    elif then != "hangs":
        process.answer(has_steps=then == "has")
    assert (await asking, process.node.streams) == (may_have, {})


async def test_the_attempt_goes_to_the_process_with_the_steps_without_waiting_for_the_others():
    silent, other, holder = processes = Process(), Process(), Process()
    search = Search(*processes)
    other.answer(has_steps=False)
    holder.answer(has_steps=True)
    assert search.went_to == [holder.node]
    assert not silent.node.streams


@pytest.mark.parametrize("second", ["refuses", "is lost", "is silent", "drains"])
async def test_the_attempt_goes_to_any_process_if_none_can_take_its_steps_over(second, monkeypatch):
    monkeypatch.setattr(step_search, "ANSWER_SECONDS_MAX", 0.1 if second == "is silent" else 1000)
    monkeypatch.setattr(step_search, "SEARCH_SECONDS_MAX", 1000)
    search = Search(Process(), last := Process())
    search.processes[0].answer(has_steps=False)
    if second == "is lost":
        last.node.fail(503, "lost")
    elif second != "is silent":
        last.node.peer_is_draining = second == "drains"
        last.answer(has_steps=second == "drains")
    await until(lambda: search.went_to)
    await asyncio.sleep(2 * step_search.POLL_SECONDS)
    assert (search.went_to, len(last.node.streams)) == (["any"], second == "is silent")


@pytest.mark.parametrize("obstacle", [None, "withdrawn", "peer_is_draining", "is_stalled", "violations"])
async def test_without_steps_the_attempt_goes_to_a_healthy_process_that_has_asked_for_it(obstacle):
    search = Search(other := Process(), asking := Process())
    other.announce_affinity("inv_another", is_wanted=True)
    for is_wanted in (True, obstacle != "withdrawn"):
        asking.announce_affinity(encode_invocation_id(search.invocation.id), is_wanted)
        asking.exchange()
    if obstacle not in (None, "withdrawn"):
        setattr(asking.node, obstacle, True)
    for process in search.processes:
        process.answer(has_steps=False)
    await until(lambda: search.went_to)
    assert search.went_to == ["any" if obstacle else asking.node]


def test_a_node_keeps_a_bounded_affinity(monkeypatch):
    monkeypatch.setattr("holdfast_proto.sessions.session.AFFINITIES_MAX", 2)
    process = Process()
    for invocation_id in ("x" * 200, "a", "b", "c"):
        process.announce_affinity(invocation_id, is_wanted=True)
        process.exchange()
    assert process.node.peer_affinity == {"a", "b"}


async def test_a_process_that_connects_late_is_asked_too(monkeypatch):
    monkeypatch.setattr(step_search, "SEARCH_SECONDS_MAX", 1000)
    search = Search(first := Process(), are_more_expected=True)
    first.answer(has_steps=False)
    search.processes.append(late := Process())
    await until(lambda: late.node.streams)
    late.answer(has_steps=True)
    assert search.went_to == [late.node]


async def test_a_process_that_never_connects_delays_the_attempt_only_for_a_limited_time(monkeypatch):
    monkeypatch.setattr(step_search, "SEARCH_SECONDS_MAX", 0.1)
    search = Search(are_more_expected=True)
    await until(lambda: search.went_to == ["any"])


async def test_a_stopping_node_does_not_give_up_on_the_processes_that_it_no_longer_admits(monkeypatch):
    monkeypatch.setattr(step_search, "SEARCH_SECONDS_MAX", 0.01)
    search = Search(are_more_expected=True)
    search.is_stopping = True
    await asyncio.sleep(3 * step_search.POLL_SECONDS)
    assert search.went_to == []


async def test_the_attempt_is_not_delayed_if_there_is_no_choice():
    assert Search(Process()).went_to == ["any"]


async def test_a_withdrawn_attempt_is_not_opened():
    search = Search(Process(), Process())
    search.searches.withdraw(ADDRESS, search)
    await asyncio.sleep(2 * step_search.POLL_SECONDS)
    assert (search.went_to, [process.node.streams for process in search.processes]) == ([], [{}, {}])


async def test_the_search_waits_for_a_process_whose_step_keeps_it_from_answering(monkeypatch):
    monkeypatch.setattr(step_search, "ANSWER_SECONDS_MAX", 0)
    monkeypatch.setattr(step_search, "SEARCH_SECONDS_MAX", 0)
    holder = Process()
    holder.announce_silence(60_000)
    holder.exchange()
    search = Search(Process(), holder)
    await asyncio.sleep(2 * step_search.POLL_SECONDS)
    holder.answer(has_steps=True)
    assert search.went_to == [holder.node]


async def test_the_search_waits_for_an_answer_behind_a_slow_transfer(monkeypatch):
    monkeypatch.setattr(step_search, "ANSWER_SECONDS_MAX", step_search.POLL_SECONDS)
    monkeypatch.setattr(Session, "is_backed_up", True)
    search = Search(Process(), holder := Process())
    await asyncio.sleep(3 * step_search.POLL_SECONDS)
    holder.answer(has_steps=True)
    assert search.went_to == [holder.node]


async def test_a_stall_of_the_node_does_not_use_up_the_time_of_a_process(monkeypatch):
    monkeypatch.setattr(step_search, "ANSWER_SECONDS_MAX", 6 * step_search.POLL_SECONDS)
    monkeypatch.setattr(step_search, "SEARCH_SECONDS_MAX", 6 * step_search.POLL_SECONDS)
    search = Search(Process(), holder := Process())
    stall(7 * step_search.POLL_SECONDS)
    await asyncio.sleep(step_search.POLL_SECONDS)
    holder.answer(has_steps=True)
    assert search.went_to == [holder.node]


async def test_a_frozen_process_delays_no_further_search_until_it_has_answered(monkeypatch):
    monkeypatch.setattr(step_search, "ANSWER_SECONDS_MAX", step_search.POLL_SECONDS)
    search = Search(full := Process(), frozen := Process())
    full.answer(has_steps=False)
    full.node.last_id = STREAM_ID_MAX  # It is asked no further question.
    await until(lambda: search.went_to)
    search.searches.open(ADDRESS, search)
    assert search.went_to == ["any", "any"]

    frozen.answer(has_steps=False)
    search.searches.open(ADDRESS, search)
    frozen.answer(has_steps=True)
    assert search.went_to[2:] == [frozen.node]

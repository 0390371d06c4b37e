"""Parallel ``def`` tools share one copy of ``deps``. A change belongs to the tool whose thread has run."""

import asyncio
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import anyio.to_thread
import pytest

from holdfast import step_attempt
from holdfast.agents._shared_data import activity
from holdfast.agents._shared_data.shared import Shared
from tests.agents.test_changes import replayed, step
from tests.agents.test_tool_retries import Deps, langchain, openai_agents, play, pydantic_ai
from tests.waiting import until

pytestmark = pytest.mark.skipif(not activity.has_thread_clocks(), reason="needs CPU clocks for threads")
SECONDS_MAX = 20


class Stage:
    """Its clocks count only `work`. Real ones would also count a thread's way into a wait, which may come late."""

    def __init__(self):
        self.clocks, self.resting, self.roles = Counter(), [], ["mail", "send"]
        self.both = threading.Barrier(2, timeout=SECONDS_MAX)

    def work(self, change, *arguments):
        self.clocks[threading.get_native_id()] += 1
        change(*arguments)
        self.clocks[threading.get_native_id()] += 1

    def rest(self):
        """Wait until the copy has been compared because all threads wait."""
        self.resting.append(is_compared := threading.Event())
        assert is_compared.wait(SECONDS_MAX)


stage = Stage()


@pytest.fixture(autouse=True)
async def _new_stage(monkeypatch, request):
    look = Shared._look_at_threads

    def look_and_tell(self, earlier):
        resting, marks = stage.resting[:], self._marks
        look(self, earlier)
        for each in resting if self._marks is not marks else ():
            each.set()

    stage.__init__()
    if request.node.get_closest_marker("slow") is None:  # Without an engine, there are no step threads.
        asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(thread_name_prefix="holdfast"))
    monkeypatch.setattr("holdfast.agents._shared_data.shared.HEAD_STARTS_MAX", 0)
    monkeypatch.setattr(Shared, "_look_at_threads", look_and_tell)
    if "real_clock" not in request.node.name:
        monkeypatch.setattr(activity, "_cpu_ns", stage.clocks.__getitem__)


def take_turns(role: str, notes: list[str]) -> None:
    """Both tools add their note, one after the other, and both run on until the other one has done so."""
    for turn in ("neither", "send", "mail"):
        stage.both.wait()
        if turn == role:
            stage.work(notes.append, role)
        stage.rest()
    stage.both.wait()


def publish(deps: Deps) -> str:
    if step_attempt() > 1:
        deps.notes.append("sent twice" if "send" in deps.notes else "sent")
        return "done"
    take_turns(role := stage.roles.pop(), deps.notes)
    if role == "send":
        raise ConnectionError
    return "done"


@pytest.mark.slow
@pytest.mark.parametrize("run", [pydantic_ai, openai_agents, langchain])
async def test_a_retry_finds_the_change_of_a_parallel_tool_but_not_its_own(run, caplog):
    async def with_notes(client, notes, _):
        await run(client, publish, Deps(notes=notes))

    assert sorted(await play(with_notes, lambda: [[]] * 2, calls=["publish publish"])) == ["mail", "sent"]
    assert "may stay" not in caplog.text


@pytest.mark.parametrize("first", ["mail", "send"])
async def test_the_record_of_a_tool_has_its_change_and_not_that_of_a_failing_one(first):
    shared, journal, may_end = Shared([], ()), [], threading.Event()

    def tool(role, notes):
        take_turns(role, notes)
        assert role == first or may_end.wait(SECONDS_MAX)
        if role == "send":
            raise ConnectionError

    mail, send = steps = [
        asyncio.create_task(step(shared, partial(asyncio.to_thread, tool, role), journal)) for role in ("mail", "send")
    ]
    await asyncio.wait(steps, return_when=asyncio.FIRST_COMPLETED)
    may_end.set()
    await mail
    with pytest.raises(ConnectionError):
        await send
    assert shared.value == replayed([], journal) == await step(shared, list) == ["mail"]
    assert shared._poll is None


async def beside_a_failing_thread(shared, tool):
    """Run a tool that calls the given function, during which the thread of another tool works and then fails."""
    has_failed = threading.Event()

    def fail(_):
        stage.both.wait()
        stage.rest()
        stage.work(lambda: (stage.both.wait(), stage.both.wait()))
        raise ConnectionError

    def meanwhile(change, *arguments):
        stage.both.wait()
        stage.both.wait()
        change(*arguments)
        stage.both.wait()
        assert has_failed.wait(SECONDS_MAX)

    succeeding = asyncio.create_task(step(shared, partial(tool, meanwhile)))
    with pytest.raises(ConnectionError):
        await step(shared, partial(asyncio.to_thread, fail))
    has_failed.set()
    await succeeding


@pytest.mark.parametrize("helper", ["pool", "thread", "anyio"])
async def test_a_failing_tool_does_not_undo_the_change_of_another_tools_helper_thread(helper):
    async def tool(meanwhile, notes):
        work = partial(meanwhile, stage.work, notes.append, "mail")
        if helper == "anyio":
            await anyio.to_thread.run_sync(work)
        elif helper == "pool":
            await asyncio.wrap_future(pool.submit(work))
        else:
            (thread := threading.Thread(target=work)).start()
            await asyncio.to_thread(thread.join)

    with ThreadPoolExecutor(1) as pool:
        pool.submit(int).result()  # These threads are older than the tools.
        await anyio.to_thread.run_sync(int)
        await beside_a_failing_thread(shared := Shared([], ()), tool)
    assert shared.value == ["mail"]


async def test_a_failing_tool_does_not_undo_the_change_of_a_callback_that_follows_another_tools_turn(monkeypatch):
    monkeypatch.setattr("holdfast.agents._shared_data.shared.POLL_SECONDS", 600)
    shared, has_changed = Shared([], ()), threading.Event()

    def fail(_):
        stage.work(has_changed.wait, SECONDS_MAX)
        raise ConnectionError

    def change(notes):
        stage.clocks.update(stage.clocks.keys())  # The other thread is busy.
        notes.append("mail")
        has_changed.set()

    async def tool(notes):
        await until(lambda: stage.clocks and shared._helpers_mark is not None)
        asyncio.get_running_loop().call_soon(change, notes)
        await asyncio.wait([failing])

    failing = asyncio.create_task(step(shared, partial(asyncio.to_thread, fail)))
    await step(shared, tool)
    assert (type(failing.exception()), shared.value) == (ConnectionError, ["mail"])


async def test_a_value_that_is_there_only_while_its_tool_waits_is_not_recorded():
    shared, journal = Shared({"rows": None, "open": []}, ()), []

    def export(deps):
        stage.both.wait()
        rows = (each for each in "ab")
        stage.work(lambda: (deps.update(rows=rows), deps["open"].append(rows)))
        stage.rest()
        stage.work(lambda: deps.update(rows="".join(deps["open"].pop())))
        stage.both.wait()

    tools = export, lambda _: (stage.both.wait(), stage.both.wait())
    await asyncio.gather(*(step(shared, partial(asyncio.to_thread, each), journal) for each in tools))
    assert shared.value == replayed({"rows": None, "open": []}, journal) == {"rows": "ab", "open": []}


async def test_the_real_clock_of_a_thread_stands_still_only_while_it_waits():
    threads, marks = activity.Threads(), []
    thread = threading.Thread(target=threads.wrap(lambda: [stage.both.wait() for _ in range(4)]))
    thread.start()
    stage.both.wait()
    await until(lambda: marks.append(threads.mark()) or marks[-2:] == [marks[-1]] * 2)
    stage.both.wait()
    stage.both.wait()
    assert threads.mark() != marks[-1]
    stage.both.wait()
    thread.join()
    await until(lambda: activity._cpu_ns(thread.native_id) is None)

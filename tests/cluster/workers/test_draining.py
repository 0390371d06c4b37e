"""A process that shuts down finishes its running steps. It begins more only as the last worker of its version."""

import asyncio
import threading
from contextlib import AsyncExitStack, nullcontext, suppress

import pytest

from benchmarks.harness.processes import PORTS_PER_NODE, free_ports, register
from holdfast import (
    Client,
    Context,
    DefinitionError,
    Endpoint,
    Limit,
    RetryPolicy,
    Service,
    TerminalError,
    last_progress,
    record_progress,
    saga,
)
from holdfast._serving import drain_watch
from holdfast._serving.worker import continuation
from holdfast._serving.worker.continuation import SETTLE_SECONDS
from tests.cluster.real_node import start_node
from tests.cluster.workers.helpers import listed, soon, worker
from tests.shared_nodes import shared
from tests.waiting import SECONDS_MAX, until

pytestmark = [pytest.mark.slow, pytest.mark.discards_work]

CALLS = 3


class Site:
    """A node that can be restarted, and the steps that have begun, with the label of their process."""

    def __init__(self, directory) -> None:
        self._options = (directory, "--port-base", str(free_ports(PORTS_PER_NODE)))
        self.node = start_node(*self._options)
        self.begun: list[tuple[str, str]] = []
        self.release = threading.Event()

    def restart(self) -> None:
        self.node.process.kill()
        self.node = start_node(*self._options)

    def service(self, name: str, label: str, **options) -> Service:
        """With one attempt, any counted failure kills the invocation."""
        service = Service(name, retry=RetryPolicy(max_attempts=1), on_max_attempts="kill")

        def work(what: str) -> str:
            self.begun.append((what, label))
            self.release.wait(120)
            return label

        @service.handler
        async def pay(ctx: Context, what: str) -> list[str]:
            return [await ctx.step(**options)(work, what), await ctx.step(**options)(work, f"after {what}")]

        return service

    async def send(self, client: Client, name: str) -> list:
        """Send calls of which the first begins, while the others wait behind it."""
        self.begun.clear()
        self.release.clear()
        sent = [await client.send_by_name(name, "pay", "0")]
        await until(lambda: self.begun)
        return sent + [await client.send_by_name(name, "pay", str(number)) for number in range(1, CALLS)]

    async def check(self, client: Client, sent: list) -> None:
        async with asyncio.timeout(60):
            assert [await client.attach(each.id) for each in sent] == [["old", "new"], *[["new", "new"]] * (CALLS - 1)]
        assert len(self.begun) == len({what for what, _ in self.begun}) == 2 * CALLS


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    site = Site(tmp_path_factory.mktemp("draining"))
    yield shared(site, site.node.address)
    site.release.set()
    site.node.process.kill()
    assert "Traceback" not in site.node.process.log.read_text()


@pytest.mark.parametrize(
    ("name", "options", "restarts"),
    [
        ("once", {"at_most_once": True}, False),
        ("limited", {"limit": Limit(1, "bank")}, False),
        ("restarted", {"at_most_once": True}, True),
    ],
)
async def test_a_worker_leaves_what_has_not_begun_to_another(site, name, options, restarts):
    async with AsyncExitStack() as stack:
        old = site.service(name, "old", **options)
        first = await stack.enter_async_context(worker(site.node, name, old, step_threads=1, shutdown_deadline=120))
        client = await stack.enter_async_context(Client(site.node.address))
        sent = await site.send(client, name)
        stopping = asyncio.create_task(first.stop())
        if restarts:
            await asyncio.to_thread(site.restart)
        await stack.enter_async_context(worker(site.node, name, site.service(name, "new", **options)))
        assert not stopping.done()
        await until(lambda: first._runtime.steps.finish_by is None)
        site.release.set()
        await site.check(client, sent)
        await asyncio.wait_for(stopping, 60)


@pytest.mark.parametrize("restarts", [False, True])
async def test_a_dialled_endpoint_leaves_what_has_not_begun_to_its_successor(site, restarts):
    name, address = f"dialled_{restarts}", f"127.0.0.1:{free_ports(1)}"
    first = Endpoint([site.service(name, "old", at_most_once=True)], step_threads=1, shutdown_deadline=120)
    async with first.running(address), Client(site.node.address) as client:
        await asyncio.to_thread(register, site.node.address, address)
        sent = await site.send(client, name)
        stopping = asyncio.create_task(first.stop())
        if restarts:
            await asyncio.to_thread(site.restart)
        site.release.set()
        await asyncio.wait_for(stopping, 60)
        async with Endpoint([site.service(name, "new", at_most_once=True)]).running(address):
            await site.check(client, sent)


class Payments:
    """A handler that charges, does something in between, and books."""

    def __init__(self, name: str, between: str = "nothing", **booking) -> None:
        self.service, self.done, self.release = Service(name), [], asyncio.Event()
        callee_begun, failures = asyncio.Event(), [ConnectionError("once")]

        async def charge(what: str) -> None:
            self.done.append(f"charged {what}")
            await self.release.wait()

        async def book(what: str) -> None:
            if between == "retry" and failures:
                raise failures.pop()
            self.done.append(f"booked {what}")

        @self.service.handler
        async def screen(ctx: Context) -> None:
            callee_begun.set()
            await ctx.run(self.release.wait)
            await ctx.run(asyncio.sleep, 0.6)

        @self.service.handler
        async def pay(ctx: Context, what: str) -> None:
            if between == "call":
                screening = ctx.call(screen)
                await ctx.run(callee_begun.wait)
            await ctx.run(charge, what)
            if between == "call":
                await screening
            elif between == "signal":
                await ctx.signal("go", str)
            elif between.endswith(("ms", "h")):
                await ctx.sleep(between)
            async with saga(ctx) if between == "saga" else nullcontext():
                await ctx.step(**booking)(book, what)

        self.pay = pay


async def begin_stop(site: Site, endpoint: Endpoint) -> asyncio.Task:
    """Return once the node has seen the drain, and the worker has acted on its answer."""

    def draining() -> int:
        return sum(each["draining"] for each in listed(site.node, endpoint.version))

    before = await asyncio.to_thread(draining)
    stopping = asyncio.create_task(endpoint.stop())
    await soon(lambda: draining() > before, "the worker drains")
    await asyncio.sleep(2 * SETTLE_SECONDS)
    return stopping


@pytest.mark.parametrize(
    ("name", "between", "booking", "is_booked"),
    [
        ("plain", "nothing", {"timeout": "60s"}, True),
        ("napping", "600ms", {}, True),
        ("calling", "call", {}, True),
        ("retrying", "retry", {}, False),
        ("undoable", "saga", {}, True),
        ("sleeping", "1h", {}, False),
        ("signalled", "signal", {}, False),
        ("unique", "nothing", {"at_most_once": True}, False),
        ("lengthy", "nothing", {"timeout": "121s"}, False),
    ],
)
async def test_the_last_worker_continues_what_it_has_begun_and_can_finish(
    site, monkeypatch, name, between, booking, is_booked
):
    for limit in ("CONTINUE_SECONDS_MAX", "IDLE_SECONDS_MAX"):
        monkeypatch.setattr(continuation, limit, 60)
    app = Payments(name, between, **booking)
    async with worker(site.node, name, app.service, shutdown_deadline=120) as only, Client(site.node.address) as client:
        await client.send(app.pay, "early")
        await until(lambda: app.done)
        stopping = await begin_stop(site, only)
        await client.send(app.pay, "late")
        app.release.set()
        await asyncio.wait_for(stopping, 30)
    assert app.done == ["charged early", "booked early"][: 1 + is_booked]


async def test_a_worker_continues_after_all_when_the_other_one_is_stopped_too(site):
    app = Payments("rolling")
    async with worker(site.node, "rolling", app.service, shutdown_deadline=120) as first:
        async with Client(site.node.address) as client:
            await client.send(app.pay, "early")
        await until(lambda: app.done)
        async with worker(site.node, "rolling", app.service):
            stopping = await begin_stop(site, first)
            assert first._runtime.steps.finish_by is None
        await until(lambda: first._runtime.steps.finish_by)
        app.release.set()
        await asyncio.wait_for(stopping, 30)
    assert app.done == ["charged early", "booked early"]


async def test_an_endless_handler_is_continued_only_for_the_first_part_of_the_deadline(site, caplog):
    service, rounds = Service("endless"), []

    async def poll() -> None:
        rounds.append(None)
        await asyncio.sleep(0.05)

    @service.handler
    async def watch(ctx: Context) -> None:
        while True:
            await ctx.run(poll)

    async with worker(site.node, "endless", service, shutdown_deadline=5), Client(site.node.address) as client:
        await client.send(watch)
        await until(lambda: rounds)
        before = len(rounds)
    assert len(rounds) > before + 1
    assert "is cut off" not in caplog.text


async def test_a_worker_waits_without_a_deadline_and_says_for_which_steps(site, caplog, monkeypatch):
    monkeypatch.setattr(drain_watch, "QUIET_SECONDS", 0)
    site.begun.clear()
    site.release.clear()
    async with (
        worker(site.node, "patient", site.service("patient", "old")) as only,
        Client(site.node.address) as client,
    ):
        sent = await client.send_by_name("patient", "pay", "0")
        await until(lambda: site.begun)
        stopping = asyncio.create_task(only.stop())
        await until(lambda: f"work of patient/pay ({sent.id})" in caplog.text)
        assert only._shutdown_seconds == float("inf")
        site.release.set()
        await stopping
        assert await client.attach(sent.id) == ["old", "old"]


async def test_the_last_worker_hands_a_step_over_which_then_waits_for_the_next_worker(site):
    service, batches, releases = Service("export"), [], ["old"]

    async def upload() -> None:
        for batch in range(last_progress(int, 0), 10_000):
            batches.append(batch)
            await record_progress(batch + 1)
            if releases[-1] == "new":
                return
            await asyncio.sleep(0.01)

    @service.handler
    async def export(ctx: Context) -> None:
        await ctx.step(retry=RetryPolicy(max_attempts=1))(upload)

    async with Client(site.node.address) as client:
        async with worker(site.node, "export", service):
            sent = await client.send(export)
            await until(lambda: batches)
        releases.append("new")
        uploaded = len(batches)
        async with worker(site.node, "export", service):
            await sent.result()
    assert batches == list(range(uploaded + 1))


async def test_a_step_that_its_handler_has_given_up_delays_the_stop_for_a_limited_time(site, monkeypatch):
    monkeypatch.setattr(drain_watch, "STALLED_DRAIN_SECONDS", 0.1)
    service, release, moved_on = Service("impatient"), threading.Event(), asyncio.Event()

    async def move_on() -> None:
        moved_on.set()

    @service.handler
    async def run(ctx: Context) -> None:
        with suppress(TimeoutError):
            await asyncio.wait_for(ctx.run(release.wait), 0.1)
        await ctx.run(move_on)
        await ctx.sleep("1h")

    async with worker(site.node, "impatient", service) as only, Client(site.node.address) as client:
        await client.send(run)
        await moved_on.wait()
        try:
            await asyncio.wait_for(only.stop(), SECONDS_MAX)
        finally:
            release.set()


def test_the_variable_overrides_the_deadline(monkeypatch):
    services = [Payments("variable").service]
    monkeypatch.setenv("HOLDFAST_SHUTDOWN_DEADLINE", "45s")
    assert Endpoint(services, shutdown_deadline=1)._shutdown_seconds == 45
    monkeypatch.setenv("HOLDFAST_SHUTDOWN_DEADLINE", "soon")
    with pytest.raises(DefinitionError, match="HOLDFAST_SHUTDOWN_DEADLINE"):
        Endpoint(services)


async def test_a_worker_names_the_steps_that_its_deadline_cuts_off(site, caplog):
    site.begun.clear()
    site.release.clear()
    service = site.service("hasty", "old")
    async with worker(site.node, "hasty", service, shutdown_deadline=0), Client(site.node.address) as client:
        sent = await client.send_by_name("hasty", "pay", "0")
        await until(lambda: site.begun)
    site.release.set()
    (warning,) = [each for each in caplog.records if "is cut off" in each.getMessage()]
    assert (warning.levelname, warning.args[:3]) == ("WARNING", ("work", "hasty/pay", sent.id))


@pytest.mark.parametrize("attempts", [1, 2])
async def test_an_execution_that_the_deadline_cuts_off_uses_up_an_attempt_of_its_step(site, attempts):
    name, begun = f"cut_{attempts}", []
    service = Service(name)

    async def hang() -> None:
        begun.append(name)
        await asyncio.Event().wait()

    @service.handler
    async def pay(ctx: Context) -> str:
        try:
            await ctx.step(retry=RetryPolicy(max_attempts=attempts))(hang)
        except TerminalError as error:
            return error.message
        return "paid"

    async with Client(site.node.address) as client:
        for number in range(attempts):
            async with worker(site.node, name, service, shutdown_deadline=0):
                if number == 0:
                    sent = await client.send(pay)
                await until(lambda number=number: len(begun) > number)
        async with worker(site.node, name, service, shutdown_deadline=0):
            outcome = asyncio.ensure_future(client.attach(sent.id))
            await until(lambda: outcome.done() or len(begun) > attempts)
    assert len(begun) == attempts
    assert "shutdown_deadline" in await outcome


async def test_status_says_when_all_workers_are_shutting_down(site):
    site.begun.clear()
    site.release.clear()
    service = site.service("leaving", "old")
    async with (
        worker(site.node, "leaving", service, shutdown_deadline=120) as only,
        Client(site.node.address) as client,
    ):
        await client.send_by_name("leaving", "pay", "0")
        await until(lambda: site.begun)
        stopping = asyncio.create_task(only.stop())
        try:
            await client.send_by_name("leaving", "pay", "1")

            def lines() -> str:
                status = site.node.cli("status").out.splitlines()
                found = (n for n, line in enumerate(status) if "version leaving" in line)
                return "".join("".join(status[n : n + 2]) for n in found)

            shown = await soon(lines, "the status names the version")
        finally:
            site.release.set()
            await stopping
    assert ("shutting down" in shown, "start a worker" in shown, "--force" in shown) == (True, True, False), shown


async def test_a_worker_stops_although_it_loses_a_session_at_that_moment(site):
    """The loss ends the wait for the next poll, and that must not swallow the cancellation of the polling."""
    async with worker(site.node, "together", site.service("together", "only")) as endpoint:
        connector = endpoint._servicer
        await until(lambda: connector._membership._poll_now._waiters)
        connector._membership.poll_soon()
        async with asyncio.timeout(SECONDS_MAX):
            await endpoint.stop()
        assert connector.following.cancelled()

"""An operator gives a step of a paused invocation its result, which a real worker checks first."""

import asyncio
import json
import shlex
import urllib.error
import urllib.request
from collections import Counter
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from enum import Enum
from uuid import uuid4

import pytest

from holdfast import Client, Context, Limit, RetryPolicy, Service, TerminalError, saga
from tests.cluster.real_node import start_node
from tests.cluster.workers.helpers import command, soon, worker
from tests.shared_nodes import shared

pytestmark = pytest.mark.discards_work

FAILED, USAGE = 1, 2
PAID = '{"id": "ch_81", "cents": 4200, "state": "paid"}'
MISTYPED = ['"ch_81"', "null", '{"id": "ch_81"}', PAID.replace("4200", '"4200"'), PAID.replace("paid", "payed"), "[]"]


class State(Enum):
    PAID = "paid"
    DECLINED = "declined"


@dataclass
class Receipt:
    id: str
    cents: int
    state: State


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    started = start_node(tmp_path_factory.mktemp("results"))
    yield shared(started, started.address)
    started.process.kill()
    assert "Traceback" not in started.process.log.read_text()


class Shop:
    """A service whose first failure pauses a run. Its steps count their executions in ``ledger``."""

    def __init__(self, node):
        self.node, self.ledger, self.id = node, Counter(), ""
        self.service = Service(f"shop{uuid4().hex[:8]}", retry=RetryPolicy(max_attempts=1), inactivity_timeout=0)

    def charge(self) -> Receipt:
        return self.fail("charge")

    def charge_untyped(self):
        return self.fail("charge")

    def ship(self, receipt: str) -> str:
        self.ledger["ship"] += 1
        return receipt

    def refund(self) -> None:
        self.ledger["refund"] += 1

    def fail(self, name):
        self.ledger[name] += 1
        raise ConnectionError("the provider answers with an error")

    @asynccontextmanager
    async def running(self, status="paused", **options):
        """Serve the handler ``order``, and wait until a run of it has this status."""
        async with (
            Client(self.node.address, **options) as self.client,
            worker(self.node, self.service.name, self.service, **options),
        ):
            await self.start(status)
            yield

    async def start(self, status):
        self.sent = await self.client.send_by_name(self.service.name, "order")
        self.id = self.sent.id
        await self.reach(status)

    def row(self):
        return self.node.json("sql", f"SELECT * FROM sys_invocation WHERE id = '{self.id}'")["rows"][0]

    async def reach(self, status):
        await soon(lambda: self.row()["status"] == status, f"the run is {status}")

    async def give(self, *arguments):
        return await asyncio.to_thread(self.node.cli, "invocations", "set-result", self.id, *arguments, "--json")

    async def given(self, *arguments):
        result = await self.give(*arguments)
        assert result.code == 0, result
        return result.json

    async def refused(self, *arguments, code=FAILED):
        """Check that the request is refused and changes nothing, and return its message."""
        before = self.row(), self.ledger.copy()
        result = await self.give(*arguments)
        assert (result.code, self.row(), self.ledger) == (code, *before), result
        return result.err

    async def result(self):
        return json.loads(await command(self.node, "invocations", "attach", self.id))

    def post(self, body):
        url = f"http://127.0.0.1:{self.node.admin}/invocations/{self.id}/step-result"
        request = urllib.request.Request(url, body.encode(), {"content-type": "application/json"})
        try:
            with urllib.request.urlopen(request, timeout=60) as response:
                return response.status, json.load(response)
        except urllib.error.HTTPError as error:
            with error:
                return error.code, json.load(error)


@pytest.fixture
def shop(node):
    return Shop(node)


def with_saga(shop):
    @shop.service.handler
    async def order(ctx: Context) -> str:
        async with saga(ctx) as steps:
            steps.undo(shop.refund)
            receipt = await ctx.run(shop.charge, name="charge")
            if receipt.state is State.DECLINED:
                raise TerminalError("declined")
            return await ctx.run(shop.ship, receipt.id, name="ship")


def with_except(shop):
    @shop.service.handler
    async def order(ctx: Context) -> str:
        try:
            receipt = await ctx.run(shop.charge, name="charge")
            return await ctx.run(shop.ship, receipt.id, name="ship")
        except Exception:
            await ctx.run(shop.refund)
            raise


def with_except_in_a_thread(shop):
    @shop.service.handler
    def order(ctx: Context) -> str:
        receipt = None
        with suppress(Exception):
            receipt = ctx.run(shop.charge, name="charge").result()
        if receipt is None:
            ctx.run(shop.refund).result()
            return "refunded"
        return ctx.run(shop.ship, receipt.id, name="ship").result()


@pytest.mark.parametrize("define", [with_saga, with_except, with_except_in_a_thread])
async def test_a_mistyped_value_never_refunds_and_the_right_one_ships(shop, define):
    define(shop)
    async with shop.running():
        for value in MISTYPED:
            assert "result type" in await shop.refused("charge", value, "--force")
        before = shop.row()
        plan = await shop.given("charge", PAID, "--dry-run")
        assert (plan["is_checked"], "ship" in plan["next_command"], shop.row()) == (True, True, before)
        done = await shop.given("charge", PAID)
        assert await shop.result() == "ch_81"
        assert done["warnings"] == plan["warnings"]
        assert [("thread" in each, "reset" in each) for each in done["warnings"]] == [(True, False), (False, True)]
        assert shop.ledger == {"charge": 1, "ship": 1}


async def test_a_value_that_makes_a_saga_undo_needs_force(shop):
    with_saga(shop)
    async with shop.running():
        declined = PAID.replace("paid", "declined")
        assert "undoes its work" in await shop.refused("charge", declined)
        assert "refund" in (await shop.given("charge", declined, "--force"))["warnings"][0]
        await shop.reach("completed")
        assert shop.ledger == {"charge": 1, "refund": 1}


async def test_without_a_return_type_the_handlers_reaction_decides(shop):
    @shop.service.handler
    async def order(ctx: Context) -> str:
        receipt = await ctx.run(shop.charge_untyped, name="charge")
        if receipt["cents"] == 0:
            raise TerminalError("nothing was paid")
        try:
            return await ctx.run(shop.ship, receipt["id"])
        except Exception:
            await ctx.run(shop.refund)
            raise

    async with shop.running():
        assert "KeyError" in await shop.refused("charge", '{"id": "ch_81"}', "--force")
        assert "catches KeyError" in await shop.refused("charge", '{"idd": "ch_81", "cents": 1}')
        assert "then fails" in await shop.refused("charge", '{"cents": 0}')
        await shop.given("charge", PAID)
        assert (await shop.result(), shop.ledger) == ("ch_81", {"charge": 1, "ship": 1})


async def test_an_error_that_the_handler_was_handling_before_is_no_doubt(shop):
    def by_card() -> None:
        raise TerminalError("declined")

    @shop.service.handler
    async def order(ctx: Context) -> str:
        try:
            await ctx.run(by_card)
        except TerminalError:
            receipt = await ctx.run(shop.charge, name="charge")
            return await ctx.run(shop.ship, receipt.id)
        return "by card"

    async with shop.running():
        await shop.given("charge", PAID)
        assert await shop.result() == "ch_81"


async def test_an_undo_gets_its_result_and_the_saga_goes_on_undoing(shop):
    def release() -> None:
        shop.fail("release")

    @shop.service.handler
    async def order(ctx: Context) -> None:
        async with saga(ctx) as steps:
            steps.undo(shop.refund)
            steps.undo(release)
            await ctx.run(shop.ship, "parcel")
            raise TerminalError("lost")

    async with shop.running():
        await shop.given("release", "null")
        await shop.reach("completed")
        assert shop.ledger == {"ship": 1, "release": 1, "refund": 1}
        assert "lost" in shop.row()["completion_failure"]


async def test_a_task_under_a_limit_gets_the_result_that_why_advises(shop):
    @shop.service.task(limit=Limit(1, shop.service.name))
    def order() -> int:
        return 2 if shop.ledger else shop.fail("order")

    async with shop.running():
        [advised] = [
            each for each in (await command(shop.node, "invocations", "why", shop.id)).split("`") if "set-" in each
        ]
        assert "result type" in await shop.refused("order", '"1"')
        await command(shop.node, *shlex.split(advised.removeprefix("holdfast ").replace("VALUE", "1")))
        assert await shop.result() == 1
        await shop.start("completed")
        assert (await shop.result(), shop.ledger) == (2, {"order": 1})


async def test_the_permits_of_a_step_and_of_a_hold_pass_on(shop):
    @shop.service.handler
    async def order(ctx: Context) -> str:
        async with ctx.hold(Limit(1, f"{shop.service.name}-held")):
            return (await ctx.step(limit=Limit(1, f"{shop.service.name}-step"), name="charge")(shop.charge)).id

    async with shop.running():
        await shop.given("charge", PAID)
        assert await shop.result() == "ch_81"
        await shop.start("paused")
        assert shop.ledger == {"charge": 2}


async def test_a_step_that_backs_off_is_paused_first(shop):
    @shop.service.handler
    async def order(ctx: Context) -> str:
        retry = RetryPolicy(initial_interval="1h", max_interval="1h", max_attempts=5)
        return (await ctx.step(retry=retry, name="charge")(shop.charge)).id

    async with shop.running("backing-off"):
        advised = (await shop.refused("charge", PAID, "--force")).split("`")[1]
        await command(shop.node, *advised.split()[1:])
        await shop.reach("paused")
        assert "set-result" in await command(shop.node, "invocations", "why", shop.id)
        await shop.given("charge", PAID)
        assert (await shop.result(), shop.ledger) == ("ch_81", {"charge": 1})


async def test_a_running_step_is_refused(shop):
    begun, may_end = asyncio.Event(), asyncio.Event()

    async def charge() -> str:
        begun.set()
        await may_end.wait()
        return "its own"

    @shop.service.handler
    async def order(ctx: Context) -> str:
        return await ctx.run(charge)

    async with shop.running("running"):
        await begun.wait()
        refusal = await shop.give("charge", '"given"', "--force")
        may_end.set()
        assert (refusal.code, "not paused" in refusal.err, await shop.result()) == (FAILED, True, "its own")


async def test_a_failed_run_is_refused(shop):
    with_saga(shop)
    async with shop.running():
        await command(shop.node, "invocations", "kill", shop.id)
        assert "has failed" in await shop.refused("charge", PAID, "--force")


async def test_parallel_steps_are_named_by_entry_and_their_siblings_are_retried(shop):
    def pay(who: str) -> str:
        return shop.fail(who)

    @shop.service.handler
    async def order(ctx: Context) -> list[str]:
        return list(await asyncio.gather(ctx.run(pay, "ada"), ctx.run(pay, "bob")))

    async with shop.running():
        assert "pay (entry 1), pay (entry 2)" in await shop.refused("pay", '"b"', code=USAGE)
        assert "no such step" in await shop.refused("0", '"b"', code=USAGE)
        assert "result type" in await shop.refused("2", "7")
        before = shop.ledger.copy()
        assert "pay (entry 1)" in (await shop.given("2", '"b"'))["warnings"][0]
        await shop.reach("paused")
        assert shop.ledger - before == {"ada": 1}
        await shop.given("1", '"a"')
        assert await shop.result() == ["a", "b"]


async def test_parallel_steps_all_get_results_while_their_service_is_paused(shop):
    def pay(who: str) -> str:
        return shop.fail(who)

    @shop.service.handler
    async def order(ctx: Context) -> list[str]:
        return list(await asyncio.gather(ctx.run(pay, "ada"), ctx.run(pay, "bob")))

    async with shop.running():
        before = shop.ledger.copy()
        await command(shop.node, "services", "pause", shop.service.name)
        await shop.given("1", '"a"')
        await command(shop.node, "invocations", "pause", shop.id)
        await shop.reach("paused")
        await shop.given("2", '"b"')
        await command(shop.node, "services", "resume", shop.service.name)
        assert (await shop.result(), shop.ledger) == (["a", "b"], before)


async def test_a_repeated_request_changes_nothing_even_if_the_next_step_of_a_loop_has_failed(shop):
    @shop.service.handler
    async def order(ctx: Context) -> list[str]:
        return [(await ctx.run(shop.charge, name="charge")).id for _ in range(2)]

    async with shop.running():
        await shop.given("charge", PAID)
        await shop.reach("paused")
        before = shop.row()
        assert (await shop.given("1", PAID))["was_recorded"]
        assert (shop.row(), shop.ledger) == (before, {"charge": 2})
        assert "charge (entry 3)" in await shop.refused("charge", PAID, code=USAGE)
        assert "another result" in await shop.refused("1", PAID.replace("81", "82"), "--force")
        await shop.given("3", PAID.replace("81", "82"))
        assert await shop.result() == ["ch_81", "ch_82"]
        assert (await shop.given("1", PAID))["was_recorded"]


async def test_without_a_worker_it_needs_force(shop):
    with_saga(shop)
    async with shop.running():
        pass
    assert "--force" in await shop.refused("charge", PAID)
    done = await shop.given("charge", PAID, "--force")
    assert (done["is_checked"], "no worker has checked" in done["warnings"][0]) == (False, True)
    async with worker(shop.node, shop.service.name, shop.service):
        assert (await shop.result(), shop.ledger) == ("ch_81", {"charge": 1, "ship": 1})


class Salted:
    """Like a cipher, it never encodes a value in the same way twice."""

    def encode(self, data):
        return uuid4().bytes + data[::-1]

    def decode(self, data):
        return data[16:][::-1]


async def test_the_worker_encodes_the_value_with_its_codec_and_recognises_it_again(shop):
    @shop.service.handler
    async def order(ctx: Context) -> list[str]:
        return [(await ctx.run(shop.charge, name="charge")).id for _ in range(2)]

    async with shop.running(codec=Salted()):
        assert not any("codec" in each for each in (await shop.given("charge", PAID))["warnings"])
        await soon(lambda: shop.ledger["charge"] == 2 and shop.row()["status"] == "paused", "the next step has failed")
        journal = shop.node.json("sql", f"SELECT * FROM sys_journal WHERE id = '{shop.id}'")["rows"]
        stored = b"".join(bytes.fromhex(each["raw"]) for each in journal)
        assert (b"ch_81" in stored, b"18_hc" in stored) == (False, True)
        assert (await shop.given("1", PAID))["was_recorded"]
        assert "another result" in await shop.refused("1", PAID.replace("81", "82"), "--force")
        await shop.given("3", PAID.replace("81", "82"))
        assert await shop.sent.result() == ["ch_81", "ch_82"]
        assert (await shop.given("1", PAID))["was_recorded"]


async def test_a_step_that_returns_bytes_needs_force_since_it_gets_the_json_text(shop):
    def render() -> bytes:
        return shop.fail("render")

    @shop.service.handler
    async def order(ctx: Context) -> int:
        return len(await ctx.run(render))

    async with shop.running():
        assert "returns bytes" in await shop.refused("render", '"pdf"')


async def test_the_route_takes_any_json_and_the_audit_log_has_no_value(shop):
    with_saga(shop)
    async with shop.running():
        secret = PAID.replace("ch_81", "confidential")
        status, refusal = await asyncio.to_thread(
            shop.post, f'{{"step": "charge", "value": {PAID.replace("paid", "confidential")}}}'
        )
        assert (status, "confidential" in refusal["message"]) == (409, True), refusal
        misspelt = f'{{"step": "charge", "value": {secret}, "dryrun": true}}'
        assert (await asyncio.to_thread(shop.post, misspelt))[0] == 422
        for incomplete in ('{"step": "charge", "dry_run": true}', f'{{"value": {secret}, "dry_run": true}}'):
            assert (await asyncio.to_thread(shop.post, incomplete))[0] == 400
        entry = (await shop.given("charge", secret, "--dry-run"))["entry"]
        assert (await asyncio.to_thread(shop.post, f'{{"step": {entry}, "value": {secret}}}'))[0] == 200
        assert await shop.result() == "confidential"
    records = [each for each in shop.node.json("audit")["records"] if shop.id in each["target"]]
    assert sorted((each["operation"], each["outcome"]) for each in records) == [
        ("SetStepResult", "done"),
        ("SetStepResult", "refused"),
    ]
    assert "confidential" not in json.dumps(records) + shop.node.process.log.read_text()

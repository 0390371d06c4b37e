"""A program as users write it. Type checkers in their strictest mode must find nothing in it, and infer these types."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Iterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Any, Literal, assert_type
from uuid import UUID

import msgspec
import pydantic

from holdfast import (
    Awakeable,
    CallFuture,
    CallTimeout,
    Cancelled,
    Client,
    Context,
    Endpoint,
    Event,
    Future,
    Handler,
    HandlerCall,
    IngressError,
    Interceptor,
    InvocationHandle,
    InvocationInfo,
    Keyed,
    Limit,
    ObjectContext,
    Proceed,
    Promise,
    Published,
    RetryPolicy,
    Sent,
    Service,
    SharedContext,
    StepCall,
    SyncClient,
    SyncInvocationHandle,
    TerminalError,
    VirtualObject,
    Workflow,
    WorkflowContext,
    WorkflowSharedContext,
    needs,
    saga,
    serve,
)
from holdfast.testing import Engine


@dataclass
class Order:
    sku: str
    cents: int


class Receipt(msgspec.Struct):
    number: int


class Customer(pydantic.BaseModel):
    name: str


shop = Service("shop", documentation="What is sold", retry=RetryPolicy(max_attempts=5), on_max_attempts="kill")
account = VirtualObject("account", lazy_state=True, eager_state=["balance"])
signup = Workflow("signup", workflow_completion_retention=timedelta(days=7))


async def fetch(url: str, *, retries: int = 3) -> bytes:
    await asyncio.sleep(0.1)
    return url.encode() * retries


def count(data: bytes) -> int:
    return len(data)


class Bank:
    async def charge(self, reference: str, cents: int) -> Receipt:
        return Receipt(cents)

    def balance(self) -> int:
        return 0


bank = Bank()


@shop.handler
async def place(ctx: Context, order: Order) -> Receipt:
    """Take an order."""
    body = ctx.run(fetch, order.sku, retries=2)
    assert_type(body, Future[bytes])
    assert_type(await body, bytes)
    assert_type(await ctx.run(count, await body), int)
    assert_type(await ctx.run(bank.balance), int)
    assert_type(await ctx.run(lambda: order.cents), int)
    receipt = await ctx.step(name="charge", retry=RetryPolicy(max_attempts=3))(bank.charge, ctx.id, order.cents)
    assert_type(receipt, Receipt)
    assert_type(ctx.now(), datetime)
    assert_type(ctx.uuid(), UUID)
    assert_type(ctx.patched("fetch first"), bool)
    assert_type(ctx.random.random(), float)
    assert_type(ctx.headers.get("x"), str | None)
    ctx.log.info("placed %s", order.sku)
    assert_type(ctx.signal("news", Receipt), Future[Receipt])
    ctx.send_signal("inv_1", "news", receipt)
    ctx.reject_signal("inv_1", "news", "there are none", code=404)
    await ctx.sleep(timedelta(seconds=1))
    assert_type(await ctx.step(timeout=timedelta(seconds=5), limit=Limit(2))(fetch, "url"), bytes)
    return receipt


shop.schedule(place, "0 7 * * 1-5", time_zone="Europe/Berlin", overlap="queue")


@shop.handler
def plain(ctx: Context, order: Order, times: int = 1) -> list[int]:
    first = ctx.run(count, b"x")
    assert_type(first.result(), int)
    return [first.result(), ctx.call(place, order).result().number] * times


@asynccontextmanager
async def database() -> AsyncGenerator[Bank]:
    yield bank


async def settings() -> list[str]:
    return []


async def take(cents: int, db: Bank = needs(database), rules: list[str] = needs(settings), n: int = needs(int)) -> int:
    return cents


@shop.handler
async def undoes(ctx: Context, order: Order) -> int:
    async with saga(ctx) as steps:
        steps.undo(count, b"x")
        steps.undo(fetch, "url", retries=1)
        steps.undo(place, order)
        return await ctx.run(take, order.cents)


async def tests_it() -> None:
    async with Engine([shop], replay="never", crash_rate=0.5, resources={database: lambda: bank}) as engine:
        assert_type(engine, Engine)
        assert_type(await engine.call(undoes, Order("a", 1)), int)
        await engine.advance("3d")
        await engine.advance(timedelta(days=3))
        await engine.crash("node")
        assert_type(engine.now, datetime)


@shop.handler(name="other", inactivity_timeout=5, retry=RetryPolicy(initial_interval=0.1))
async def named(ctx: Context) -> None:
    await ctx.sleep(1)


@account.handler
async def deposit(ctx: ObjectContext, cents: int) -> int:
    assert_type(await ctx.get("cents", int), int | None)
    total = await ctx.get("cents", int, 0) + cents
    assert_type(total, int)
    assert_type(await ctx.get("owner", Customer), Customer | None)
    assert_type(await ctx.keys(), list[str])
    ctx.set("cents", total)
    ctx.clear("owner")
    return total


@account.shared
async def total(ctx: SharedContext) -> int:
    assert_type(ctx.key, str)
    return await ctx.get("cents", int, 0)


@signup.main
async def run(ctx: WorkflowContext, customer: Customer) -> str:
    promise = ctx.promise("clicked", str)
    assert_type(promise, Promise[str])
    assert_type(await promise.peek(), str | None)
    try:
        async with asyncio.timeout(60):
            return await promise
    except TimeoutError:
        raise TerminalError("nobody clicked", code=408, who=customer.name) from None


@signup.handler
async def click(ctx: WorkflowSharedContext, who: str) -> None:
    await ctx.promise("clicked", str).resolve(who)


one: Handler[[Order], Receipt] = place
two: Handler[[], None] = named
three: Keyed[[int], int] = deposit
four: Handler[[int], int] = deposit["ada"]


@shop.handler
async def talks(ctx: Context, who: str) -> int:
    call = ctx.call(deposit[who], 5)
    assert_type(call, CallFuture[int])
    assert_type(await call.invocation_id, str)
    assert_type(await call, int)
    assert_type(await ctx.call(plain, Order("a", 1), times=2), list[int])
    sent = ctx.send(place, Order("a", 1))
    assert_type(sent, Sent)
    id = await ctx.options(delay=60, idempotency_key="k").send(place, Order("b", 2)).invocation_id
    assert_type(await ctx.attach(id, Receipt), Receipt)
    assert_type(await ctx.attach(run[who]), str)
    assert_type(await ctx.attach(place, idempotency_key="k"), Receipt)
    assert_type(await ctx.output(id, Receipt), Receipt | None)
    assert_type(await ctx.output(run[who]), str | None)
    ctx.cancel(id)
    approval = ctx.awakeable(bool)
    assert_type(approval, Awakeable[bool])
    ctx.resolve_awakeable(approval.id, True)
    both = await asyncio.gather(ctx.call(deposit[who], 1), ctx.run(count, b""), approval)
    assert_type(both, tuple[int, int, bool])
    async with asyncio.TaskGroup() as group:
        one = group.create_task(ctx.run(fetch, "a"))
        two = group.create_task(ctx.call(total[who]))
    assert_type(one.result(), bytes)
    assert_type(two.result(), int)
    assert_type(await asyncio.wait_for(ctx.call(total[who]), 5), int)
    done, pending = await asyncio.wait([ctx.sleep(1), ctx.sleep(2)], return_when=asyncio.FIRST_COMPLETED)
    tasks, _ = await asyncio.wait({asyncio.create_task(ctx.sleep(1)), asyncio.create_task(ctx.sleep(2))})
    try:
        return len(done) + len(pending) + len(tasks)
    except Cancelled as error:
        assert_type(error.code, int)
        raise


async def calls(address: str) -> None:
    async with Client(address, timeout=30) as client:
        assert_type(await client.call(place, Order("a", 1)), Receipt)
        assert_type(await client.call(place, Order("a", 1), idempotency_key="k", timeout=5), Receipt)
        assert_type(await client.call(deposit["ada"], 5), int)
        assert_type(await client.call(plain, Order("a", 1), times=3), list[int])
        handle = await client.send(deposit["ada"], 5, delay=timedelta(minutes=1))
        assert_type(await handle.result(), int)
        assert_type(handle.id, str)
        assert_type(await handle.status(), InvocationInfo)
        async for info in client.invocations(service=shop, handler=place, status=["paused", "completed"], since="1h"):
            if info.status == "paused":
                await client.resume(info.id, on="latest")
        assert_type((await client.invocations_page(size=5, handler=deposit["ada"])).next_token, str | None)
        assert_type(await client.call_by_name("shop", "place", {"sku": "a"}, type=Receipt), Receipt)
        assert_type(await client.call_by_name("shop", "place", {"sku": "a"}), Any)
        assert_type(await client.attach(handle.id, int), int)
        assert_type(await client.attach(run["ada"]), str)
        assert_type(await client.output(place, idempotency_key="k"), Receipt)
        async with client.options(timeout=5).ingest("orders.csv") as producer:
            await producer.send(place, Order("a", 1), offset=0)
            await producer.send(total["ada"], offset=1, headers={"a": "b"})
            await producer.options(offset=2).send(plain, Order("a", 1), times=3)
            await producer.send_by_name("shop", "place", {"sku": "a"}, offset=3)
            assert_type(producer.durable, int)
        try:
            await client.options(headers={"a": "b"}).call(click["ada"], "Ada")
        except (TerminalError, CallTimeout, IngressError) as error:
            assert_type(error.code, int)


def calls_synchronously(address: str) -> None:
    with SyncClient(address) as client:
        assert_type(client.call(place, Order("a", 1)), Receipt)
        assert_type(client.send(total["ada"]).result(timeout=5), int)
        assert_type(client.attach(run["ada"]), str)
        assert_type(client.status(run["ada"]).error, TerminalError | None)
        assert_type(list(client.invocations(attributes={"cents": 5})), list[InvocationInfo])
        with client.ingest("orders.csv") as producer:
            producer.send(place, Order("a", 1), offset=0)
            producer.options(offset=1).send(deposit["ada"], 5)


ordered, closed = Event("ordered", Order), Event("closed")


@shop.handler(on=[ordered, closed])
async def follow(ctx: Context) -> None:
    assert_type(await ctx.cancel_on(closed["k"]), None)
    assert_type(await ctx.wait_for(ordered["k"], timeout="3d"), Order)
    assert_type(await ctx.publish(ordered["k"], Order("a", 1)), Published)


async def publish(client: Client, blocking: SyncClient) -> None:
    assert_type(await client.publish(closed["k"], idempotency_key="one"), Published)
    assert_type(blocking.publish(ordered["k"], Order("a", 1)).received, bool)


class Audit(Interceptor):
    async def handler(self, ctx: Context, call: HandlerCall, proceed: Proceed) -> Any:
        assert_type(await ctx.run(count, b""), int)
        assert_type(call.replaying, bool)
        return await proceed()

    async def step(self, step: StepCall, proceed: Proceed, bank: Bank = needs(Bank)) -> Any:
        assert_type(step.call.service, str)
        return await proceed()


audited = Service("audited", interceptors=[Audit()])


async def embedded() -> None:
    async with Endpoint([shop, account, signup], interceptors=[Audit()]).running(bind="127.0.0.1:0") as port:
        assert_type(port, int)


if __name__ == "__main__":
    serve([shop, account, signup], bind="127.0.0.1:9080", interceptors=[Audit()])


bulk = Service("bulk")
shelves = VirtualObject("shelves")


@bulk.handler(batch=10, max_wait="1s")
async def measure(ctx: Context, words: list[str]) -> list[int | TerminalError]:
    return [len(word) for word in words]


@bulk.handler(batch=10, max_wait="1s")
def count_letters(ctx: Context, words: list[str]) -> list[int]:
    return [len(word) for word in words]


@shelves.handler(batch=10, max_wait="1s")
async def shelve(ctx: ObjectContext, titles: list[str]) -> None: ...


@bulk.handler(debounce="5s", cancel_running=True, per="{input}")
async def refresh_page(ctx: Context, page: str) -> None:
    assert_type(await ctx.call(measure, page), int)
    assert_type(await ctx.call(count_letters, page), int)
    assert_type(await ctx.call(shelve["poetry"], page), None)


carts = Workflow("carts")


@carts.main
async def fill_cart(ctx: WorkflowContext, owner: str) -> int:
    items: list[str] = []
    assert_type(await ctx.handle_updates(items, until=lambda: len(items) > 2, timeout="1h"), bool)
    return len(items)


@carts.update
def add_item(ctx: WorkflowContext, items: list[str], item: str) -> int:
    items.append(item)
    return len(items)


@add_item.validator
def check_item(items: list[str], item: str) -> None: ...


@carts.update(private=True)
async def remove_item(ctx: WorkflowContext, items: list[str], item: str) -> bool:
    return item in items


@bulk.handler
async def change_cart(ctx: Context) -> None:
    assert_type(await ctx.call(add_item["k"].or_start(fill_cart, "Ada"), "tea"), int)
    assert_type(await ctx.call(remove_item["k"], "tea"), bool)
    assert_type(await ctx.send_signal(fill_cart["k"], "coupon", 5), None)


@bulk.handler(pass_headers=["x-tenant"])
async def borrow(ctx: Context) -> None:
    async with ctx.hold(Limit(2, "desks"), timeout="1h") as desk, ctx.hold("pens", one_of=["red", "blue"]) as pen:
        assert_type(desk, int)
        assert_type(pen, str)
    assert_type(await ctx.call_by_name("shelves", "count", key="poetry", type=int), int)
    assert_type(await ctx.options(deadline=5).call_by_name("bulk", "titles", type=list[str]), list[str])
    assert_type(await ctx.send_by_name("bulk", "refresh_page", "home").invocation_id, str)


def get_session() -> Iterator[int]:
    yield 1


@carts.handler
async def read_unions(ctx: WorkflowSharedContext) -> None:
    assert_type(await ctx.promise("a", str | None), str | None)
    assert_type(await ctx.signal("b", int | str), int | str)
    assert_type(await ctx.get("c", Literal["open", "closed"]), Literal["open", "closed"] | None)
    assert_type(needs(get_session), int)


jobs = Service("jobs")


@jobs.task(timeout="30m", rate="10/s", raises=ValueError)
def export_user(user_id: int, *, as_csv: bool = False) -> str:
    return f"{user_id} {as_csv}"


@jobs.task
async def count_links(url: str) -> int:
    return len(url)


@jobs.task
def resize(path: str, width: int | None = None) -> None: ...


async def read_urls() -> AsyncIterator[str]:
    yield "a"


async def use_tasks(ctx: Context, client: Client) -> None:
    assert_type(export_user(7), str)
    assert_type(await count_links("a"), int)
    assert_type(export_user.send(7, as_csv=True).result(), str)
    assert_type(count_links.options(delay="1h").send("a"), SyncInvocationHandle[int])
    assert_type(await count_links.asend("a"), InvocationHandle[int])
    assert_type(export_user.send_each(range(7)), list[SyncInvocationHandle[str]])
    assert_type(count_links.options(delay="1h").send_each(url for url in ["a"]), list[SyncInvocationHandle[int]])
    assert_type(await count_links.asend_each(read_urls()), list[InvocationHandle[int]])
    assert_type(await resize.options(priority="low").asend_each(["a"], [None, 7]), list[InvocationHandle[None]])
    assert_type(resize.send_each(["a"]), list[SyncInvocationHandle[None]])
    assert_type(await ctx.call(export_user, 7), str)
    assert_type(await client.call(count_links, "a", timeout=5), int)
    assert_type(await client.call_by_name("jobs", "count_links", "a", type=int, idempotency_key="k"), int)
    ctx.send_by_name("jobs", "count_links", "a", delay="1h")
    jobs.schedule(export_user, "@daily", input={"user_id": 7})

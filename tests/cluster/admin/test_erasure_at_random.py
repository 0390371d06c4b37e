"""Two customers' markers pass through every feature in a random order, and one customer is erased.

The erasure is judged by all rows of all tables, and in the end by the bytes of the node's files and of its backup.
"""

import random
import re
from collections import Counter
from dataclasses import dataclass
from functools import partial

import pytest

from holdfast import (
    Client,
    Context,
    Credentials,
    Endpoint,
    Event,
    Limit,
    ObjectContext,
    Service,
    TerminalError,
    VirtualObject,
    Workflow,
    WorkflowContext,
    WorkflowSharedContext,
    record_progress,
)
from holdfast_cluster.admin.erasure import steps, tracker
from holdfast_cluster.admin.erasure.documents import stored_erasures
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.invocation import STALLED
from holdfast_proto.names.identifiers import decode_invocation_id, encode_invocation_id
from tests.cluster.admin.live_node import TOKENS, live_node
from tests.cluster.admin.test_erasure import places
from tests.cluster.backup.site import Site
from tests.durations import short_and_long
from tests.waiting import until

customer, order, ledger = VirtualObject("customer"), Workflow("order"), VirtualObject("ledger")
shop = Service("shop")
moved, verified, withdrawn = Event("moved", str), Event("verified", str), Event("withdrawn", str)
effects = Counter()
"""How often each step that must run once has run."""
awakeables = {}


@dataclass
class Data:
    key: str
    secret: str
    hops: str = ""  # How each further call is made; see `relay`.


def effect(what: str, data: Data) -> str:
    effects[what, data.key] += 1
    return data.secret


# ------------------------------------------------------------ the app


@shop.handler
async def report(ctx: Context, data: Data, error: TerminalError) -> None: ...


@shop.handler(on_failure=report)
async def refuse(ctx: Context, data: Data) -> None:
    ctx.log.warning("refusing %s", data.secret)
    await ctx.run(lambda: data.secret)
    raise TerminalError(data.secret)


async def relay(ctx: Context, data: Data) -> None:
    """Make the next call of a chain that ends with a failure. Most kinds of calls leave their caller's partition."""
    hop, rest = data.hops[:1], Data(data.key, data.secret, data.hops[1:])
    if hop == "k":
        ctx.send(forget, rest, idempotency_key=f"{data.key} {ctx.uuid()}")
    elif hop == "f":
        for _ in range(8):
            ctx.send(forget_all)
        ctx.send(forget, rest)
    else:
        ctx.send({"": refuse, "r": remember, "p": forget, "l": forget_in_turn}[hop], rest)


@shop.handler
async def remember(ctx: Context, data: Data) -> None:
    await relay(ctx, data)


@shop.handler(journal_retention=0, idempotency_retention=0)
async def forget(ctx: Context, data: Data) -> None:
    await relay(ctx, data)


@shop.handler(journal_retention=0, limit=1)
async def forget_in_turn(ctx: Context, data: Data) -> None:
    await relay(ctx, data)


@shop.handler(journal_retention=0)
async def forget_all(ctx: Context) -> None: ...


@shop.handler
async def charge(ctx: Context, data: Data) -> str:
    return await ctx.run(effect, "charge", data)


@shop.handler(limit=[Limit(2, "each:{input.key}", rate="100/s")])
async def limited(ctx: Context, data: Data) -> None:
    async with ctx.hold(Limit(1, f"bench:{data.key}")):
        await ctx.step(limit=Limit(1, f"step:{data.key}"))(lambda: data.secret)


@shop.handler(debounce="20ms", per="{input.secret}")
async def index(ctx: Context, data: Data) -> None: ...


@shop.handler(cancel_running=True, per="{input.key}")
async def render(ctx: Context, data: Data) -> None:
    if data.hops:
        await ctx.sleep("300ms")


@shop.handler(batch=2, max_wait="1h", per="{input.key}")
async def own_batch(ctx: Context, items: list[Data]) -> None:
    ctx.send(refuse, items[0], idempotency_key=f"{ctx.id} refusal")


@shop.handler(batch=2, max_wait="1h")
async def joint_batch(ctx: Context, items: list[Data]) -> None:
    for data in items:
        await ctx.call(fee, data, idempotency_key=data.key)


@shop.handler
async def fee(ctx: Context, data: Data) -> None:
    await ctx.run(effect, "fee", data)


@shop.handler
async def ship(ctx: Context, data: Data) -> None:
    await ctx.call(label, data, idempotency_key="the parcel")


@shop.handler
async def label(ctx: Context, data: Data) -> None:
    await ctx.run(effects.update, ["label"])


@shop.handler(on=moved)
async def welcome(ctx: Context, secret: str) -> None:
    await relay(ctx, Data("", secret, "k"))


@shop.handler
async def form(ctx: Context, data: Data) -> None:
    await ctx.call(store[data.key], data)


@ledger.handler
async def book(ctx: ObjectContext, data: Data) -> None:
    ctx.set("bookings", await ctx.get("bookings", int, 0) + 1)


@customer.handler(on=moved)
async def move(ctx: ObjectContext, secret: str) -> None:
    ctx.set("address", secret)


@customer.handler
async def store(ctx: ObjectContext, data: Data) -> str:
    ctx.set("large", data.secret * 5_000)
    ctx.set("brief", data.secret, ttl="1d")
    ctx.set("replaced", data.secret, ttl="1d")
    ctx.set("replaced", data.secret)
    ctx.state_list("notes", str).extend([data.secret] * 300)
    ctx.set_attributes(secret=data.secret)
    await ctx.emit(data.secret)
    return data.secret


@customer.handler
async def long_step(ctx: ObjectContext, data: Data) -> None:
    async def work() -> None:
        await record_progress(data.secret)

    await ctx.run(work)
    if not data.hops:
        await ctx.checkpoint(Data(data.key, data.secret, "again"))


@customer.handler
async def ask(ctx: ObjectContext, data: Data) -> str:
    answer = ctx.awakeable(str)
    await ctx.run(awakeables.__setitem__, data.key, answer.id)
    return await answer


@customer.handler
async def verify(ctx: ObjectContext, data: Data) -> str:
    await ctx.publish(verified[ctx.key], data.secret, idempotency_key=data.secret)
    return await ctx.wait_for(verified[ctx.key])


@customer.handler
async def watch(ctx: ObjectContext, data: Data) -> None:
    await ctx.cancel_on(withdrawn[ctx.key])
    await ctx.publish(withdrawn[ctx.key], data.secret)
    await ctx.sleep("1h")


@customer.handler(journal_retention=0)
async def chain(ctx: ObjectContext, data: Data) -> None:
    await relay(ctx, data)


@customer.handler
async def fail(ctx: ObjectContext, data: Data) -> None:
    await ctx.call(refuse, data)


@customer.handler
async def use_services(ctx: ObjectContext, data: Data) -> None:
    await ctx.call(charge, data, idempotency_key=data.key)
    ctx.send(charge, Data(data.key, data.secret, "turned away"), idempotency_key=data.key)
    ctx.send(limited, data, delay="10ms")
    ctx.send(render, Data(data.key, data.secret, "slowly"))
    ctx.send(render, data, delay="30ms")
    for _ in range(2):
        ctx.send(index, data)
        ctx.send(own_batch, data)


@customer.handler
async def share(ctx: ObjectContext, data: Data) -> None:
    ctx.send(joint_batch, data)
    ctx.send(book["all"], data)
    try:
        await ctx.call(ship, data, idempotency_key="the parcel")
    except TerminalError:  # The other customer came first. A refused call alone would not share the work.
        await ctx.attach(ship, idempotency_key="the parcel")


@dataclass
class Cart:
    item: str = ""


@order.main
async def place(ctx: WorkflowContext, data: Data) -> None:
    cart = Cart()
    ctx.set("buyer", await ctx.run(effect, "order", data))
    await ctx.handle_updates(cart, until=lambda: bool(cart.item))
    await ctx.promise("approval", str)
    await ctx.signal("go", str)
    raise TerminalError(cart.item)


@order.update
def add(ctx: WorkflowContext, cart: Cart, item: str) -> None:
    cart.item = item


@order.handler
async def approve(ctx: WorkflowSharedContext, secret: str) -> None:
    await ctx.promise("approval", str).resolve(secret)


# ------------------------------------------------------------ what a customer does


class Visitor:
    def __init__(self, live, name, chance):
        self.live, self.chance = live, chance
        self.key, self.secret = f"{name}-{chance.getrandbits(48):x}", f"secret{chance.getrandbits(64):x}"
        self.data = {"key": self.key, "secret": self.secret, "hops": ""}
        self.repeatable = []

    async def post(self, path, body, status=(200, 202), **headers):
        request = partial(self.live.request, "POST", path, body, port=self.live.node.http.port, headers=headers)
        answered, answer = await request()
        assert answered in status, (path, answer)
        if "idempotency-key" in headers:
            self.repeatable.append(request)
        return answer

    async def send(self, handler, prefix="", **data):
        headers = {"idempotency-key": f"{self.secret} {self.chance.random()}"}
        path = f"{prefix}/customer/{self.key}/{handler}" + ("" if prefix else "/send")
        return (await self.post(path, self.data | data, **headers))["invocationId"]

    async def ended(self, id):
        await until(lambda: invocations(self.live)[decode_invocation_id(id)].completed_ms)

    async def plain_calls(self):
        handlers = ["store", "long_step", "verify", "watch", "use_services"]
        for handler in self.chance.sample(handlers, len(handlers)):
            await self.send(handler)

    async def chains(self):
        for hop in "kflp":
            others = "".join(self.chance.choices("kflpr", k=self.chance.randrange(3)))
            await self.post(f"/customer/{self.key}/chain", self.data | {"hops": others + hop})

    async def in_scope(self):
        await self.send("store", prefix="/restate/scope/acme/send")

    async def event(self):
        await self.post(f"/holdfast/events/moved/{self.key}", self.secret, **{"idempotency-key": self.secret})

    async def awakeable(self):
        await self.send("ask")
        await until(lambda: self.key in awakeables)
        for answer in (self.secret, f"{self.secret} again"):
            await self.post(f"/restate/awakeables/{awakeables[self.key]}/resolve", answer)

    async def workflow(self):
        for hops in ("", "turned away"):
            await self.post(f"/order/{self.key}/place/send", self.data | {"hops": hops})
        await self.post(f"/order/{self.key}/add", self.secret)
        await self.post(f"/order/{self.key}/approve", self.secret)
        for name in ("unread", "go"):
            await self.post(f"/restate/workflow/order/{self.key}/signal/{name}", self.secret)
        self.repeatable.append(partial(self.post, f"/order/{self.key}/place/send", self.data))

    async def reset_and_restart(self):
        id = await self.send("fail")
        await self.ended(id)
        assert (await self.live.run_job(action="reset", ids=[id], force=True))["state"] == "completed"
        await self.ended(id)
        await self.live.ok("PATCH", f"/invocations/{id}/restart-as-new")

    async def feed(self):
        async with (
            Client(f"127.0.0.1:{self.live.node.grpc.port}", credentials=Credentials(token=TOKENS["ada"])) as client,
            client.ingest(self.key) as producer,
        ):
            await producer.send(store[self.key], Data(self.key, self.secret), offset=1)

    async def shared_work(self):
        await self.send("share")
        await self.post("/shop/form/send", self.data)

    async def operators_work(self):
        """The audit log records this with the key's name."""
        name, target = f"of-{self.key}", f"customer/{self.key}/move"
        created = await self.live.cli("schedules", "create", name, target, f'"{self.secret}"', "--every", "365d")
        assert created.code == 0, created
        await self.live.ok("POST", f"/schedules/{name}/run")
        await self.live.ok("DELETE", f"/schedules/{name}")
        await self.live.run_job(action="resume", filter={"service": "customer", "key": self.key})


PRIVATE = [
    *(Visitor.plain_calls, Visitor.chains, Visitor.in_scope, Visitor.event, Visitor.awakeable, Visitor.workflow),
    *(Visitor.reset_and_restart, Visitor.feed),
]

# ------------------------------------------------------------ judging


def all_rows(live):
    rows = {}
    for partition, processor in live.node.processors.items():
        for table in t.ALL_TABLES:
            for group in {b"", *processor.storage.scan_groups(table, b"")}:
                for sub, row in processor.storage.scan(table, group):
                    rows[table, partition, group, sub] = group + sub + table.encoder().encode(row)
    return rows


def rows_with(live, *texts):
    return {place: row for place, row in all_rows(live).items() if any(text.encode() in row for text in texts)}


@pytest.fixture(autouse=True)
def reports_only_on_request(monkeypatch):
    """Whoever waits for an empty outbox must ask for the deletion of its rows."""
    monkeypatch.setattr("holdfast_partition_processor.leader.messages.outbox.REPORT_WAIT_SECONDS_MAX", 3_600)


def is_idle(live):
    for processor in live.node.processors.values():
        processor.report_deliveries()
    tables = [each.storage for each in live.node.processors.values()]
    is_busy = any(any(each.scan_groups(t.OUTBOX, b"")) or any(each.scan(t.LIMITS, b"")) for each in tables)
    return not is_busy and set(live.statuses()) == {"COMPLETED"}


async def settle(live):
    def stalled():
        return [(row.target, row.last_failure) for row in invocations(live).values() if row.status in STALLED]

    await until(lambda: is_idle(live) or stalled())
    assert stalled() == []


def invocations(live):
    rows = (row for each in live.node.processors.values() for _, row in each.storage.scan(t.INVOCATIONS, b""))
    return {row.id: row for row in rows}


async def erase(live, visitor):
    """Erase a customer's three keys, and return the places that were reported."""
    keys = [("customer", visitor.key), ("order", visitor.key), ("customer", f"\x1facme\x1f{visitor.key}")]
    named = []
    for service, key in visitor.chance.sample(keys, len(keys)):
        for place in (await live.ok("POST", "/erasures", {"service": service, "key": key}))["places"]:
            named.append(" ".join([place["description"], *place["invocation_ids"], *place["call_ids"]]))
    return named


async def play(directory, chance, is_operated):
    backup = {"backup.url": Site(directory).url, "backup.interval": "50ms", "backup.snapshot_interval": "1s"}
    settings = backup | {"backup.retention": "1s", "node.partitions": chance.choice([2, 3])}
    app = Endpoint([customer, order, ledger, shop])
    async with live_node(directory, settings, has_app=False) as live, app.running("127.0.0.1:0") as port:
        await live.node.deployment_admin.register(f"127.0.0.1:{port}")
        ada, bob = Visitor(live, "ada", chance), Visitor(live, "bob", chance)
        features = [*PRIVATE, Visitor.shared_work, *[Visitor.operators_work] * is_operated]
        visits = [(feature, visitor) for feature in features for visitor in (ada, bob)]
        for feature, visitor in chance.sample(visits, len(visits)):
            await feature(visitor)
        await settle(live)
        await until(lambda: places(directory / "backups", ada.secret))
        holding = {table for table, *_ in rows_with(live, ada.key, ada.secret)}
        assert not {table.name for table in holding if table.erasure in (t.Erasure.NO_VALUES, t.Erasure.TRANSIENT)}
        of_bob, done = rows_with(live, bob.key, bob.secret), effects.copy()

        named = "\n".join(await erase(live, ada))

        assert rows_with(live, bob.key, bob.secret) == of_bob
        known, left = invocations(live), set()
        for table, _, group, sub in rows_with(live, ada.key, ada.secret):
            if table.erasure is t.Erasure.WITH_INVOCATION:
                left.add(t.from_sortable_id((sub if table is t.INVOCATIONS else group)[-24:]))
            else:
                assert {t.AUDIT: "the audit log", t.JOBS: "the job"}[table] in named, table.name
        assert [known[id].target for id in left if encode_invocation_id(id) not in named] == []
        for request in bob.repeatable:
            await request()
        for handler, key in {"charge": bob.key, "fee": bob.key, "ship": "the parcel", "label": "the parcel"}.items():
            await bob.post(f"/shop/{handler}", bob.data, (200, 422), **{"idempotency-key": key})
        await settle(live)
        assert effects == done

        again = "\n".join(await erase(live, ada))
        assert [known[id].target for id in left if encode_invocation_id(id) not in again] == []
        for id in set(re.findall(r"inv_\w+", again)):
            await live.ok("PATCH", f"/invocations/{id}/purge")
        last = await erase(live, ada)
        assert {re.match("the audit log|the job|.*", each)[0] for each in last} == (
            {"the audit log", "the job"} if is_operated else set()
        )
        await until(lambda: all(each.erased_at_ms for each in stored_erasures(live.node.processors[0].storage)))
        assert places(directory, ada.secret) == set()
        assert bool(places(directory, ada.key)) == is_operated
        assert "tables" in places(directory, bob.secret)


@pytest.mark.slow(20)
@short_and_long("rounds", 2, 30)
async def test_an_erasure_takes_one_customer_and_names_what_it_leaves(tmp_path, monkeypatch, seed, rounds):
    monkeypatch.setattr(tracker, "POLL_SECONDS_MAX", 0.2)
    monkeypatch.setattr(tracker, "BACKUP_POLL_SECONDS", 0.1)
    for number in range(rounds):
        monkeypatch.setattr(steps, "SEARCH_SECONDS", 0 if number % 3 == 1 else 2)  # Without time, pages are short.
        effects.clear()
        (directory := tmp_path / str(number)).mkdir()
        await play(directory, random.Random(seed + number), is_operated=number % 2 == 1)

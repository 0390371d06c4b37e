"""Wherever a handler of an example is cancelled, it leaves no work half done."""

import ast
import tempfile
from collections import Counter
from datetime import UTC, date, datetime
from functools import partial
from pathlib import Path

import pytest
from sqlmodel import SQLModel, create_engine

from examples import greeter
from examples.agent import app as agent
from examples.agent import tools
from examples.approval import app as approval
from examples.chat import app as chat
from examples.documents import app as documents
from examples.fan_out import app as fan_out
from examples.fan_out import pictures
from examples.live_chat import app as live_chat
from examples.live_chat.model import Keeper
from examples.membership import app as membership
from examples.newsletter import app as newsletter
from examples.orders import app as orders
from examples.payment import app as payment
from examples.podcast import app as podcast
from examples.podcast.outside import Effects, Payments
from examples.recipes import (
    batching,
    cancel_on_event,
    dead_letters,
    deadline,
    debounce,
    reset,
    resource_pool,
    update_with_validator,
    wait_for_event,
)
from examples.reports import app as reports
from examples.shop import checkout, sample
from examples.shop.database import sessions
from examples.shop.models import Purchase
from examples.shop.tests.test_shop import books
from examples.translations import app as translations
from examples.webhook import app as webhook
from holdfast import Blob, TerminalError
from holdfast.agents import AgentItem, ApprovalPending
from tests.cancellations import cancel_everywhere
from tests.repository.sources import ROOT

STRIDES = {"agent.app.ask": 11, "documents.app.index": 5, "membership.app.run": 11, "podcast.app.run": 2}
"""Only the long tier cancels these costly scenarios at all their points."""
SCENARIOS = {}
"""By the module and the name of the handler that is cancelled. Each gets a `Trial`, a monkeypatch and a new folder."""


def cancels(module, *handlers):
    """Register a scenario. If it has several handlers, it also gets the one to cancel."""

    def register(scenario):
        for name in handlers:
            play = partial(scenario, handler=getattr(module, name)) if len(handlers) > 1 else scenario
            SCENARIOS[f"{module.__name__.removeprefix('examples.')}.{name}"] = play
        return scenario

    return register


@cancels(greeter, "greet")
async def greeting(trial, patch, folder):
    async with trial.engine([greeter.greeter, greeter.counter]) as engine:
        await trial.finish(engine.send(greeter.greet, "ada"))
        assert await engine.call(greeter.add["ada"], 0) in ({0, 1} if trial.is_cancelled else {1})


@cancels(greeter, "add")
async def counting(trial, patch, folder):
    async with trial.engine([greeter.counter]) as engine:
        await trial.finish(engine.send(greeter.add["ada"], 1))
        assert await engine.call(greeter.add["ada"], 0) == (not trial.is_cancelled)


@cancels(agent, "ask")
async def booking(trial, patch, folder):
    patch.setattr(tools, "asked", Counter())
    approved = []

    async def approve(handle):
        async for item in handle.stream(AgentItem):
            if isinstance(item, ApprovalPending):
                await engine.settle()
                approved.append(item.arguments)
                await engine.resolve_awakeable(item.id, True)

    async with trial.engine(agent.services) as engine:
        answer = await trial.finish(engine.send(agent.ask, "Book the warmest: Oslo, Rome"), approve)
    assert trial.is_cancelled or (answer.endswith("Rome is booked.") and approved == [{"city": "Rome"}])


@cancels(approval, "ask")
async def asking(trial, patch, folder):
    mails = []
    box = type("Box", (), {"send": lambda _, to, text: mails.append(to)})

    async def decide(_):
        await engine.advance("84h")
        await engine.call(approval.decide["1"], approval.Decision(True, "grace"))

    async with trial.engine(approval.services, resources={approval.mailbox: box}) as engine:
        decision = await trial.finish(engine.send(approval.ask["1"], approval.Request("tea", "ada", "grace")), decide)
        await engine.advance("7d")
    assert mails == ["ada", "ada", "ada", "grace"][: len(mails)]
    assert trial.is_cancelled or decision.granted


@cancels(approval, "decide")
async def deciding(trial, patch, folder):
    async with trial.engine(approval.services) as engine:
        await trial.finish(engine.send(approval.decide["1"], approval.Decision(True, "ada")))
        decision = await engine.call(approval.ask["1"], approval.Request("tea", "ada", "grace"))
    assert decision.granted or trial.is_cancelled


@cancels(chat, "say", "forget")
async def chatting(trial, patch, folder, handler):
    async with trial.engine(chat.services) as engine:
        await engine.call(chat.say["ada"], "I am Ada")
        await trial.finish(engine.send(handler["ada"], *["hello"][: handler is chat.say]))
        await engine.call(chat.say["ada"], "who am I?")
        exchanges = 2 if trial.is_cancelled else 3 if handler is chat.say else 1
        assert [turn.who for turn in await engine.call(chat.history["ada"])] == ["user", "bot"] * exchanges


def fill_library(folder):
    (folder / "documents").mkdir()
    for name, content in {"a": b"tea" * 40_000, "b": b"\xff", "c": b"gin"}.items():
        (folder / "documents" / name).write_bytes(content)


def library_of(folder):
    """Return what is published, in the form of the workflow's own count."""
    sizes = [path.stat().st_size for path in folder.glob("vectors/*")]
    return documents.Progress(len(sizes), sum(sizes) // (4 * 384), len(list(folder.glob("rejected/*"))))


@cancels(documents, "index")
async def indexing(trial, patch, folder):
    patch.setattr(documents, "ROUND_DOCUMENTS_MAX", 2)
    fill_library(folder)
    async with trial.engine(documents.services) as engine:
        await trial.finish(engine.send(documents.index["k"]))
        await engine.settle()
        assert await engine.call(documents.progress["k"]) == library_of(folder)


@cancels(documents, "index_one")
async def indexing_one(trial, patch, folder):
    fill_library(folder)
    async with trial.engine(documents.services) as engine:
        await trial.finish(engine.send(documents.index_one, "a"))
    assert library_of(folder) == (documents.Progress() if trial.is_cancelled else documents.Progress(1, 120))


@cancels(documents, "progress")
async def reading_progress(trial, patch, folder):
    async with trial.engine(documents.services) as engine:
        await trial.finish(engine.send(documents.progress["k"]))


@cancels(fan_out, "shrink_all")
async def shrinking(trial, patch, folder):
    patch.setattr(pictures, "tries", Counter())
    async with trial.engine(fan_out.services) as engine:
        report = await trial.finish(engine.send(fan_out.shrink_all, [f"picture-{n}" for n in (1, 40, 50, 125)]))
    assert trial.is_cancelled or report == fan_out.Report(2, 2041, {"damaged": 1, "gave up": 1})


@cancels(live_chat, "answer")
async def speaking(trial, patch, folder):
    async with trial.engine(live_chat.services, resources={live_chat.keeper: lambda: Keeper(0)}) as engine:
        answer = await trial.finish(engine.send(live_chat.answer, "Lighthouses?"))
    assert trial.is_cancelled or answer.endswith("nobody climbs the stairs.")


@cancels(membership, "run")
async def paying_monthly(trial, patch, folder):
    patch.setattr(membership, "payments", [])

    async def leave(handle):
        await engine.advance("370d")  # This is after the first checkpoint.
        await engine.signal(handle.id, "leaves", "bored")

    async with trial.engine(membership.services) as engine:
        await trial.finish(engine.send(membership.run, "ada"), leave)
    assert len(membership.payments) == 13 or trial.is_cancelled


@cancels(newsletter, "publish")
async def publishing(trial, patch, folder):
    patch.setattr(newsletter, "outcomes", {})
    async with trial.engine(newsletter.services) as engine:
        await trial.finish(engine.send(newsletter.publish, 7))
        await engine.advance("1m")
    assert len(newsletter.outcomes) == (0 if trial.is_cancelled else len(newsletter.READERS))


@cancels(newsletter, "deliver")
async def delivering(trial, patch, folder):
    patch.setattr(newsletter, "outcomes", {})
    async with trial.engine(newsletter.services) as engine:
        await trial.finish(engine.send(newsletter.deliver, 7, "bob@busy.example.org"))
        await engine.advance("1m")
    outcome = "bounced: cancelled" if trial.is_cancelled else "arrived in attempt 2"
    assert [*newsletter.outcomes.values()] == [f"issue 7 {outcome}"]


@cancels(newsletter, "note_bounce")
async def bouncing(trial, patch, folder):
    patch.setattr(newsletter, "outcomes", {})
    async with trial.engine(newsletter.services) as engine:
        await trial.follow(engine.send(newsletter.deliver, 7, "carol"), newsletter.note_bounce)
    assert len(newsletter.outcomes) == (not trial.is_cancelled)


@cancels(orders, "placed", "paid")
async def shipping(trial, patch, folder, handler):
    events = {orders.placed: "tea", orders.paid: 500}
    async with trial.engine(orders.services) as engine:
        last = events.pop(handler)
        for first, argument in events.items():
            await engine.call(first["1"], argument)
        await trial.finish(engine.send(handler["1"], last))
        assert await engine.call(orders.shipped["1"]) != trial.is_cancelled


@cancels(payment, "place")
async def ordering(trial, patch, folder):
    world = payment.World()
    resources = {payment.the_world: lambda: world}
    async with trial.engine(payment.services, cleanup=["refund", "put_back"], resources=resources) as engine:
        await trial.finish(engine.send(payment.place, payment.Order("ada", "kettle", 900, "Rome")))
    assert (world.stock["kettle"], world.cents, world.parcels) == ((2, 0, 0) if trial.is_cancelled else (1, 900, 1))


@cancels(podcast, "run")
async def releasing(trial, patch, folder):
    patch.setenv("PATH", "")  # Without ffmpeg, the recording keeps its format.
    patch.setattr(podcast, "effects", Effects(folder / "effects"))
    patch.setattr(podcast, "payments", Payments(folder / "payments"))

    async def review(_):
        await engine.settle()
        await engine.call(podcast.review["7"], True)

    async with trial.engine(podcast.services, cleanup=["refund", "keep", "publish"]) as engine:
        job = podcast.Episode("kelp", "Roots", 500, await Blob.aput(b"sound", "uploads/kelp/talk.wav"))
        await trial.finish(engine.send(podcast.run["7"], job), review)
        numbers = await engine.call(podcast.episodes["kelp"])
    moves = Counter(row["kind"] for row in podcast.payments._ledger.rows())
    feeds = sum(row["step"] == "publish" for row in podcast.effects._ledger.rows())
    files = len(list(folder.glob("public/*/*")))
    assert [moves["charge"] - moves["refund"], files, feeds, numbers] == [0 if trial.is_cancelled else 1] * 4


@cancels(podcast, "add")
async def numbering(trial, patch, folder):
    async with trial.engine(podcast.services) as engine:
        await trial.finish(engine.send(podcast.add["kelp"], "Roots"))
        assert await engine.call(podcast.episodes["kelp"]) == (not trial.is_cancelled)


@cancels(podcast, "review")
async def reviewing(trial, patch, folder):
    async with trial.engine(podcast.services) as engine:
        await trial.finish(engine.send(podcast.review["7"], True))


@cancels(reports, "daily")
async def reporting(trial, patch, folder):
    patch.setattr(reports, "sent", [])

    async with trial.engine(reports.services, start=datetime(2026, 3, 26, 5, tzinfo=UTC)) as engine:
        await trial.follow(engine.advance("1h"), reports.daily)
        await engine.advance("25h")
    assert [text[:3] for text in reports.sent] == (["Fri"] if trial.is_cancelled else ["Thu", "Fri"])


@cancels(checkout, "buy")
async def buying(trial, patch, folder):
    database = create_engine(f"sqlite:///{folder}/shop.db")
    patch.setitem(sessions.kw, "bind", database)
    SQLModel.metadata.create_all(database)
    sample.fill()
    before = books()
    async with trial.engine([checkout.checkout], cleanup=["refund", "put_back"]) as engine:
        purchase = Purchase(customer="ada", sku="tea", quantity=2, day=date(2030, 1, 7))
        await trial.finish(engine.send(checkout.buy, purchase))
    assert books() == (before if trial.is_cancelled else {"stock": 8, "balances": 9_200, "takings": 900, "orders": 1})
    database.dispose()


@cancels(translations, "translate")
async def translating(trial, patch, folder):
    patch.setattr(translations, "done", [])
    async with trial.engine(translations.services) as engine:
        await trial.finish(engine.send(translations.translate, {"customer": "ada", "text": "tea"}))
    assert len(translations.done) == (not trial.is_cancelled)


@cancels(webhook, "received", "book")
async def receiving(trial, patch, folder, handler):
    paid = webhook.Payment("pay_1", "ada", 500)

    async def start():
        sent_at = str(int(engine.now.timestamp()))
        signature = f"t={sent_at},v1={webhook.sign(sent_at, webhook.received.encode_input(paid))}"
        await engine.options(headers={"x-signature": signature}).send(webhook.received, paid)

    async with trial.engine(webhook.services) as engine:
        await trial.follow(start(), handler)
        await engine.settle()
        assert await engine.call(webhook.balance["ada"]) == (0 if trial.is_cancelled else 500)


@cancels(batching, "record")
async def recording(trial, patch, folder):
    patch.setattr(batching, "written", [])
    async with trial.engine([batching.activity]) as engine:
        await engine.send(batching.record, bystander := {"account": "ada", "action": "login"})
        await trial.finish(engine.send(batching.record, own := {"account": "ada", "action": "logout"}))
        await engine.advance("1m")
    assert batching.written == [[bystander, own]] or (trial.is_cancelled and batching.written == [[bystander]])


@cancels(cancel_on_event, "remind")
async def reminding(trial, patch, folder):
    printed = []
    patch.setattr(cancel_on_event, "print", printed.append, raising=False)
    async with trial.engine([cancel_on_event.reminders]) as engine:
        await trial.finish(engine.send(cancel_on_event.remind, "tea"))
    assert len(printed) == (not trial.is_cancelled)


@cancels(dead_letters, "deliver")
async def mailing(trial, patch, folder):
    attempts = []

    def transmit(address: str) -> None:
        attempts.append(address)
        if len(attempts) < 3:
            raise ConnectionError("no such host")

    patch.setattr(dead_letters, "transmit", transmit)
    patch.setattr(dead_letters, "dead_letters", {})
    async with trial.engine([dead_letters.mailer]) as engine:
        await trial.finish(engine.send(dead_letters.deliver, "ada@example.com"))
        await engine.advance("1h")
    assert (len(attempts) < 3) == len(dead_letters.dead_letters) == trial.is_cancelled


@cancels(dead_letters, "keep")
async def keeping(trial, patch, folder):
    def transmit(address: str) -> None:
        raise TerminalError("no such host")

    patch.setattr(dead_letters, "transmit", transmit)
    patch.setattr(dead_letters, "dead_letters", {})
    async with trial.engine([dead_letters.mailer]) as engine:
        await trial.follow(engine.send(dead_letters.deliver, "bob"), dead_letters.keep)
    assert len(dead_letters.dead_letters) == (not trial.is_cancelled)


@cancels(deadline, "deliver")
async def picking_up(trial, patch, folder):
    patch.setattr(deadline, "paid", {})

    async def pick_up(handle):
        await engine.settle()
        await engine.signal(handle.id, "courier", "bob")

    async with trial.engine([deadline.delivery], cleanup=["<lambda>"]) as engine:
        await trial.finish(engine.send(deadline.deliver["1"], 500), pick_up)
    assert deadline.paid == ({} if trial.is_cancelled else {"1": 500})


@cancels(debounce, "index")
async def debouncing(trial, patch, folder):
    patch.setattr(debounce, "indexed", [])
    async with trial.engine([debounce.search]) as engine:
        await trial.finish(engine.send(debounce.index, "home", "draft"))
        await engine.call(debounce.index, "home", "final")
    assert [text for _, text in debounce.indexed] == (["final"] if trial.is_cancelled else ["draft", "final"])


@cancels(reset, "place")
async def charging(trial, patch, folder):
    patch.setattr(reset, "charges", [])
    async with trial.engine([reset.orders], cleanup=["remove"]) as engine:
        await trial.finish(engine.send(reset.place["1"], "post"))
    assert reset.charges == ([] if trial.is_cancelled else ["1"])


@cancels(resource_pool, "train")
async def training(trial, patch, folder):
    busy = set()
    patch.setattr(resource_pool, "start_training", lambda gpu, model: busy.add(gpu))
    patch.setattr(resource_pool, "stop_training", busy.discard)
    async with trial.engine([resource_pool.jobs], cleanup=["discard"]) as engine:
        await trial.finish(engine.send(resource_pool.train, "a"))
    assert not busy


@cancels(update_with_validator, "greet")
async def updating(trial, patch, folder):
    changed = []

    async def update(_):
        await engine.settle()
        changed.append(await engine.call(update_with_validator.set_language["ada"], "fr"))

    async with trial.engine([update_with_validator.greeting]) as engine:
        greeted = await trial.finish(engine.send(update_with_validator.greet["ada"]), update)
    assert trial.is_cancelled or (greeted, changed) == ("Bonjour", ["en"])


@cancels(wait_for_event, "follow_up")
async def following_up(trial, patch, folder):
    async with trial.engine([wait_for_event.onboarding]) as engine:
        advice = await trial.finish(engine.send(wait_for_event.follow_up, "ada"))
    assert trial.is_cancelled or advice.startswith("need help")


@pytest.mark.parametrize(
    ("name", "replay", "stride"),
    [
        *((name, "never", STRIDES.get(name, 1)) for name in SCENARIOS),
        *(pytest.param(name, "never", 1, marks=pytest.mark.long) for name in STRIDES),
        *(pytest.param(name, "always", 1, marks=pytest.mark.long) for name in SCENARIOS),
    ],
)
@pytest.mark.sampled(3)
async def test_a_cancellation_leaves_no_work_half_done(name, replay, stride, monkeypatch, tmp_path):
    async def play(trial):
        folder = Path(tempfile.mkdtemp(dir=tmp_path))
        with monkeypatch.context() as patch:
            patch.setenv("HOLDFAST_BLOBS", str(folder))
            await SCENARIOS[name](trial, patch, folder)

    await cancel_everywhere(play, replay, stride)


def test_each_handler_of_the_examples_has_a_scenario():
    """Shared handlers only read, and updates can't be cancelled."""
    handlers = {
        ".".join((*path.relative_to(ROOT / "examples").with_suffix("").parts, node.name))
        for path in (ROOT / "examples").rglob("*.py")
        for node in ast.walk(ast.parse(path.read_text()))
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)
        for decorator in node.decorator_list
        if getattr(getattr(decorator, "func", decorator), "attr", "") in ("handler", "main", "task")
    }
    assert handlers == SCENARIOS.keys()

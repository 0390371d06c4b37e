"""What the page on workflows says without a complete example."""

from types import ModuleType

import pytest

from holdfast import TerminalError, Workflow, WorkflowContext, WorkflowSharedContext
from holdfast.testing import HandlerFailed, SyncEngine
from tests.repository.documents import blocks, load
from tests.repository.sources import ROOT


def test_a_promise_can_be_set_before_the_run() -> None:
    invoice = Workflow("invoice")

    @invoice.main
    async def collect(ctx: WorkflowContext) -> int:
        return await ctx.promise("paid", int)

    @invoice.handler
    async def pay(ctx: WorkflowSharedContext, cents: int) -> None:
        await ctx.promise("paid", int).resolve(cents)

    with SyncEngine([invoice]) as client:
        client.call(pay["i-17"], 500)
        assert client.call(collect["i-17"]) == 500


def load_signup(old: str = "", new: str = "") -> ModuleType:
    """Return the page's first file as a module, with ``old`` replaced by ``new``."""
    [text] = [block.text for block in blocks(ROOT / "docs/handlers/workflows.md") if block.argument == "signup.py"]
    assert old in text
    module = ModuleType("signup")
    exec(text.replace(old, new), vars(module))  # noqa: S102 - the repository's own text
    return module


def test_a_run_shows_its_stage_and_keeps_its_key_for_30_days() -> None:
    app = load_signup()
    with SyncEngine([app.signup]) as client:
        started = client.send(app.run["ada"], "ada@example.org")
        client.settle()
        assert client.status(app.run["ada"]).attributes == {"stage": "waiting"}
        client.signal(app.run["ada"], "confirmed", "Ada")
        assert started.result() == "confirmed by Ada"
        assert client.status(app.run["ada"]).attributes == {"stage": "confirmed"}
        assert client.send(app.run["ada"], "ada@example.org").previously_accepted
        client.advance("31d")
        assert not client.send(app.run["ada"], "ada@example.org").previously_accepted


def confirm_after_a_release(before: str, after: str) -> str:
    """Change the line that sets the label while a run waits, and return the run's result."""
    label = 'ctx.set_attributes(stage="waiting")'
    # The sleep follows the label in the journal, whose end would accept any new operation.
    old, new = (load_signup(label, f"{line}; await ctx.sleep(1)") for line in (before, after))
    with SyncEngine([old.signup]) as client:
        started = client.send(old.run["ada"], "ada@example.org")
        client.advance("1h")
        client.deploy([new.signup], take_over=True)
        client.signal(new.run["ada"], "confirmed", "Ada")
        return started.result()


def test_a_waiting_run_survives_a_reworded_attribute() -> None:
    result = confirm_after_a_release('ctx.set_attributes(stage="waiting")', 'ctx.set_attributes(stage="sent")')
    assert result == "confirmed by Ada"


@pytest.mark.parametrize(
    ("before", "after"),
    [
        ('ctx.set("stage", "waiting")', 'ctx.set("stage", "sent")'),
        ("pass", 'ctx.set_attributes(stage="waiting")'),
        ('ctx.set_attributes(stage="waiting")', "pass"),
    ],
    ids=["reworded state", "added attribute", "removed attribute"],
)
def test_other_changes_of_a_label_do_not_fit_a_waiting_run(before: str, after: str) -> None:
    with pytest.raises(HandlerFailed, match="does not match the journal"):
        confirm_after_a_release(before, after)


def test_no_codec_encodes_an_attribute() -> None:
    class Reversing:
        def encode(self, data: bytes) -> bytes:
            encoded.append(data)
            return data[::-1]

        def decode(self, data: bytes) -> bytes:
            return data[::-1]

    app, encoded = load_signup(), []
    with SyncEngine([app.signup], codec=Reversing()) as client:
        client.send(app.run["ada"], "ada@example.org")
        client.settle()
        assert [found.key for found in client.find(stage="waiting")] == ["ada"]
    assert b"ada@example.org" in b"".join(encoded)
    assert b"waiting" not in b"".join(encoded)


def test_a_signal_starts_its_run() -> None:
    app = load_signup()
    with SyncEngine([app.signup]) as client:
        client.signal(app.run["bob"].or_start(app.run, "bob@example.org"), "confirmed", "Bob")
        assert client.attach(app.run["bob"]) == "confirmed by Bob"


def test_the_validator_rejects_an_update() -> None:
    page = load("handlers/workflows.md")
    with SyncEngine([page.shopping]) as client:
        client.send(page.shop["cart-7"], "Ada")
        assert client.call(page.add["cart-7"], "tea") == 1
        with pytest.raises(TerminalError, match="in the cart already"):
            client.call(page.add["cart-7"], "tea")


def test_a_query_reads_a_running_and_a_completed_run() -> None:
    page = load("handlers/workflows.md")
    with SyncEngine([page.delivery]) as client:
        client.send(page.deliver["d-1"], "12 Kelp Road")
        client.advance("1d")
        assert client.call(page.destination["d-1"]) == "12 Kelp Road"
        client.attach(page.deliver["d-1"])
        assert client.call(page.destination["d-1"]) == "12 Kelp Road"  # The run has ended.


def test_an_update_with_start_starts_the_run() -> None:
    page = load("handlers/workflows.md")
    with SyncEngine([page.shopping]) as client:
        assert client.call(page.add["cart-7"].or_start(page.shop, "Ada"), "tea") == 1
        client.call(page.check_out["cart-7"])
        assert client.attach(page.shop["cart-7"]) == "Ada buys tea"

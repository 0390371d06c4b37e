"""The workflows of docs/operations/invocations.md do what the page says."""

from __future__ import annotations

from holdfast.testing import SyncEngine
from tests.repository.documents import load

PAGE = "operations/invocations.md"


def test_a_signal_that_was_never_read_is_listed_with_its_value() -> None:
    page = load(PAGE)
    with SyncEngine([page.orders]) as client:
        order = client.send(page.place["order-1"], "post", delay="1h")
        client.signal(order.id, "note", "leave it at the door")
        client.advance("2h")

        [message] = client.invocations(status="failed")
        assert client.unconsumed_value(message.id, str) == "leave it at the door"


def test_a_reset_after_a_refund_pays_under_a_new_reference() -> None:
    page = load(PAGE)
    with SyncEngine([page.checkout]) as client:
        client.send(page.buy["order-1"], "drone")
        client.settle()
        assert list(page.payments.values()) == ["refunded"]

        page.carriers.add("drone")
        client.reset(page.buy["order-1"])
        client.attach(page.buy["order-1"])
        assert list(page.payments.values()) == ["refunded", "paid"]


def test_a_rerun_without_a_saga_charges_twice() -> None:
    page = load(PAGE)
    with SyncEngine([page.orders]) as client:
        client.send(page.place["order-1"], "drone")
        client.settle()

        assert client.call(page.place["order-1"], "post", rerun_failed=True) == "shipped by post"
        assert page.charges == ["order-1", "order-1"]

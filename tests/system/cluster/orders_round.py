"""Begins and finishes one round of the orders in `orders_app`, and checks its ledger."""

from __future__ import annotations

import time
from collections import defaultdict
from dataclasses import dataclass, field
from pathlib import Path

import pytest

from benchmarks.harness.client import Answer, Client
from benchmarks.harness.cluster import Cluster
from holdfast import IngressError, SyncClient
from tests.waiting import eventually

SECONDS_MAX = 120
WAITING = ("fails", "undoing", "swallows", "draws", "leaves", "stays", "unread", "withdrawn")
FAILED = ("reset", "rerun", "committed")
SHIPPED, REFUNDED, SHIPPED_AT_SECOND_TRY = (1, 0, 1), (1, 1, 0), (2, 1, 1)
"""The numbers of charges, refunds and shipments."""


@dataclass
class Round:
    """``app`` is "old" or "new", for the SDK on which the orders begin."""

    app: str
    stage: str
    ledger: Path
    ids: dict[str, str] = field(default_factory=dict)

    @property
    def name(self) -> str:
        return f"{self.app}-{self.stage}"

    def begin(self, cluster: Cluster) -> None:
        for plan in (*WAITING, *FAILED):
            sent = _post(cluster, f"/{self.app}orders/{self.name}.{plan}/place/send", plan)
            self.ids[plan] = sent.json()["invocationId"]
        self.ids["cart"] = _post(cluster, f"/{self.app}carts/{self.name}/shop/send").json()["invocationId"]
        assert [self._add(cluster, item) for item in ("tea", "bad")] == [200, 422]
        for plan in (*WAITING, "quote"):
            self._wait_for(plan, "waits")
        with SyncClient(cluster.grpc[0]) as client:
            client.signal(self.ids["unread"], "coupon", "SPRING")
            client.cancel(self.ids["swallows"])
        self._wait_for("swallows", "swallowed")
        assert [self._attach(cluster, plan).status for plan in FAILED] == [422] * len(FAILED)

    def finish(self, cluster: Cluster) -> None:
        (self.ledger / f"{self.name} repaired ").touch()
        _post(cluster, f"/holdfast/events/withdrawn/{self.name}.withdrawn", key="once")
        with SyncClient(cluster.grpc[0]) as client:
            client.cancel(self.ids["leaves"])
            assert [self._attach(cluster, plan).status for plan in ("withdrawn", "leaves")] == [409, 409]
            _post(cluster, f"/holdfast/events/opened/{self.name}", key="once")
            rerun, service = client.options(rerun_failed=True), f"{self.app}orders"
            rerun.call_by_name(service, "place", "rerun", key=f"{self.name}.rerun")
            with pytest.raises(IngressError, match="a saga has committed"):
                rerun.call_by_name(service, "place", "committed", key=f"{self.name}.committed")
            for plan in ("reset", "committed"):
                client.invocation(self.ids[plan]).reset()
        assert [self._add(cluster, item) for item in ("tea", "bad", "last")] == [200, 422, 200]
        assert self._attach(cluster, "cart").json() == ["tea", "last"]
        expected = {
            **dict.fromkeys(("draws", "unread", "committed"), SHIPPED),
            **dict.fromkeys(("fails", "undoing", "withdrawn", "leaves", "swallows"), REFUNDED),
            **dict.fromkeys(("reset", "rerun"), SHIPPED_AT_SECOND_TRY),
            "stays": SHIPPED,
        }
        has_succeeded = {plan: self._attach(cluster, plan).status == 200 for plan in expected}
        found = {plan: self._counts(plan) for plan in expected}
        assert found == expected, (self.name, found)
        assert has_succeeded == {plan: counts != REFUNDED for plan, counts in expected.items()}, has_succeeded
        drawn = self._booked("draws")
        assert [len(each) for each in (self._booked("quote")["charge"], drawn["first"], drawn["second"])] == [1, 1, 1]
        assert drawn["first"] != drawn["second"], drawn

    def _counts(self, plan: str) -> tuple[int, ...]:
        booked = self._booked(plan)
        assert booked["refund"] <= booked["charge"], f"{self.name}.{plan} has refunded what it never charged"
        return tuple(len(booked[what]) for what in ("charge", "refund", "ship"))

    def _booked(self, plan: str) -> dict[str, set[str]]:
        references = defaultdict[str, set[str]](set)
        for entry in self.ledger.glob(f"{self.name}.{plan} *"):
            _, what, reference = entry.name.split(" ")
            references[what].add(reference)
        return references

    def _wait_for(self, plan: str, what: str) -> None:
        eventually(lambda: self._booked(plan)[what], f"{self.name}.{plan} {what}", SECONDS_MAX)

    def _add(self, cluster: Cluster, item: str) -> int:
        return _client(cluster).request("POST", f"/{self.app}carts/{self.name}/add", item, idempotency_key=item).status

    def _attach(self, cluster: Cluster, plan: str) -> Answer:
        return _client(cluster).request("GET", f"/restate/invocation/{self.ids[plan]}/attach")


def _client(cluster: Cluster) -> Client:
    return Client(cluster.http, time.monotonic() + SECONDS_MAX, SECONDS_MAX)


def _post(cluster: Cluster, path: str, body: object = None, key: str = "") -> Answer:
    response = _client(cluster).request("POST", path, body, idempotency_key=key)
    assert response.status in (200, 202), response
    return response

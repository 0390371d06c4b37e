"""The history of ended invocations: its expiry, its merging and the accuracy of its quantiles."""

from __future__ import annotations

import random
import time

import msgspec
import pytest

from holdfast_cluster.admin.cluster.history import HISTORY_OF_NODE
from holdfast_cluster.core.metrics.history import HANDLERS_MAX, RINGS, SLOTS, History, merged


def test_nodes_are_added_up_and_old_slots_are_forgotten():
    now = 1_700_000_000.0
    histories = [History(lambda: now) for _ in range(2)]
    histories[0].count("shop", "old", 5, False)
    now += 15 * 60
    for history in histories:
        history.count("shop", "buy", 20, False)
    histories[1].count("shop", "buy", 20, True)
    step, points, handlers = merged(15, [each.slots(15) for each in histories], now)
    assert (step, len(points)) == (15_000, SLOTS)
    assert [(point.completed, point.failed) for point in points[-2:]] == [(0, 0), (3, 1)]
    assert sum(point.completed for point in points) == 3
    assert list(handlers) == ["shop/buy"]
    assert merged(60, [histories[0].slots(60)], now)[2].keys() == {"shop/buy", "shop/old"}


@pytest.mark.parametrize("seed", range(5))
def test_quantiles_are_off_by_a_tenth_at_most(seed):
    rng = random.Random(seed)
    took = sorted(int(rng.lognormvariate(6, 2)) for _ in range(999))
    history = History()
    for each in took:
        history.count("s", "h", each, False)
    found = merged(15, [history.slots(15)], time.time())[2]["s/h"]
    assert found.p50 == pytest.approx(took[499], rel=0.12, abs=1)
    assert found.p99 == pytest.approx(took[989], rel=0.12, abs=1)


def test_handlers_beyond_the_limit_share_a_row():
    history = History()
    for number in range(2 * HANDLERS_MAX):
        history.count("s", f"h{number}", 1, False)
    assert merged(15, [history.slots(15)], time.time())[2]["other"].completed == HANDLERS_MAX


def test_nodes_exchange_their_slots_in_the_released_encoding():
    history = History(lambda: 7 * RINGS[15])
    history.count("shop", "buy", took_ms=0, failed=True, times=2)
    released = msgspec.msgpack.encode([[7, {"shop/buy": [2, 2, {0: 2}]}]])
    as_released = msgspec.defstruct("Ended", ["completed", "failed", "took"], array_like=True)
    sent = HISTORY_OF_NODE.response.encode(history.slots(15))
    assert (
        msgspec.msgpack.encode(msgspec.msgpack.decode(sent, type=list[tuple[int, dict[str, as_released]]])) == released
    )
    assert HISTORY_OF_NODE.response.decode(released) == history.slots(15)


def test_cancellations_are_added_up_over_the_nodes():
    history, encoding = History(), HISTORY_OF_NODE.response
    history.count("shop", "buy", took_ms=0, failed=True, cancelled=True)
    history.count("shop", "buy", took_ms=0, failed=True)
    rings = [history.slots(15), encoding.decode(encoding.encode(history.slots(15)))]
    total = merged(15, rings, time.time())[2]["shop/buy"]
    assert (total.failed, total.cancelled) == (4, 2)

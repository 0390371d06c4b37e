"""A member of a consumer group whose brokers are unreachable."""

from __future__ import annotations

import logging
import socket
import time

import pytest

pytest.importorskip("confluent_kafka", reason="installed by make install")
from holdfast_cluster.core.config.kafka_subscription import subscription_of
from holdfast_cluster.programs.sources.feed import Blocker
from holdfast_cluster.programs.sources.kafka.group import GroupMember
from holdfast_proto.notation.text import Unreadable


def test_an_invalid_property_is_named() -> None:
    subscription = subscription_of("", "kafka://main/orders", "service://shop/place", {"stats_cb": "x"})
    with pytest.raises(Unreadable, match="stats_cb"):
        GroupMember(subscription, {"bootstrap.servers": "127.0.0.1:9"}, lambda place, name: None, Blocker("orders"))


def test_unreachable_brokers_are_logged_once(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO)
    subscription = subscription_of("", "kafka://main/orders", "service://shop/place", {})
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))  # The port is reserved, but refuses connections.
        fast_reconnects = {"reconnect.backoff.ms": "10", "reconnect.backoff.max.ms": "50"}
        properties = {"bootstrap.servers": f"127.0.0.1:{taken.getsockname()[1]}", **fast_reconnects}
        member = GroupMember(subscription, properties, lambda place, name: None, Blocker("orders"))
        member.join()
        until = time.monotonic() + 20
        while not caplog.messages and time.monotonic() < until:
            member.fetch()
        for _ in range(8):
            assert member.fetch() == []
        member.close()
    [message] = caplog.messages
    assert message.startswith("orders is blocked: no Kafka broker answers: ")
    assert "Connection refused" in message

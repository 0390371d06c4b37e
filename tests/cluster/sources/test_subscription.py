"""Parsing of Kafka subscriptions, including the variations that people write."""

from __future__ import annotations

from pathlib import Path

import pytest

from holdfast_cluster.core.config.kafka_subscription import Handler, read_plan, subscription_of, with_variables
from holdfast_proto.notation.text import Unreadable, read

CLEAN = """
[clusters.main]
"bootstrap.servers" = "kafka-1:9092,kafka-2:9092"
"enable.ssl.certificate.verification" = "true"
"session.timeout.ms" = "6000"

[[subscriptions]]
source = "kafka://main/orders"
sink = "service://shop/place"
options = { "auto.offset.reset" = "earliest", "holdfast.refused" = "service://shop/refused" }
"""
HAND_WRITTEN = """
clusters.main.bootstrap.servers = " 'kafka-1:9092' ; kafka-2:9092/ "
clusters.main.enable.ssl.certificate.verification = true
clusters.main.session.timeout.ms = 6000

[[subscriptions]]
source = "Kafka://main/orders/"
sink = " service://shop/place "
[subscriptions.options]
auto.offset.reset = "Earliest"
holdfast.refused = "service://shop/refused"
"""


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
def test_a_file_means_the_same_however_it_was_saved(tmp_path: Path, encoding: str) -> None:
    file = tmp_path / "kafka.toml"
    file.write_bytes(HAND_WRITTEN.replace("\n", "\r\n").encode(encoding))
    plan = read_plan(read(file))
    assert plan == read_plan(CLEAN)
    (found,) = plan.subscriptions
    assert (found.source, found.sink, found.from_oldest) == ("kafka://main/orders", Handler("shop", "place"), True)
    assert found.options == {"group.id": "holdfast-orders-shop-place"}
    assert found.refused == Handler("shop", "refused")


@pytest.mark.parametrize(
    ("changed", "expected"),
    [
        (("sink =", "sinks ="), "subscription 1 has the unknown key 'sinks'; did you mean sink?"),
        (("kafka://main/orders", "main/orders"), "source is 'main/orders', not of the form kafka://CLUSTER/TOPIC"),
        (("shop/place", "shop"), "sink is 'service://shop', not of the form service://SERVICE/HANDLER"),
        (("earliest", "oldest"), "auto.offset.reset must be earliest or latest, got 'oldest'"),
        (('"bootstrap.servers"', '"bootstrap"'), "cluster 'main' has no bootstrap.servers"),
        (('"auto.offset.reset" = "earliest"', '"enable.auto.commit" = true'), "enable.auto.commit can't be set"),
        (('source = "', "source = “"), "only looks like what is meant"),
        (("[[subscriptions]]", "[subscriptions]"), r"subscriptions as \[\[subscriptions\]\]"),
    ],
)
def test_an_error_names_its_cause(changed: tuple[str, str], expected: str) -> None:
    assert changed[0] in CLEAN
    with pytest.raises(Unreadable, match=expected):
        read_plan(CLEAN.replace(*changed))


def test_subscriptions_of_a_topic_do_not_share_a_group() -> None:
    """In a shared group, each subscription would receive only some of the records."""
    both = CLEAN + CLEAN[CLEAN.index("[[subscriptions]]") :]
    with pytest.raises(
        Unreadable, match=r"several subscriptions of 'orders' with the group\.id 'holdfast-orders-shop-place'"
    ):
        read_plan(both)


def test_several_topics_go_to_one_handler() -> None:
    """Their ids differ even if they share a group."""
    more = CLEAN[CLEAN.index("[[subscriptions]]") :].replace("main/orders", "main/returns")
    for both in (CLEAN + more, (CLEAN + more).replace('"auto', '"group.id" = "shop", "auto')):
        assert len({item.id for item in read_plan(both).subscriptions}) == 2


def test_a_stored_subscription_uses_its_id_as_the_group() -> None:
    found = subscription_of("sub_1", "kafka://main/orders", "service://shop/place", {})
    assert (found.id, found.options, found.from_oldest) == ("sub_1", {"group.id": "sub_1"}, None)


def test_secrets_come_from_the_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("KAFKA_PASSWORD", "a$b")
    assert with_variables({"sasl.password": "${KAFKA_PASSWORD}"}) == {"sasl.password": "a$b"}
    with pytest.raises(Unreadable, match="must start with KAFKA_, got HOLDFAST_TOKEN"):
        with_variables({"client.id": "${HOLDFAST_TOKEN}"})
    with pytest.raises(Unreadable, match="KAFKA_PASSWORDS, which is not set"):
        with_variables({"sasl.password": "${KAFKA_PASSWORDS}"})


def test_an_overlong_source_is_refused_before_it_is_decoded() -> None:
    with pytest.raises(Unreadable, match="the limit is 2,048"):
        subscription_of("", "kafka://main/" + "%41" * 1_000, "service://shop/place", {})


def test_each_namespace_reads_a_file_with_its_own_consumer_group():
    text = '[[subscriptions]]\nsource = "kafka://main/orders"\nsink = "service://shop/buy"'
    groups = [read_plan(text, name).subscriptions[0].options["group.id"] for name in ("", "staging")]
    assert groups == ["holdfast-orders-shop-buy", "holdfast-orders-shop-buy.staging"]


def test_the_parts_that_lose_a_schema_prefix_must_be_named() -> None:
    with pytest.raises(Unreadable, match='must be "key", "value" or "key,value"'):
        subscription_of("", "kafka://main/orders", "service://shop/place", {"holdfast.strip_schema_prefix": True})

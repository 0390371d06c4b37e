"""The routes for Kafka clusters and subscriptions. tests/system/sources tests reading from Kafka."""

from __future__ import annotations

import json

import pytest

from holdfast_proto import admin_pb2

ORDERS = {"source": "kafka://shop/orders", "sink": "service://greeter/greet"}


def test_passwords_are_redacted_and_survive_a_round_trip(real, ask):
    properties = {"bootstrap.servers": "127.0.0.1:9", "sasl.password": "secret", "sasl.username": "${KAFKA_USER}"}
    assert ask("POST", "/kafka-clusters", {"name": "bank", "properties": properties})[0] == 201
    assert ask("POST", "/kafka-clusters", {"name": "bank", "properties": properties})[0] == 409
    shown = ask("GET", "/kafka-clusters/bank")[1]["properties"]
    assert shown == {**properties, "sasl.password": "********"}
    assert ask("PATCH", "/kafka-clusters/bank", {"properties": {**shown, "client.id": "shop"}})[0] == 200
    with real.stubs() as (_, admin):
        clusters = admin.GetKafkaPlan(admin_pb2.GetKafkaPlanRequest(), timeout=20).clusters
    [stored] = [item for item in clusters if item.name == "bank"]
    assert dict(stored.properties) == {**properties, "client.id": "shop"}
    assert ask("DELETE", "/kafka-clusters/bank")[0] == 202
    assert ask("GET", "/kafka-clusters/bank")[0] == 404


SENSITIVE_IN_LIBRDKAFKA = (
    "ssl.key.location ssl.key.password ssl.key.pem ssl.ca.pem ssl.keystore.password sasl.username sasl.password "
    "sasl.oauthbearer.config sasl.oauthbearer.client.secret sasl.oauthbearer.client.credentials.client.secret "
    "sasl.oauthbearer.assertion.private.key.file sasl.oauthbearer.assertion.private.key.passphrase "
    "sasl.oauthbearer.assertion.private.key.pem"
)
"""The properties that librdkafka 2.16 prints as [redacted] with debug=conf."""
OF_OTHER_CLIENTS = "basic.auth.user.info schema.registry.basic.auth.user.info bearer.auth.token sasl.jaas.config"


def test_no_kind_of_secret_is_shown(ask):
    secrets = dict.fromkeys(f"{SENSITIVE_IN_LIBRDKAFKA} {OF_OTHER_CLIENTS}".split(), "hidden")
    secrets["sasl.oauthbearer.token.endpoint.url"] = "https://shop:hidden@127.0.0.1:9/token"
    secrets["sasl.password"] = "${hidden"
    secrets["basic.auth.user.info"] = "${KAFKA_USER}:hidden"
    plain = {"bootstrap.servers": "127.0.0.1:9", "security.protocol": "SASL_SSL", "ssl.ca.location": "ca.crt"}
    created = ask("POST", "/kafka-clusters", {"name": "vault", "properties": secrets | plain})[1]
    subscription = {"source": "kafka://vault/orders", "sink": "service://greeter/greet", "options": secrets}
    subscription_id = ask("POST", "/subscriptions", subscription)[1]["id"]
    answers = [ask("GET", path) for path in ("/kafka-clusters", "/subscriptions")]
    assert ask("DELETE", f"/subscriptions/{subscription_id}")[0] == 202
    assert ask("DELETE", "/kafka-clusters/vault")[0] == 202
    assert created["properties"] == dict.fromkeys(secrets, "********") | plain
    assert "hidden" not in json.dumps(answers)


@pytest.mark.parametrize(
    ("path", "body", "expected"),
    [
        (
            "/subscriptions",
            {"source": "orders", "sink": "service://greeter/greet"},
            "source is 'orders', not",
        ),
        ("/subscriptions", {"source": "kafka://a/b", "sink": "service://nobody/greet"}, "'nobody' is not registered"),
        ("/subscriptions", {"source": "kafka://a/b"}, "missing required field `sink`"),
        ("/kafka-clusters", {"name": "a", "properties": {}}, "cluster 'a' has no bootstrap.servers"),
        (
            "/kafka-clusters",
            {"name": "a", "properties": {"bootstrap.servers": "b:1", "sasl.kerberos.kinit.cmd": "touch x"}},
            "sasl.kerberos.kinit.cmd executes code",
        ),
        ("/subscriptions", {**ORDERS, "options": {"oauth_cb": "msk:token"}}, "oauth_cb executes code"),
    ],
)
def test_invalid_clusters_and_subscriptions_are_refused(ask, path, body, expected):
    status, error = ask("POST", path, body)
    assert status == (422 if "required field" in expected else 400)
    assert expected in error["message"]


def test_a_new_subscription_is_told_of_a_mistyped_option(ask):
    created = ask("POST", "/subscriptions", {**ORDERS, "options": {"holdfast.refuse": "skip"}})[1]
    assert ask("DELETE", f"/subscriptions/{created['id']}")[0] == 202
    assert "holdfast.refused" in created["warnings"][0]


def test_an_edit_keeps_the_id_the_group_and_the_other_options(real, ask):
    options = {"group.id": "ledger", "sasl.password": "secret", "client.id": "shop"}
    created = ask("POST", "/subscriptions", {**ORDERS, "options": options})[1]
    path = f"/subscriptions/{created['id']}"
    assert ask("PATCH", path, created) == (200, created)
    change = {"sink": "service://greeter/welcome", "options": {"holdfast.refused": "skip", "client.id": None}}
    assert ask("PATCH", path, change) == ask("GET", path)
    for wrong in (
        {"source": "kafka://shop/other"},
        {"sink": "service://nobody/greet"},
        {"options": {"oauth_cb": "a:b"}},
        {"options": {"holdfast.refuse": "skip"}},
    ):
        assert ask("PATCH", path, wrong)[0] == 400
    assert ask("PATCH", path, {"holdfast.refused": "wait"})[0] == 422
    with real.stubs() as (_, admin):
        [stored] = admin.GetKafkaPlan(admin_pb2.GetKafkaPlanRequest(), timeout=20).subscriptions
    assert (stored.id, stored.sink) == (created["id"], change["sink"])
    assert dict(stored.options) == {"group.id": "ledger", "sasl.password": "secret", "holdfast.refused": "skip"}
    [warning] = ask("PATCH", path, {"options": {"group.id": None}})[1]["warnings"]
    assert "'ledger'" in warning
    assert ask("DELETE", path)[0] == 202
    assert ask("PATCH", path, change)[0] == 404


@pytest.mark.parametrize(
    ("change", "warns"),
    [
        pytest.param({}, True, id="created again"),
        pytest.param({"sink": "service://greeter/welcome"}, True, id="another handler"),
        pytest.param({"source": "kafka://renamed/returns"}, True, id="a renamed cluster"),
        pytest.param({"options": {"group.id": "new"}}, True, id="a chosen group for the same handler"),
        pytest.param({"options": {"group.id": "new"}, "sink": "service://greeter/welcome"}, False, id="a second use"),
        pytest.param({"options": {"group.id": "sub_earlier"}}, False, id="continued"),
        pytest.param({"source": "kafka://shop/refunds"}, False, id="another topic"),
    ],
)
def test_a_new_group_is_told_of_the_one_that_has_read_its_topic(real, ask, change, warns):
    bookmark = admin_pb2.KafkaBookmark(topic="returns", offset=5, route={"sink": ORDERS["sink"]})
    name = "kafka://shop/returns (group.id sub_earlier)"
    with real.stubs() as (_, admin):
        admin.SyncKafkaBookmarks(admin_pb2.SyncKafkaBookmarksRequest(subscription=name, changed=[bookmark]), timeout=20)
    created = ask("POST", "/subscriptions", {**ORDERS, "source": "kafka://shop/returns", **change})[1]
    assert ask("DELETE", f"/subscriptions/{created['id']}")[0] == 202
    assert ['"group.id" = "sub_earlier"' in each for each in created.get("warnings", [])] == [True] * warns

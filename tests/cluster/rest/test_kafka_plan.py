"""The routes for Kafka clusters and subscriptions. tests/system/sources tests reading from Kafka."""

from __future__ import annotations

import json

import pytest

from holdfast_proto import admin_pb2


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
    ],
)
def test_invalid_clusters_and_subscriptions_are_refused(ask, path, body, expected):
    status, error = ask("POST", path, body)
    assert status == (422 if "required field" in expected else 400)
    assert expected in error["message"]

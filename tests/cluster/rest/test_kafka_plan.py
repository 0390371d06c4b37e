"""Kafka's clusters and subscriptions over the admin port; tests/system/sources reads what they say."""

from __future__ import annotations

import json
import urllib.error
import urllib.request
from typing import Any

import pytest

from holdfast_proto import admin_pb2


def ask(real: Any, method: str, path: str, body: object = None) -> tuple[int, Any]:
    data = None if body is None else json.dumps(body).encode()
    request = urllib.request.Request(f"http://127.0.0.1:{real.admin}{path}", data, method=method)
    try:
        with urllib.request.urlopen(request, timeout=20) as answer:
            content = answer.read()
            return answer.status, json.loads(content) if content else None
    except urllib.error.HTTPError as error:
        return error.code, json.loads(error.read())["message"]


def test_passwords_are_not_shown_and_survive_what_is_sent_back(real: Any) -> None:
    properties = {"bootstrap.servers": "127.0.0.1:9", "sasl.password": "secret", "sasl.username": "${KAFKA_USER}"}
    assert ask(real, "POST", "/kafka-clusters", {"name": "bank", "properties": properties})[0] == 201
    assert ask(real, "POST", "/kafka-clusters", {"name": "bank", "properties": properties})[0] == 409
    shown = ask(real, "GET", "/kafka-clusters/bank")[1]["properties"]
    assert shown == {**properties, "sasl.password": "********"}
    assert ask(real, "PATCH", "/kafka-clusters/bank", {"properties": {**shown, "client.id": "shop"}})[0] == 200
    with real.stubs() as (_, admin):
        clusters = admin.GetKafkaPlan(admin_pb2.GetKafkaPlanRequest(), timeout=20).clusters
    [kept] = [item for item in clusters if item.name == "bank"]
    assert dict(kept.properties) == {**properties, "client.id": "shop"}
    assert ask(real, "DELETE", "/kafka-clusters/bank")[0] == 202
    assert ask(real, "GET", "/kafka-clusters/bank") == (404, "there is no Kafka cluster 'bank'")


SENSITIVE_IN_LIBRDKAFKA = (
    "ssl.key.location ssl.key.password ssl.key.pem ssl.ca.pem ssl.keystore.password sasl.username sasl.password "
    "sasl.oauthbearer.config sasl.oauthbearer.client.secret sasl.oauthbearer.client.credentials.client.secret "
    "sasl.oauthbearer.assertion.private.key.file sasl.oauthbearer.assertion.private.key.passphrase "
    "sasl.oauthbearer.assertion.private.key.pem"
)
"""The properties that librdkafka 2.16 prints as [redacted] with debug=conf."""
OF_OTHER_CLIENTS = "basic.auth.user.info schema.registry.basic.auth.user.info bearer.auth.token sasl.jaas.config"


def test_no_kind_of_secret_is_shown(real: Any) -> None:
    secrets = dict.fromkeys(f"{SENSITIVE_IN_LIBRDKAFKA} {OF_OTHER_CLIENTS}".split(), "hidden")
    secrets["sasl.oauthbearer.token.endpoint.url"] = "https://shop:hidden@127.0.0.1:9/token"
    secrets["sasl.password"] = "${hidden"
    secrets["basic.auth.user.info"] = "${KAFKA_USER}:hidden"
    plain = {"bootstrap.servers": "127.0.0.1:9", "security.protocol": "SASL_SSL", "ssl.ca.location": "ca.crt"}
    created = ask(real, "POST", "/kafka-clusters", {"name": "vault", "properties": secrets | plain})[1]
    subscription = {"source": "kafka://vault/orders", "sink": "service://greeter/greet", "options": secrets}
    subscription_id = ask(real, "POST", "/subscriptions", subscription)[1]["id"]
    answers = [ask(real, "GET", path) for path in ("/kafka-clusters", "/subscriptions")]
    assert ask(real, "DELETE", f"/subscriptions/{subscription_id}")[0] == 202
    assert ask(real, "DELETE", "/kafka-clusters/vault")[0] == 202
    assert created["properties"] == dict.fromkeys(secrets, "********") | plain
    assert "hidden" not in json.dumps(answers)


@pytest.mark.parametrize(
    ("path", "body", "said"),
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
            "sasl.kerberos.kinit.cmd runs something",
        ),
    ],
)
def test_what_makes_no_sense_is_refused(real: Any, path: str, body: object, said: str) -> None:
    status, message = ask(real, "POST", path, body)
    assert status == (422 if "required field" in said else 400)
    assert said in message

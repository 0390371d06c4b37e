"""The token callback for OAUTHBEARER. tests/system/sources signs in to a real broker with it."""

from __future__ import annotations

import sys
from types import SimpleNamespace

import pytest

from holdfast_cluster.core.config.kafka_subscription import Plan, subscription_of
from holdfast_cluster.programs.sources.kafka.sign_in import token_callback
from holdfast_cluster.programs.sources.process import Subscriptions
from holdfast_proto.notation.text import Unreadable
from tests.waiting import until

OAUTH = {"bootstrap.servers": "127.0.0.1:9", "security.protocol": "SASL_PLAINTEXT", "sasl.mechanism": "OAUTHBEARER"}


@pytest.mark.parametrize(
    ("function", "cause"),
    [
        (lambda config: {}["region"], "raised KeyError: 'region'"),
        (lambda: None, "takes 0 positional arguments"),
        (lambda config: "s3cret", "must return a tuple"),
        (lambda config: (b"s3cret", 5e9), "must return a tuple"),
        (lambda config: ("", 5e9), "empty token"),
        (lambda config: ("s3cret", 900), "in the past"),
        (lambda config: ("s3cret", 5e12), "in milliseconds"),
    ],
)
def test_a_failed_callback_names_the_cause_but_not_the_token(monkeypatch, function, cause):
    monkeypatch.setitem(sys.modules, "msk", SimpleNamespace(token=function))
    with pytest.raises(Unreadable, match=cause) as raised:
        token_callback({**OAUTH, "oauth_cb": "msk:token"}, "msk:token")
    assert "s3cret" not in str(raised.value)


@pytest.mark.parametrize(
    ("properties", "cause"),
    [
        ({}, "has no token"),
        ({"oauth_cb": "no_such_module:token"}, "No module named"),
        ({"oauth_cb": "msk:token", "sasl.mechanism": "PLAIN"}, "needs the sasl.mechanism OAUTHBEARER"),
    ],
)
def test_properties_that_yield_no_token_are_explained(properties, cause):
    with pytest.raises(Unreadable, match=cause):
        token_callback(OAUTH | properties, properties.get("oauth_cb", ""))


@pytest.mark.parametrize("place", ["cluster", "subscription"])
async def test_a_stored_callback_is_never_imported(tmp_path, monkeypatch, place):
    pytest.importorskip("confluent_kafka", reason="installed by make install")
    (tmp_path / "stored_callback.py").write_text("")
    monkeypatch.syspath_prepend(tmp_path)
    stored = {"cluster": {}, "subscription": {}, place: {"oauth_cb": "stored_callback:token"}}
    subscription = subscription_of("sub_1", "kafka://main/orders", "service://shop/place", stored["subscription"])
    subscriptions = Subscriptions(Plan({}, ()), None, SimpleNamespace(sync_bookmarks=None))
    await subscriptions._reconcile({"main": OAUTH | stored["cluster"]}, [subscription])
    [progress] = subscriptions.progress()
    await until(lambda: progress.blocker.message)
    await subscriptions._reconcile({}, [])
    assert "allowed only in the file" in progress.problem
    assert "stored_callback" not in sys.modules

"""The errors that the SDK lets through keep their modules, which Django's task records and pickles store."""

import pkgutil

import pytest

from holdfast import Client, RetryPolicy
from holdfast._client.filters import filter_of
from holdfast_proto.notation.text import decode


@pytest.mark.parametrize(
    ("released_path", "fail"),
    [
        ("holdfast_proto.quantity.BadQuantity", lambda: RetryPolicy(max_duration="tomorrow")),
        ("holdfast_proto.namespaces.BadNamespace", lambda: Client("127.0.0.1:1", namespace="no name")),
        ("holdfast_proto.invocation_filter.InvalidFilter", lambda: filter_of({"status": "asleep"}, 0)),
        ("holdfast_proto.identifiers.MalformedIdentifier", lambda: filter_of({"id": "inv_"}, 0)),
        ("holdfast_proto.text.Unreadable", lambda: decode(b"\xff")),
    ],
)
def test_an_error_has_the_path_of_release_0_9(released_path, fail):
    with pytest.raises(pkgutil.resolve_name(released_path)) as raised:
        fail()
    assert f"{raised.type.__module__}.{raised.type.__qualname__}" == released_path

"""How a request's namespace follows from its token, and how the names in admin messages are translated."""

from __future__ import annotations

import pytest

from holdfast_cluster.admin.access.names import kind_of, to_local, to_stored
from holdfast_cluster.admin.servicer import OPERATIONS
from holdfast_cluster.core.routing.admin_error import Forbidden
from holdfast_cluster.core.security.caller import ForbiddenNamespace
from holdfast_cluster.core.security.tokens import Tokens, TokensError, caller_with, make_token
from holdfast_proto import admin_pb2 as pb
from holdfast_proto.names.namespaces import BadNamespace, namespace_of, qualify
from tests.cluster.security.tenants import entry


@pytest.mark.parametrize(
    ("role", "services", "namespaces", "named", "expected"),
    [
        ("admin", None, None, None, ""),
        ("admin", None, None, "a", "a"),
        ("admin", None, None, "", BadNamespace),
        ("admin", None, None, "a,b", BadNamespace),
        ("admin", ["shop"], None, "a", ForbiddenNamespace),
        ("operator", None, None, "default", ""),
        ("operator", None, None, "a", ForbiddenNamespace),
        ("operator", None, ["*"], "a", "a"),
        ("admin", None, ["a", "a"], None, "a"),
        ("admin", None, ["a"], "default", ForbiddenNamespace),
        ("admin", None, ["default", "b"], None, BadNamespace),
        ("admin", None, ["default", "b"], "b", "b"),
    ],
)
def test_a_request_has_one_namespace_that_its_token_allows(role, services, namespaces, named, expected):
    caller = caller_with("ada", role, services, namespaces)
    if isinstance(expected, str):
        chosen = caller.choose(named)
        assert [each for each in ("", "a", "b") if chosen.covers(qualify(each, "shop"))] == [expected]
    else:
        with pytest.raises(expected):
            caller.choose(named)


@pytest.mark.parametrize("listed", ["[]", '[""]', '["Staging"]', '["a", "*"]', '["a*"]', '"a"'])
def test_an_unclear_list_of_namespaces_is_refused(tmp_path, listed):
    (tmp_path / "tokens.toml").write_text(entry(make_token("ada"), "admin", more=f"namespaces = {listed}"))
    with pytest.raises(TokensError, match="namespaces"):
        Tokens(str(tmp_path / "tokens.toml"))


def text_fields(message):
    for field in message.fields:
        if field.type == field.TYPE_STRING:
            yield field
        elif field.message_type is not None and not field.message_type.GetOptions().map_entry:
            yield from text_fields(field.message_type)


def test_each_text_field_of_a_request_within_a_namespace_is_declared():
    requests = [each.request_type.DESCRIPTOR for each in OPERATIONS.values() if not each.is_cluster_wide]
    assert {field.full_name for each in requests for field in text_fields(each) if kind_of(field) is None} == set()


def test_an_undeclared_field_is_refused():
    with pytest.raises(Forbidden):
        to_stored(pb.PlacePartitionRequest(leader="n1"), "", strict=True)


@pytest.mark.parametrize("namespace", ["", "staging"])
@pytest.mark.parametrize("blank", ["", " ", "\n"])
def test_a_name_cannot_pass_for_one_of_another_namespace(namespace, blank):
    request = pb.SetLimitRequest(rule={"pattern": blank + qualify("production", "*")})
    assert namespace_of(to_stored(request, namespace, strict=False).rule.pattern.strip()) == namespace


def test_empty_names_and_the_values_of_users_are_left_alone():
    stored = qualify("staging", "shop")
    request = pb.ListInvocationsRequest(service="", key=stored)
    assert to_stored(request, "staging", strict=True) == request
    shown = to_local(pb.Invocation(service=stored, key=stored, waiting_for=[f"a permit of {stored}"]), "staging")
    assert shown == pb.Invocation(service="shop", key=stored, waiting_for=["a permit of shop"])

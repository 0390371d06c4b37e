"""Stored names: no local name can pass for one of another namespace."""

from __future__ import annotations

import pytest

from holdfast_proto.names.namespaces import (
    DEFAULT,
    SEPARATOR,
    BadNamespace,
    parse_namespace,
    qualify,
    reference_to,
    resolve_reference,
    split,
)

PLAIN = ["orders", "", "tenant:42", "staging::bank", "@acme/api", f"a b{SEPARATOR}c", SEPARATOR]
FORGED = [f"staging{SEPARATOR}bank", f"default{SEPARATOR}bank", f"default{SEPARATOR}staging{SEPARATOR}bank"]


@pytest.mark.parametrize("namespace", [DEFAULT, "staging"])
def test_every_name_stays_in_its_namespace(namespace: str) -> None:
    for name in (*PLAIN, *FORGED):
        assert split(qualify(namespace, name)) == (namespace, name)


def test_names_of_the_default_namespace_are_stored_as_they_are() -> None:
    assert [qualify(DEFAULT, name) for name in PLAIN] == PLAIN


@pytest.mark.parametrize("text", ["", " a", "a\n", "Staging", "1a", "a-", "a_b", "a/b", "a" * 41])
def test_an_invalid_name_is_refused(text: str) -> None:
    with pytest.raises(BadNamespace):
        parse_namespace(text)


@pytest.mark.parametrize(("reference", "owner"), [("s", "a"), ("b::s", "b"), ("default::s", DEFAULT)])
def test_a_reference_names_a_service_of_any_namespace(reference: str, owner: str) -> None:
    assert resolve_reference("a", reference) == qualify(owner, "s")
    assert reference_to("a", qualify(owner, "s")) == reference

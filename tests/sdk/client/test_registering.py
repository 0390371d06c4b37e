"""Parsing of the node addresses in HOLDFAST_REGISTER."""

from __future__ import annotations

import pytest

from holdfast._client.registering import parse_nodes
from holdfast_proto.notation.text import Unreadable


@pytest.mark.parametrize("given", ["a:8081,b:8081", "a:8081; b:8081", '"a:8081 b:8081"', " a:8081,\n'b:8081',"])
def test_several_nodes(given: str) -> None:
    assert parse_nodes(given) == ["a:8081", "b:8081"]


@pytest.mark.parametrize("given", ["node", "a:99999", "a 8081", "yes"])
def test_malformed_address_is_refused(given: str) -> None:
    with pytest.raises(Unreadable, match=given.split()[0]):
        parse_nodes(given)

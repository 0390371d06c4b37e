"""An export opens the public handlers of one service to the handlers of one other namespace, and nothing else."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any
from uuid import uuid4

import pytest

from holdfast import TerminalError
from tests.system.namespaces import app, test_handlers, test_ingress
from tests.system.namespaces.teams import Team


@contextmanager
def exported(owner: Team, service: str, to: str) -> Iterator[None]:
    assert owner.rest("PUT", f"/services/{service}/exports/{to}").status == 200
    try:
        yield
    finally:
        assert owner.rest("DELETE", f"/services/{service}/exports/{to}").status == 200


def refusal(team: Team, service: str, handler: str, key: str | None = None, **options: Any) -> int:
    with pytest.raises(TerminalError) as refused:
        team.client.call(app.relay, service, handler, key, options)
    return refused.value.code


def test_only_the_handlers_of_the_importing_namespace_reach_the_service(teams: dict[str, Team]) -> None:
    staging, production = teams["staging"], teams["production"]
    with exported(production, "order", "staging"):
        assert [each for each in app.OPERATIONS if not test_handlers.reaches(staging, production, each)] == []
        assert not any(test_handlers.reaches(teams["default"], production, each) for each in ("call", "cancel"))
        assert not any(test_ingress.reaches(staging, production, each) for each in ("Attach", "Cancel", "Signal"))
        assert refusal(staging, "production::tools", "where") == 404
    assert not any(test_handlers.reaches(staging, production, each) for each in ("call", "cancel"))


def test_a_private_handler_is_not_exported(teams: dict[str, Team]) -> None:
    with exported(teams["production"], "account", "staging"):
        assert refusal(teams["staging"], "production::account", "close", "ada") == 404


def test_an_importer_takes_no_permits_of_its_choice(teams: dict[str, Team]) -> None:
    with exported(teams["production"], "tools", "staging"):
        assert refusal(teams["staging"], "production::tools", "where", headers={"x-holdfast-limit": "bank"}) == 400


def test_the_idempotency_keys_of_two_callers_do_not_meet(teams: dict[str, Team]) -> None:
    options = {"idempotency_key": uuid4().hex}
    with exported(teams["production"], "tools", "staging"), exported(teams["production"], "tools", "default"):
        first, again = (
            [team.client.call(app.relay, "production::tools", "where", None, options) for team in teams.values()]
            for _ in range(2)
        )
    assert first == again
    assert ({where for where, _ in first}, len({reference for _, reference in first})) == ({"production"}, 3)

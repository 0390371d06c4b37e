"""Calls every route and method with every kind of token, and compares the results with the table in the manual."""

from __future__ import annotations

import re
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory

import grpc
import pytest

from holdfast_cluster.core.security.permissions import ROLES
from tests.cluster.security.endpoints import Endpoint, Outcome, all_endpoints
from tests.cluster.security.tenants import FOREIGN, FOREIGN_KEY, SECRET, Data, Tenants, serving_tenants
from tests.repository.sources import ROOT

NO_TOKEN = "no token"
LIMITED = "limited to services"


@dataclass(frozen=True)
class Rule:
    roles: frozenset[str]
    """The roles that may use the route. It includes `NO_TOKEN` if it needs none."""
    limited: str
    """"own" if a limited token may use it for its services, "yes" if it concerns no service, and otherwise "no"."""

    def expected(self, token: str) -> int | None:
        """Return the status with which a token is refused, or None if it is accepted."""
        if NO_TOKEN in self.roles:
            return None
        if token in (NO_TOKEN, "unknown", "expired"):
            return 401
        is_allowed = token.removesuffix("-limited") in self.roles and (self.limited != "no" or token in ROLES)
        return None if is_allowed else 403


def documented_rules() -> dict[str, Rule]:
    page = (ROOT / "docs/reference/permissions.md").read_text()
    text = page.partition("## Who may use which route")[2].partition("\n## ")[0]
    header, _, *rows = [
        [cell.strip() for cell in line.split("|")[1:-1]] for line in text.splitlines() if line[:1] == "|"
    ]
    assert header[-1] == LIMITED
    assert {name.strip("`") for name in header[1:-1]} == {NO_TOKEN, *ROLES}
    rules = {}
    for names, *cells, limited in rows:
        assert set(cells) <= {"✓", ""}
        assert limited in ("own", "yes", "no")
        roles = frozenset(role.strip("`") for role, cell in zip(header[1:-1], cells, strict=True) if cell)
        for name in expanded(names):
            assert name not in rules, f"{name} is in two rows"
            rules[name] = Rule(roles, limited)
    return rules


def expanded(cell: str) -> list[str]:
    """Return the names in a cell. After ``Admin/One`` or ``ingress one``, a bare name has the same prefix."""
    names, prefix = [], ""
    for name, remark in re.findall(r"`([^`]+)`( as an operator| for sends)?", cell):
        if qualified := re.match(r"\w+/|ingress |[A-Z]+ (?=/)", name):
            prefix, name = qualified[0], name[qualified.end() :]
        names.append(prefix + name + remark)
    return names


def is_reported_otherwise(endpoint: Endpoint, outcome: Outcome) -> bool:
    """Return whether a route that never responds with 404 has treated the request's subject as unknown."""
    is_bulk_failure = outcome.status == 200 and re.search("there is no invocation|not_found", outcome.text)
    return bool(is_bulk_failure) or (endpoint.name, outcome.status) == ("DELETE /invocations/{invocation}", 202)


def snapshot(site: Tenants) -> list[object]:
    """Return what a request could change about the other owner."""
    service = f"LIKE '{FOREIGN}%'"
    statements = (
        f"SELECT id, status IN ('completed', 'paused'), journal_size FROM sys_invocation WHERE target {service}",
        f"SELECT * FROM state WHERE service_name {service}",
        f"SELECT * FROM schedules WHERE service {service}",
        f"SELECT * FROM limit_rules WHERE pattern {service}",
        f"SELECT * FROM sys_deployment WHERE id = '{site.other.deployment}'",
    )
    service_document = site.rest("admin", "GET", f"/services/{FOREIGN}").json
    return [*(sorted(map(str, site.rows("admin", each))) for each in statements), service_document]


@pytest.mark.slow(30)
def test_every_route_treats_every_kind_of_token_as_the_manual_says():
    with (
        TemporaryDirectory(prefix="holdfast-", ignore_cleanup_errors=True) as name,
        serving_tenants(Path(name), 1, "node.partitions=2") as site,
        grpc.insecure_channel(site.node.address) as channel,
        ThreadPoolExecutor(64) as threads,  # A node delays the refusal of a request stream.
    ):
        rules, endpoints = documented_rules(), all_endpoints(site, channel)
        assert {each.name for each in endpoints} ^ rules.keys() == set(), "the table and the code must agree"
        site.populate(site.own)
        site.populate(site.other)
        other = site.other
        names_of_other = (FOREIGN, other.awakeable, other.deployment, other.job, *other.invocations.values())
        problems: list[str] = []

        def send(endpoint: Endpoint, token: str, data: Data) -> Outcome:
            outcome = endpoint.send(site.tokens.get(token), data)

            def report(problem: str) -> None:
                problems.append(f"{endpoint.name} about {data.service}, with {token}: {problem}: {outcome}"[:400])

            refusal = rules[endpoint.name].expected(token)
            if data is site.own and (outcome.status if outcome.status in (401, 403) else None) != refusal:
                report(f"expected {refusal or 'no refusal'}")
            if outcome.status == 500:
                report("an internal error")
            if token.startswith("status-only") and SECRET in outcome.text:
                report("a payload is shown")
            names_other = any(name in outcome.request for name in names_of_other)
            if token.endswith("-limited") and data is site.own and FOREIGN in outcome.text:
                report("another service is shown")
            if names_other and FOREIGN_KEY in outcome.text:
                report("another service's data is shown")
            if names_other and outcome.status not in (403, 404) and not is_reported_otherwise(endpoint, outcome):
                report("expected 403 or 404")
            return outcome

        # Requests that change nothing come first, because the others use up the data.
        tokens = [NO_TOKEN, "unknown", "expired", *ROLES, *(f"{role}-limited" for role in ROLES)]
        pairs = [(endpoint, token) for endpoint in endpoints for token in tokens]
        refused = [(each, token) for each, token in pairs if rules[each.name].expected(token)]
        accepted = [(each, token) for each, token in pairs if not rules[each.name].expected(token)]
        before = snapshot(site)
        list(threads.map(lambda pair: send(*pair, site.own), refused))
        for endpoint, token in accepted:
            if "read-only" in rules[endpoint.name].roles:
                status = send(endpoint, token, site.own).status
                if token == "admin-limited" and status != endpoint.send(site.tokens["admin"], site.own).status:
                    problems.append(f"{endpoint.name}: a limited token gets {status} for its own service")

        for endpoint, token in accepted:
            if token.endswith("-limited") and rules[endpoint.name].limited == "own":
                send(endpoint, token, site.other)
        assert snapshot(site) == before, "a limited token has changed another service"

        for endpoint, token in accepted:
            if "read-only" not in rules[endpoint.name].roles:
                send(endpoint, token, site.own)
                if "pause" in endpoint.name.lower() and "cluster" in endpoint.name.lower():
                    assert site.rest("admin", "POST", "/cluster/resume").status == 200
        assert not problems, "\n".join(problems[:60])

"""A bulk kill or cancel starts none of the invocations that wait."""

from __future__ import annotations

from uuid import uuid4

import pytest

from tests.cluster.selection.site import PARTITIONS, SLOTS, running_site
from tests.shared_nodes import shared
from tests.waiting import eventually


@pytest.fixture(scope="module")
def site():
    with running_site() as running:
        yield shared(running, running.node.address)


def in_any_partition():
    """Return headers that give a call a random partition. Without them, a burst of calls goes to a single one."""
    return {"idempotency-key": uuid4().hex}


def end_by_command(site, verb, ids):
    site.node.done("invocations", verb, *ids)


def end_by_rest(site, verb, ids):
    answer = site.request("POST", f"/internal/invocations_batch_operations/{verb}", {"invocation_ids": ids})[1]
    assert (answer["succeeded"], answer["failed"]) == (ids, [])


def starts_when_idle(site, name, ids):
    """Return the number of starts after the invocations have ended, and a later call has passed through the app."""
    site.wait_for(ids, completed=len(ids))
    site.node.done("call", "jobs/succeed")
    return site.starts(name)


@pytest.mark.parametrize("end", [end_by_command, end_by_rest])
@pytest.mark.parametrize("verb", ["kill", "cancel"])
@pytest.mark.parametrize(
    ("target", "sent", "started"),
    [
        pytest.param("jobs/limited", 12, 2, id="limit"),
        pytest.param("jobs/limited_step", 8, 2, id="step limit"),
        pytest.param("cart/{name}/wait", 12, 1, id="inbox"),
        pytest.param("jobs/work", 100, PARTITIONS * SLOTS, id="invoker"),
    ],
)
def test_no_waiting_invocation_starts(site, monkeypatch, target, sent, started, verb, end):
    """The ids are in the worst order, with those that run first, and the command sends several requests."""
    monkeypatch.setattr("holdfast_cluster.cli.invocations.bulk_actions.BATCH_SIZE", 3)
    name = uuid4().hex
    ids = [site.send(f"/{target.format(name=name)}/send", name, in_any_partition()) for _ in range(sent)]
    eventually(lambda: site.starts(name) == started, "the first ones have started", 60)
    if target == "jobs/limited_step":
        waiting = "SELECT waiting FROM limits WHERE name = 'steps'"
        eventually(lambda: site.node.json("sql", waiting)["rows"] == [{"waiting": sent - started}], "the steps wait")
    end(site, verb, ids)
    assert starts_when_idle(site, name, ids) == started


def test_a_caller_that_is_killed_does_not_see_the_end_of_its_waiting_callee(site):
    name = uuid4().hex
    callers = [site.send("/jobs/caller/send", name) for _ in range(6)]
    pending = ("invocations", "list", "--handler", "limited", "--status", "pending")
    eventually(lambda: site.starts(name) == 2 and len(site.node.json(*pending)["invocations"]) == 4, "the calls wait")
    done = site.node.cli("invocations", "kill", "--service", "jobs", "--yes", "--json").json["done"]
    assert set(callers) <= set(done)
    assert starts_when_idle(site, name, callers) == 2

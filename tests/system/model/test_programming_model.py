"""Tests the programming model against a real node and app. Each test runs twice: normally, and with the handler
replayed at every wait. The handlers are in `tests.system.model`.
"""

from __future__ import annotations

import itertools
import time
from collections.abc import Iterator
from typing import Any

import pytest

from holdfast_proto import admin_pb2
from tests.shared_nodes import shared
from tests.system.harness.site import Site, create
from tests.waiting import eventually

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    """One node and one app for all of this module."""
    directory = tmp_path_factory.mktemp("model")
    with create(directory) as site:
        site.start_node()
        site.start_endpoint("tests.system.model", MARKS=str(directory))
        yield shared(site, site.address)


@pytest.fixture(params=["", "_replayed"], ids=["live", "replayed"])
def suffix(request: pytest.FixtureRequest) -> str:
    return str(request.param)


def call(site: Site, service: str, handler: str, body: Any = None, key: str = "") -> Any:
    path = f"/{service}/{key}/{handler}" if key else f"/{service}/{handler}"
    return site.call(path, body)


def marks(site: Site, name: str) -> list[float]:
    """Return the times at which `mark` was called with this name."""
    path = site.directory / name
    return [float(line) for line in path.read_text().split()] if path.exists() else []


RESULTS: list[tuple[str, str, Any, Any]] = [
    ("steps", "kinds", 7, [14, 21, 8, 7, 14, 200]),
    ("steps", "gives_up", "{unique}", "402 too much {'limit': '9'}"),
    ("steps", "unchanging", None, ["True", "6"]),
    ("steps", "sleeps", 0.2, True),
    ("types", "plain", {"name": "n", "tags": ["a", "b"]}, {"name": "n", "tags": ["a", "b"]}),
    ("types", "struct", {"name": "n", "when": "PT1S"}, {"name": "n", "when": "PT1S"}),
    ("types", "model", {"name": "n"}, {"name": "n", "parts": []}),
    ("types", "int", 2**53, 2**53),
    ("types", "float", 0.1, 0.1),
    ("types", "str", "ü\u2028\x00", "ü\u2028\x00"),
    ("types", "bool", False, False),
    ("types", "plains", [{"name": "n", "tags": []}], [{"name": "n", "tags": []}]),
    (
        *("types", "models", {"a": {"name": "n", "parts": [{"name": "p", "tags": []}]}}),
        {"a": {"name": "n", "parts": [{"name": "p", "tags": []}]}},
    ),
    ("types", "optional", None, None),
    ("types", "optional", 1, 1),
    ("types", "anything", {"a": [1, None, "x"]}, {"a": [1, None, "x"]}),
    ("types", "nothing", None, None),
    ("types", "several", {"one": 1, "two": {"name": "n", "tags": []}}, "1 n 3"),
]


@pytest.mark.parametrize(("service", "handler", "body", "result"), RESULTS, ids=[f"{r[0]}-{r[1]}" for r in RESULTS])
def test_a_handler_returns_the_same_result_live_and_replayed(
    site: Site, suffix: str, service: str, handler: str, body: Any, result: Any
) -> None:
    if body == "{unique}":
        body = f"{service}-{handler}{suffix}"
    if (handler, body) == ("optional", None):
        answer = site.client().request("POST", f"/{service}{suffix}/{handler}")
        assert answer.status == 400, "a missing body is not the same as a body of null"
        return
    assert call(site, service + suffix, handler, body) == result


# ---------------------------------------------------------------- steps


def test_a_recorded_step_never_runs_again(site: Site, suffix: str) -> None:
    name = f"once{suffix}"
    assert call(site, f"steps{suffix}", "once", name) == [1, 1]
    assert len(marks(site, f"{name}-1")) == len(marks(site, f"{name}-2")) == 1


def test_a_failing_step_is_retried_without_repeating_earlier_steps(site: Site, suffix: str) -> None:
    name = f"retried{suffix}"
    assert call(site, f"steps{suffix}", "retried", name) == 103
    assert len(marks(site, f"{name}-before")) == 1


def test_the_retries_of_a_step_back_off_exponentially(site: Site, suffix: str) -> None:
    name = f"policy{suffix}"
    assert call(site, f"steps{suffix}", "policy", {"name": name, "attempts": 4}) == 4
    at = marks(site, name)
    pauses = [later - before for before, later in itertools.pairwise(at)]
    assert all(pause >= least for pause, least in zip(pauses, (0.05, 0.1, 0.2), strict=True)), pauses


def test_an_exhausted_retry_policy_raises_a_terminal_error_with_the_cause(site: Site, suffix: str) -> None:
    name = f"used-up{suffix}"
    answer = site.client().request("POST", f"/steps{suffix}/policy", {"name": name, "attempts": 3})
    assert answer.status == 500
    assert b"'flaky' failed 3 times" in answer.body
    assert b"ConnectionError: run 3 of " in answer.body
    assert len(marks(site, name)) == 3


def test_the_retries_of_a_step_do_not_repeat_a_concurrent_step(site: Site, suffix: str) -> None:
    assert call(site, f"steps{suffix}", "policy_beside", f"beside{suffix}") == [4, 1]


def test_log_lines_are_written_once_however_often_the_handler_is_replayed(site: Site, suffix: str) -> None:
    name = f"logged{suffix}"
    call(site, f"steps{suffix}", "logs", name)
    log = site.endpoints[0].log.read_text()
    counts = {what: log.count(f"{name} {what}") for what in ("begins", "has waited", "ends")}
    assert counts == {"begins": 1, "has waited": 1, "ends": 1}
    assert f"[steps{suffix}/logs inv_1" in log, "a line names its invocation"


# ---------------------------------------------------------------- failing attempts


def status(site: Site, invocation: str) -> int:
    return site.invocation(invocation).status


def test_an_invocation_that_always_fails_backs_off_and_is_paused(site: Site, suffix: str) -> None:
    name = f"poison{suffix}"
    invocation = site.send(f"/steps{suffix}/poison", name)
    eventually(lambda: status(site, invocation) == admin_pb2.PAUSED, "its attempts are exhausted")
    found = site.invocation(invocation)
    assert found.last_failure == f"ValueError: run 5 of {name} fails"
    at = marks(site, name)
    pauses = [later - before for before, later in itertools.pairwise(at)]
    assert all(pause >= least for pause, least in zip(pauses, (0.05, 0.1, 0.2, 0.2), strict=True)), pauses
    site.kill_invocation(invocation)
    assert site.attach(invocation).status == 409


def test_an_invocation_is_killed_after_its_last_attempt_if_configured(site: Site, suffix: str) -> None:
    answer = site.client().request("POST", f"/steps{suffix}/poison_killed", f"given-up{suffix}")
    assert answer.status == 500
    assert b"run 5 of given-up" in answer.body
    assert b"Traceback" not in answer.body, "callers don't see the app's stack trace"


def test_progress_resets_the_retry_count(site: Site, suffix: str) -> None:
    assert call(site, f"steps{suffix}", "progresses", f"progress{suffix}") == 8


def test_a_suspended_invocation_resumes_after_node_and_app_were_killed(site: Site) -> None:
    invocation = site.send("/calls_replayed/awaits_outside", "suspended")
    eventually(lambda: status(site, invocation) == admin_pb2.SUSPENDED, "the invocation is suspended")
    assert site.invocation(invocation).waiting_for
    for process in (site.endpoints[0], site.node):
        process.kill()
    site.start_node()
    site.endpoints[0].start()
    awakeable = (site.directory / "suspended").read_text()
    site.client().request("POST", f"/restate/awakeables/{awakeable}/resolve", "back")
    answer = site.attach(invocation)
    assert (answer.status, answer.json()) == (200, "back")


def test_a_kill_ends_an_invocation_and_its_children_without_running_code(site: Site, suffix: str) -> None:
    name = f"kill{suffix}"
    invocation = site.send(f"/calls{suffix}/saga", name)
    eventually(lambda: bool(marks(site, f"{name}-reserved")), "the saga has started")
    eventually(lambda: bool(children(site, f"calls{suffix}", "forever", invocation)), "its child has started")
    (child,) = children(site, f"calls{suffix}", "forever", invocation)
    site.kill_invocation(invocation)
    for each in (invocation, child):
        answer = site.attach(each)
        assert (answer.status, b"killed" in answer.body) == (409, True)
    assert marks(site, f"{name}-compensated") == marks(site, f"{name}-child") == []


def children(site: Site, service: str, handler: str, caller: str) -> list[str]:
    with site.admin() as admin:
        request = admin_pb2.ListInvocationsRequest(service=service, handler=handler)
        found = admin.ListInvocations(request, timeout=60).invocations
    return [each.id for each in found if each.invoked_by_id == caller]


# ---------------------------------------------------------------- other handlers


def test_a_send_arrives_once_and_a_delayed_one_later(site: Site, suffix: str) -> None:
    key = f"sends{suffix}"
    called_at_ms = int(time.time() * 1_000)
    now, later = call(site, f"calls{suffix}", "sends", key)
    assert now != later
    totals = [site.attach(each).json() for each in (now, later)]
    assert totals == [1, 11]
    assert site.invocation(later).scheduled_for_ms >= called_at_ms + 300


def test_cancelling_reaches_the_child_first_and_lets_both_clean_up(site: Site, suffix: str) -> None:
    name = f"cancel{suffix}"
    assert call(site, f"calls{suffix}", "cancels", name) == "409 cancelled"
    assert [len(marks(site, f"{name}-{what}")) for what in ("reserved", "child", "compensated")] == [1, 1, 1]


def test_headers_reach_the_callee(site: Site, suffix: str) -> None:
    assert call(site, f"calls{suffix}", "passes_header", "because") == ["because", None]


# ---------------------------------------------------------------- cancel and kill

WAITING = [
    *("calls/in_step", "calls/in_sleep", "calls/in_call", "calls/in_awakeable", "calls/in_attach", "calls/in_group"),
    *("calls/in_back_off", "calls/in_event", "plain/key/in_thread", "flow/key/in_promise"),
]


@pytest.mark.parametrize("how", ["cancel", "kill"])
@pytest.mark.parametrize("path", WAITING)
@pytest.mark.discards_work
@pytest.mark.sampled(3)
def test_a_waiting_invocation_can_be_cancelled_or_killed(site: Site, suffix: str, path: str, how: str) -> None:
    service, _, handler = path.partition("/")
    name = f"{handler.rpartition('/')[2]}-{how}{suffix}"
    invocation = site.send(f"/{service}{suffix}/{handler.replace('key', name)}", name)
    eventually(lambda: bool(marks(site, name)), "it runs")
    assert_ended(site, invocation, how)


@pytest.mark.parametrize("how", ["cancel", "kill"])
def test_a_queued_or_delayed_invocation_is_ended_without_running(site: Site, suffix: str, how: str) -> None:
    """When the queued invocation and the one before it have ended, the next one in the queue runs."""
    key = f"queue-{how}{suffix}"
    first = site.send(f"/plain{suffix}/{key}/in_thread", f"{key}-1")
    eventually(lambda: bool(marks(site, f"{key}-1")), "the first runs")
    second = site.send(f"/plain{suffix}/{key}/in_thread", f"{key}-2")
    third = site.send(f"/plain{suffix}/{key}/in_thread", f"{key}-3")
    later = site.send(f"/calls{suffix}/marks_it", f"{key}-later", query="?delay=PT1H")
    assert [status(site, each) for each in (second, later)] == [admin_pb2.PENDING, admin_pb2.SCHEDULED]
    for each in (second, later, first):
        assert_ended(site, each, how)
    eventually(lambda: bool(marks(site, f"{key}-3")), "the key is free for the next")
    assert_ended(site, third, how)
    assert marks(site, f"{key}-2") == marks(site, f"{key}-later") == []


def assert_ended(site: Site, invocation: str, how: str) -> None:
    with site.admin() as admin:
        request = admin_pb2.InvocationRequest(id=invocation)
        (admin.CancelInvocation if how == "cancel" else admin.KillInvocation)(request, timeout=60)
    answer = site.attach(invocation)
    assert (answer.status, answer.body.decode().count("cancelled" if how == "cancel" else "killed")) == (409, 1)
    assert status(site, invocation) == admin_pb2.COMPLETED


# ---------------------------------------------------------------- state


def test_state_is_read_written_listed_and_cleared(site: Site, suffix: str) -> None:
    result = call(site, f"cell{suffix}", "shuffle", key=f"shuffle{suffix}")
    assert result == [["model", "plain", "raw"], ["x"], None, [0, 255], "m", None, [], f"shuffle{suffix}"]


def test_state_written_before_a_failed_attempt_is_retained(site: Site, suffix: str) -> None:
    assert call(site, f"cell{suffix}", "fails_after_write", f"kept{suffix}", key=f"kept{suffix}") == 1
    assert len(marks(site, f"kept{suffix}")) == 3


def test_a_synchronous_handler_can_use_every_operation(site: Site, suffix: str) -> None:
    name = f"plain{suffix}"
    result = call(site, f"plain{suffix}", "everything", name, key=name)
    assert result == [2, 3, 1, name, 418, "yes", 1, ["count"], name]
    assert len(marks(site, name)) == 1


# ---------------------------------------------------------------- workflows


def test_a_workflow_runs_once_and_receives_values_through_promises(site: Site, suffix: str) -> None:
    key = f"flow{suffix}"
    sent = site.client().request("POST", f"/flow{suffix}/{key}/main/send", "")
    assert sent.status == 202
    eventually(lambda: call(site, f"flow{suffix}", "stage", key=key) == "waiting", "it waits")
    assert call(site, f"flow{suffix}", "approve", "Ada", key=key) == "approved"
    assert call(site, f"flow{suffix}", "approve", "Bob", key=key) == "409", "a promise is completed once"
    answer = site.client().request("GET", f"/restate/workflow/flow{suffix}/{key}/attach")
    assert (answer.status, answer.json()) == (200, "None Ada")
    assert call(site, f"flow{suffix}", "stage", key=key) == "done"
    again = site.client().request("POST", f"/flow{suffix}/{key}/main", "")
    assert again.status == 409
    repeated = site.client().request("POST", f"/flow{suffix}/{key}/main/send", "").json()
    assert isinstance(repeated, dict)
    assert repeated["status"] == "PreviouslyAccepted"
    assert len(marks(site, f"main-{key}")) == 1


def test_a_promise_can_be_rejected_before_it_is_awaited(site: Site, suffix: str) -> None:
    key = f"refused{suffix}"
    call(site, f"flow{suffix}", "refuse_it", "no money", key=key)
    answer = site.client().request("POST", f"/flow{suffix}/{key}/main", "")
    assert answer.status == 403
    assert b"no money" in answer.body


def test_the_replayed_services_are_really_suspended(site: Site) -> None:
    """Otherwise half of this module would test nothing."""
    invocation = site.send("/steps_replayed/once", "proof")
    site.attach(invocation)
    assert site.invocation(invocation).attempt >= 5

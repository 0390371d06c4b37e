"""Endpoints that crash, hang or change: the invocation is retried or can be ended, others go on."""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from holdfast_proto import admin_pb2
from tests.system.site import Site, create
from tests.waiting import eventually

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def hostile(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    """One node and one app for all of this module."""
    with create(tmp_path_factory.mktemp("hostile")) as made:
        made.start_node()
        attempts(made).mkdir()
        made.start_endpoint("tests.system.misbehaving_app", ATTEMPTS=str(attempts(made)))
        yield made


def attempts(site: Site) -> Path:
    return site.directory / "attempts"


def send(site: Site, handler: str, name: object) -> str:
    answer = site.client().request("POST", f"/hostile/{handler}/send", name)
    assert answer.status == 202, answer
    body = answer.json()
    assert isinstance(body, dict)
    return str(body["invocationId"])


def assert_others_are_fine(site: Site) -> None:
    answer = site.client(seconds=10).request("POST", "/hostile/fine", "Ada")
    assert (answer.status, answer.json()) == (200, "fine, Ada")


def test_a_crash_in_the_middle_of_a_handler_is_retried_where_it_was(hostile: Site) -> None:
    invocation = send(hostile, "crash", "c")
    endpoint = hostile.endpoints[0]
    eventually(lambda: not endpoint.is_alive(), "the endpoint crashes")
    endpoint.kill()
    endpoint.start()
    answer = hostile.client().request("GET", f"/restate/invocation/{invocation}/attach")
    assert answer.status == 200, answer
    assert (attempts(hostile) / "c").stat().st_size == 2, "the handler ran twice"


def test_a_hanging_handler_holds_up_nobody_and_can_be_killed(hostile: Site) -> None:
    invocation = send(hostile, "hang", "h")
    eventually((attempts(hostile) / "h").exists, "the handler hangs")
    assert_others_are_fine(hostile)
    answers = []
    path = f"/restate/invocation/{invocation}/attach"
    caller = threading.Thread(target=lambda: answers.append(hostile.client().request("GET", path)))
    caller.start()
    with hostile.admin() as admin:
        admin.KillInvocation(admin_pb2.InvocationRequest(id=invocation), timeout=10)
    caller.join(timeout=20)
    assert [answer.status for answer in answers] == [409]
    assert b"killed" in answers[0].body


# ---------------------------------------------------------------- what handlers do wrong

"""Recorded as the invocation's failure: another attempt would do the same. Path, body, status, words."""

"""The program may be repaired: tried again by policy, and the reason is to be seen meanwhile. Handler, words."""


def test_an_invocation_goes_on_when_the_program_fits_its_journal_again(hostile: Site) -> None:
    invocation = send(hostile, "comes_to_its_senses", "senses")
    eventually(lambda: "has recorded" in hostile.invocation(invocation).last_failure, "the mismatch is seen")
    answer = hostile.client().request("GET", f"/restate/invocation/{invocation}/attach")
    assert (answer.status, answer.json()) == (200, "senses")


def kill(site: Site, invocation: str) -> None:
    with site.admin() as admin:
        admin.KillInvocation(admin_pb2.InvocationRequest(id=invocation), timeout=10)
    assert site.client().request("GET", f"/restate/invocation/{invocation}/attach").status == 409


def test_code_that_blocks_the_process_is_named_in_its_log_and_others_go_on(hostile: Site) -> None:
    """Its own process does nothing else meanwhile; other processes do."""
    hostile.start_endpoint("tests.app")
    invocation = send(hostile, "blocks", 8.0)
    time.sleep(0.5)
    began = time.monotonic()
    answer = hostile.client().request("POST", "/counter/other/add", 1)
    assert (answer.status, time.monotonic() - began < 7) == (200, True)
    assert hostile.client().request("GET", f"/restate/invocation/{invocation}/attach").status == 200
    log = hostile.endpoints[0].log.read_text()
    assert "the event loop is blocked for " in log
    assert "hostile.py:" in log
    assert "in blocks" in log


def test_a_plain_handler_that_hangs_holds_up_nobody(hostile: Site) -> None:
    invocation = send(hostile, "plain_hangs", "p")
    eventually((attempts(hostile) / "p").exists, "the handler hangs")
    assert_others_are_fine(hostile)
    kill(hostile, invocation)


def test_what_is_large_but_within_the_limits_goes_through(hostile: Site) -> None:
    answer = hostile.client().request("POST", "/hostile/large", 31)
    assert (answer.status, len(answer.body)) == (200, 31 << 20)
    assert hostile.client().request("POST", "/hostile/large_step", 31).json() == 31 << 20
    assert hostile.client().request("POST", "/box/large/large_state", 31).status == 200
    assert hostile.client().request("POST", "/box/much/much_state", 100).json() == 100
    assert_others_are_fine(hostile)

"""When a handler crashes, hangs or changes, its invocation is retried or can be killed, and other calls continue."""

from __future__ import annotations

import re
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.shared_nodes import shared
from tests.system.apps import misbehaving_app
from tests.system.apps.misbehaving_app import release, runs
from tests.system.harness.site import Site, create
from tests.waiting import eventually

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    with create(tmp_path_factory.mktemp("endpoints")) as site:
        site.start_node()
        misbehaving_app.start(site)
        yield shared(site, site.address)


def assert_other_calls_succeed(site: Site) -> None:
    assert site.call("/misbehaving/fine", "Ada") == "fine, Ada"


def test_a_handler_resumes_after_its_process_crashed(site: Site) -> None:
    invocation = site.send("/misbehaving/crash", "crash")
    endpoint = site.endpoints[0]
    eventually(lambda: not endpoint.is_alive(), "the endpoint crashes")
    endpoint.kill()
    endpoint.start()
    assert site.result(invocation) == 1, "the recorded step did not run again"
    assert runs(site, "crash") == 2


def test_a_hanging_step_blocks_no_other_call_and_can_be_killed(site: Site) -> None:
    invocation = site.send("/misbehaving/two_steps", "hang")
    eventually(lambda: runs(site, "hang"), "the step hangs")
    assert_other_calls_succeed(site)
    with ThreadPoolExecutor(1) as threads:
        waiting = threads.submit(site.attach, invocation)
        site.kill_invocation(invocation)
        response = waiting.result()
    assert response.status == 409
    assert b"killed" in response.body


def test_an_invocation_resumes_when_the_code_matches_its_journal_again(site: Site) -> None:
    invocation = site.send("/misbehaving/diverge_until_release", "diverge")
    eventually(
        lambda: "does not match the journal" in site.invocation(invocation).last_failure, "the mismatch is reported"
    )
    release(site, "diverge")
    assert site.result(invocation) == 1


@pytest.mark.discards_work
def test_code_that_blocks_the_event_loop_is_logged_and_other_processes_continue(site: Site) -> None:
    site.start_endpoint("tests.app")
    log = site.endpoints[0].log
    invocation = site.send("/misbehaving/block_event_loop", "block")
    try:
        eventually(lambda: "the event loop is blocked for " in log.read_text(), "the blocking is logged")
        assert site.call("/counter/other/add", 1) == 1
    finally:
        release(site, "block")
    assert site.attach(invocation).status == 200
    assert re.search(r"misbehaving_app\.py:\d+, in block_event_loop", log.read_text())


def test_a_hanging_synchronous_handler_blocks_no_other_call(site: Site) -> None:
    invocation = site.send("/misbehaving/block_thread", "thread")
    eventually(lambda: runs(site, "thread"), "the handler hangs")
    assert_other_calls_succeed(site)
    site.kill_invocation(invocation)
    assert site.attach(invocation).status == 409
    release(site, "thread")


def test_large_values_within_the_limits_are_accepted(site: Site) -> None:
    response = site.client().request("POST", "/misbehaving/large", 31)
    assert (response.status, len(response.body)) == (200, 31 << 20)
    assert site.call("/misbehaving/large_step", 31) == 31 << 20
    assert site.call("/box/large/large_state", 31) is None
    assert site.call("/box/many/many_state_values", 100) == 100
    assert_other_calls_succeed(site)

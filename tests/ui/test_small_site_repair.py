"""On a small site, support finds one job among many by its argument, and gives its step the result."""

import sys
from collections import Counter

import pytest

from benchmarks.harness.processes import Process
from holdfast import Service, SyncClient
from tests.ui.conftest import open_dialog, press, wait_for_text
from tests.waiting import eventually

SECONDS_MAX = 300
SITE = """
from holdfast import RetryPolicy, Service, serve

jobs = Service("jobs")

@jobs.task(retry=RetryPolicy(max_attempts=3, initial_interval=0.05))
def export(address: str) -> str:
    with open("ledger", "a") as ledger:
        ledger.write(address + "\\n")
    if address == "müller.471@example.com":
        raise ConnectionError("the file was uploaded, but the bucket answers 500")
    return "exports/done.csv"

serve([jobs], data_dir="data", ui_port=0)
"""


@pytest.mark.timeout(2 * SECONDS_MAX)
@pytest.mark.parametrize("size", [500, pytest.param(10_000, marks=pytest.mark.long)])
@pytest.mark.long
def test_a_job_is_found_by_its_argument_and_repaired(page, tmp_path, request, size):
    (tmp_path / "worker.py").write_text(SITE)
    site = Process("site", [sys.executable, "worker.py"], tmp_path / "site.log", cwd=tmp_path)
    request.addfinalizer(site.stop)
    site.start()
    site.wait_for_output("registered version")
    client = SyncClient(f"unix:{tmp_path}/data/sockets/node.sock")
    request.addfinalizer(client.close)

    @Service("jobs", client=client).task
    def export(address: str) -> str: ...

    addresses = [f"müller.{number}@example.com" for number in range(size)]
    stuck = export.send_each(addresses)[471]
    expected, ledger = Counter([*addresses, addresses[471], addresses[471]]), tmp_path / "ledger"
    eventually(lambda: stuck.status().status == "paused", "the job has given up", SECONDS_MAX)
    eventually(lambda: ledger.read_bytes().count(b"\n") == expected.total(), "all jobs have run", SECONDS_MAX)

    page.goto((tmp_path / "data/sockets/ui.url").read_text().strip())
    page.get_by_role("link", name="Invocations").first.click()
    wait_for_text(page.locator(".rows"), "@example.com")
    page.screenshot(path=tmp_path / "1-list.png")
    page.get_by_role("textbox", name="Search the inputs").fill("Müller.471@")
    rows = page.locator(".rows tr[data-key^=inv_]")
    eventually(lambda: rows.count() == 1, "one job is found")
    assert rows.get_attribute("data-key") == stuck.id
    page.screenshot(path=tmp_path / "2-found.png")
    rows.get_by_role("link").first.click()
    wait_for_text(page, "set-result")
    page.screenshot(path=tmp_path / "3-paused.png")

    dialog = open_dialog(page, "Set result…", value='"exports/471.csv"')
    press(dialog, "Preview")
    wait_for_text(dialog, "by a worker")
    page.screenshot(path=tmp_path / "4-preview.png")
    press(dialog, "Set result and resume")
    wait_for_text(dialog, "has its result")
    assert stuck.result() == "exports/471.csv"
    press(dialog, "Close")
    page.get_by_role("button", name="Set result…").wait_for(state="detached")
    page.screenshot(path=tmp_path / "5-done.png")
    assert Counter(ledger.read_text().split()) == expected

"""The link that `Embedded` prints, and the one that a site saves, open the web UI."""

import json
import re
import sys

import pytest

from benchmarks.harness.processes import Process
from holdfast import Embedded
from tests.system.embedded import site_program
from tests.system.embedded.test_hosting import greet, jobs
from tests.waiting import eventually

pytestmark = pytest.mark.slow


def test_the_link_signs_in_and_its_token_leaves_the_address_bar(page, tmp_path, capsys):
    with Embedded([jobs], tmp_path, ui=True) as client:
        link, root = re.search(r"((http://\S+)#\S+)", capsys.readouterr().err).groups()
        invocation = client.send(greet, idempotency_key="a")
        invocation.result()
        page.goto(f"{root}services")
        page.get_by_text("the link that the program printed").wait_for()
        page.goto(link)
        page.get_by_text("Sign out").wait_for(state="attached")
        assert page.url == root
        page.goto(f"{root}invocations/{invocation.id}")
        page.get_by_text("hello").first.wait_for(state="attached")


def test_a_sites_link_signs_in_and_its_cookie_stays_with_its_own_host_name(page, tmp_path, request):
    options = json.dumps({"outbox": None, "ui_port": 0})
    site = Process("site", [sys.executable, site_program.__file__, options], tmp_path / "site.log", cwd=tmp_path)
    request.addfinalizer(site.stop)
    site.start()
    eventually(lambda: "ui.url" in site.log.read_text(), "the log names the file", process=site)
    page.goto((tmp_path / "data/sockets/ui.url").read_text().strip())
    page.get_by_role("heading", name="Home").wait_for()  # The site must not stop while a module is still loading.
    (cookie,) = page.context.cookies()
    assert re.fullmatch(r"[0-9a-f]{24}\.localhost", cookie["domain"])
    assert page.url.startswith(f"http://{cookie['domain']}:")
    assert "token" not in page.url

"""The web UI shows one namespace at a time, and offers a switch only if there is a choice."""

from __future__ import annotations

from contextlib import ExitStack
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest
from click.testing import CliRunner

from holdfast_cluster.cli.main import cli
from tests.cluster.real_node import start_node
from tests.ui.conftest import open_page, press, wait_for_text

pytestmark = pytest.mark.slow

NAMESPACES = {"root": (), "one": ("staging",), "two": ("staging", "default")}


def test_the_switch_offers_the_namespaces_of_the_token_and_links_keep_the_choice(page):
    with ExitStack() as stack:
        directory = Path(stack.enter_context(TemporaryDirectory(prefix="holdfast-", ignore_cleanup_errors=True)))
        file, tokens = directory / "tokens.toml", {}
        for name, allowed in NAMESPACES.items():
            options = ["--role=admin", f"--file={file}", *(f"--namespace={each}" for each in allowed)]
            tokens[name] = CliRunner().invoke(cli, ["token", name, *options]).stdout.strip()
        node = start_node(directory, "--set", f"security.tokens={file}", "--set", "node.partitions=1")
        stack.callback(node.process.stop)
        node.environment["HOLDFAST_TOKEN"] = tokens["root"]
        switch, links = page.get_by_label("Namespace", exact=True), page.locator("#nav .pages a")

        def sign_in(name: str, shown: str) -> None:
            page.goto("about:blank")
            page.context.clear_cookies()
            open_page(page, node, "limits")
            page.locator("[name=token]").fill(tokens[name])
            press(page, "Sign in")
            wait_for_text(page, shown)

        node.done("limits", "set", "rule-of-default", "--at-once", "1")
        sign_in("root", "rule-of-default")
        assert switch.count() == 0

        node.done("limits", "set", "rule-of-staging", "--at-once", "1", "--namespace", "staging")
        page.reload()
        switch.select_option("staging")
        wait_for_text(page, "rule-of-staging")
        assert page.get_by_text("rule-of-default").count() == 0
        links.filter(has_text="Bulk actions").click()
        page.wait_for_url("**/ui/ns/staging/jobs")

        sign_in("one", "rule-of-staging")
        assert switch.count() == 0
        assert [links.filter(has_text=each).count() for each in ("Sources", "Cluster")] == [1, 0]
        resources = "import('/ui/api.js').then(api => api.nodeResources()).catch(error => error.status)"
        assert page.evaluate(resources) == 403

        sign_in("two", "rule-of-staging")
        switch.select_option("default")
        wait_for_text(page, "rule-of-default")

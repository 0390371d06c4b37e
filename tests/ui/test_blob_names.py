"""Operators see the names and sizes of blobs, on the page and on the command line, if they may read payloads."""

from __future__ import annotations

import json
import re

import pytest

from tests.cluster.real_node import run_cli, start_node
from tests.ui.conftest import open_page

pytestmark = pytest.mark.slow

NAME = "uploads/<img src=x>[bold].wav"
UPLOAD, KEPT = f"{NAME} (3.0 MiB)", "public/track.mp3 (2.0 KiB)"


def test_blobs_are_shown_only_with_their_payloads(page, tmp_path):
    file = tmp_path / "tokens.toml"
    admin, status = (
        run_cli("token", role, "--role", role, "--file", str(file)).out.strip() for role in ("admin", "status-only")
    )
    node = start_node(tmp_path, "--set", f"security.tokens={file}")
    app = node.app(tmp_path / "app.sock", "-m tests.ui.blobs_app", HOLDFAST_BLOBS=str(tmp_path))
    try:
        node.environment["HOLDFAST_TOKEN"] = admin
        node.done("deployments", "register", f"unix:{tmp_path}/app.sock")
        run = node.done("send", "albums/record", json.dumps({"name": NAME, "size": 3 << 20, "sha256": "a" * 64}))
        node.done("invocations", "attach", run)
        lines = re.findall(r" blob +(.*)", node.done("invocations", "describe", run))
        track = lines[2]
        assert re.fullmatch(r"scratch/.*/[0-9a-f]{32} \(2.0 KiB\)", track)
        assert lines == [KEPT, UPLOAD, track, track, KEPT, KEPT]
        document = node.json("invocations", "describe", run)
        assert [*document["output_blobs"], *(blob for each in document["journal"] for blob in each["blobs"])] == lines

        open_page(page, node, f"invocations/{run}")
        page.get_by_label("Token").fill(admin)
        page.keyboard.press("Enter")
        page.locator(".value .blobs").first.wait_for()
        assert page.locator(".value .blobs").all_text_contents() == [f"blob {UPLOAD}", f"blob {KEPT}"]
        assert page.locator(".lane .blobs").all_text_contents() == [f"blob {each}" for each in lines[2:]]

        node.environment["HOLDFAST_TOKEN"] = status
        url = f"http://127.0.0.1:{node.admin}/invocations/{run}/journal"
        journal = page.request.get(url, headers={"Authorization": f"Bearer {status}"})
        assert journal.ok
        for text in (node.done("invocations", "describe", run), journal.text()):
            assert not re.search(r"uploads/|public/|iB\)", text)
    finally:
        app.stop()
        node.process.stop()

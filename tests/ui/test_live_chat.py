"""The live chat example in a real browser."""

from __future__ import annotations

import time
from pathlib import Path
from typing import Any

import pytest

from examples.live_chat.model import SENTENCES
from tests.system.harness.site import create

pytestmark = pytest.mark.slow

PAGE = Path(__file__).parents[2] / "examples" / "live_chat" / "page.html"
WHOLE = " ".join(SENTENCES)


def shown(page: Any) -> str:
    text: str = page.locator("#answer").inner_text()
    return text


@pytest.mark.long
def test_the_page_resumes_the_stream_after_the_server_is_killed(tmp_path: Path, page: Any) -> None:
    with create(tmp_path) as site:
        site.start_node()
        site.start_endpoint("tests.ui.live_chat_app", PAUSE="0.1")
        page.goto(f"{PAGE.as_uri()}?node=http://127.0.0.1:{site.port}")
        page.get_by_role("button", name="Ask").click()
        page.get_by_text(SENTENCES[0]).wait_for()
        site.node.kill()
        before = shown(page)
        page.get_by_text("The server is unreachable").wait_for()
        page.get_by_role("button", name="Ask").click()
        page.get_by_text("Ask again").wait_for()
        assert shown(page) == before, "what was there stays"
        site.start_node()
        deadline = time.monotonic() + 60
        while (text := shown(page)) != WHOLE:
            assert WHOLE.startswith(text)
            assert text.startswith(SENTENCES[0]), "a sentence that was finished is never taken back"
            assert time.monotonic() < deadline, text
            time.sleep(0.02)
        page.locator("#answer:not(.under-way)").wait_for()
        page.reload()
        page.get_by_text(SENTENCES[-1]).wait_for()
        assert shown(page) == WHOLE, "it can be read from the beginning, too"

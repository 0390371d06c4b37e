"""Finds the commands and settings in a section of the manual."""

from __future__ import annotations

import re
import textwrap

from tests.tools import ROOT

RUNBOOK = "docs/operations/runbook.md"
_FENCED = re.compile(r"^ *```\w*\n(.*?)^ *```$", re.MULTILINE | re.DOTALL)


def sections(page: str = RUNBOOK) -> dict[str, str]:
    """Return the text below each heading, up to the next heading of any level."""
    _, *parts = re.split(r"^##+ (.*)\n", (ROOT / page).read_text(), flags=re.MULTILINE)
    return dict(zip(parts[::2], parts[1::2], strict=True))


class Section:
    def __init__(self, heading: str, page: str = RUNBOOK) -> None:
        text = sections(page)[heading]
        self.blocks = [textwrap.dedent(block) for block in _FENCED.findall(text)]
        self._spans = re.findall(r"`([^`]+)`", _FENCED.sub("", text))

    def code(self, part: str) -> str:
        """Return the only piece of code within the sentences that contains ``part``."""
        found = {span for span in self._spans if part in span}
        assert len(found) == 1, f"{part!r} must be in one of {self._spans}"
        return found.pop()

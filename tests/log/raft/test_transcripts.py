"""Transcripts of the consensus core: scripts with what happened under each command, for people to read.

``HOLDFAST_REWRITE_TRANSCRIPTS=1 pytest tests/log/raft/test_transcripts.py`` writes them anew; review the difference.
"""

from __future__ import annotations

import os
import re
from pathlib import Path

import pytest

import holdfast_log
from tests.log.raft.script import play

DIRECTORY = Path(__file__).parents[2] / "transcripts" / "raft"
SECTION = re.compile(r"section\s+(\d+(?:\.\d+)+)")
TRANSCRIPTS = sorted(DIRECTORY.glob("*.txt"))


@pytest.mark.parametrize("path", TRANSCRIPTS, ids=lambda path: path.stem)
def test_transcript(path: Path) -> None:
    text = path.read_text()
    played = play(text)
    if os.environ.get("HOLDFAST_REWRITE_TRANSCRIPTS"):
        path.write_text(played)
    else:
        assert played == text


def test_every_transcript_says_what_it_shows() -> None:
    silent = [path.stem for path in TRANSCRIPTS if not path.read_text().startswith("# ")]
    assert not silent


def test_each_rule_of_the_dissertation_that_the_core_relies_on_has_a_transcript() -> None:
    """The core names the sections of its rules in comments; a transcript that shows a rule names it too."""
    core = [path.read_text() for path in Path(holdfast_log.__file__).parent.joinpath("raft").glob("*.py")]
    relied_on = {section for text in core for section in SECTION.findall(text)}
    named = {section for path in TRANSCRIPTS for section in SECTION.findall(path.read_text())}
    assert len(relied_on) >= 15, "the core says what it relies on"
    assert not relied_on - named, f"no transcript names section {sorted(relied_on - named)}"

"""Golden transcripts of the consensus core: readable scripts with the output of each command.

``HOLDFAST_REWRITE_TRANSCRIPTS=1 pytest tests/log/raft/test_transcripts.py`` regenerates them; review the diff.
"""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from tests.log.raft.script import play

DIRECTORY = Path(__file__).parents[2] / "transcripts" / "raft"
TRANSCRIPTS = sorted(DIRECTORY.glob("*.txt"))


@pytest.mark.parametrize("path", TRANSCRIPTS, ids=lambda path: path.stem)
def test_transcript(path: Path) -> None:
    text = path.read_text()
    played = play(text)
    if os.environ.get("HOLDFAST_REWRITE_TRANSCRIPTS"):
        path.write_text(played)
    else:
        assert played == text

"""What the recordings of the SDK's journals and of agents have in common."""

from __future__ import annotations

from pathlib import Path

from tests.stored_data.contents import RECORDINGS, SUFFIX

SDK_RECORDINGS = RECORDINGS / "sdk"
COMMITS = {
    "0.3.0": "26d8b732",
    "0.4.0": "61bdaa01",
    "0.5.0": "cc24cdc6",
    "0.6.0": "d6391448",
    "0.7.0": "b24fb76d",
    "0.10.0": "2d813e53a",
}
RULES = {"0.4.0": 2, "0.5.0": 3, "0.6.0": 4, "0.7.0": 5, "0.10.0": 5}


def archive_of(name: str) -> Path:
    return SDK_RECORDINGS / f"{name}{SUFFIX}"


def make_anonymous(directory: Path) -> None:
    """Keep this machine out of what the processes store that have ``directory`` on their module search path."""
    with (directory / "sitecustomize.py").open("a") as file:
        file.write(Path(__file__).with_name("anonymous.py").read_text())

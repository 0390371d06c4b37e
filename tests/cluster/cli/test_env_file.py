"""The ``.env`` file of `holdfast dev`, as people write it."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path
from unittest import mock

import pytest

from holdfast_cluster.cli.common.failure import CommandFailed
from holdfast_cluster.cli.dev.env_file import load_env_file

TEXT = """export FIRST=one
# a comment

SPACED = "two words" # another
SINGLE='a # ${REAL}'
LINES="a
b"
EMPTY=
REAL=from the file
URL=db://${REAL}/x?a=${FIRST}
"""


@pytest.fixture(autouse=True)
def environment() -> Iterator[None]:
    with mock.patch.dict(os.environ, {"REAL": "real"}, clear=True):
        yield


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize("line_end", ["\n", "\r\n"])
def test_variables_are_added_and_the_real_environment_wins(tmp_path: Path, encoding: str, line_end: str) -> None:
    (tmp_path / ".env").write_bytes(TEXT.replace("\n", line_end).encode(encoding))
    load_env_file(tmp_path / ".env")
    names = ["FIRST", "SPACED", "SINGLE", "LINES", "EMPTY", "REAL", "URL"]
    values = ["one", "two words", "a # ${REAL}", "a\nb", "", "real", "db://real/x?a=one"]
    assert [os.environ[name] for name in names] == values


@pytest.mark.parametrize("line", ['KEY="hunter2', "KEY: hunter2", "hunter2", "KEY=hunter2\0", "'A=B'=hunter2"])
def test_a_malformed_line_is_reported_by_number_without_its_text(tmp_path: Path, line: str) -> None:
    (tmp_path / ".env").write_text(f"GOOD=1\n\n{line}\n")
    with pytest.raises(CommandFailed, match="line 3") as raised:
        load_env_file(tmp_path / ".env")
    assert "hunter2" not in str(raised.value)
    assert "GOOD" not in os.environ


def test_a_missing_file_and_a_directory_are_ignored(tmp_path: Path) -> None:
    before = dict(os.environ)
    load_env_file(tmp_path / ".env")
    (tmp_path / ".env").mkdir()
    load_env_file(tmp_path / ".env")
    assert os.environ == before

"""The ``.env`` file of `holdfast dev`, as people write it."""

from __future__ import annotations

import os
import subprocess
import sys
import traceback
from collections.abc import Iterator
from pathlib import Path
from unittest import mock

import pytest

from holdfast._serving.process.options import concurrency_option, process_options
from holdfast.errors import DefinitionError
from holdfast_cluster.cli.common.failure import CommandFailed
from holdfast_cluster.cli.dev import file_watcher
from holdfast_cluster.cli.dev.env_file import hiding_values, load_env_file
from holdfast_cluster.core.config.loading import ConfigError, describe, load
from holdfast_cluster.core.tracing.otel import from_environment
from tests.cluster.real_node import run_cli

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


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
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


@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-le", "cp1252"])
def test_a_file_that_is_not_utf_8_is_refused(tmp_path: Path, encoding: str) -> None:
    (tmp_path / ".env").write_text("CITY=Zürich\n", encoding)
    with pytest.raises(CommandFailed, match=r"\.env is not UTF-8: save it as UTF-8"):
        load_env_file(tmp_path / ".env")


def test_a_missing_file_and_a_directory_are_ignored(tmp_path: Path) -> None:
    before = dict(os.environ)
    load_env_file(tmp_path / ".env")
    (tmp_path / ".env").mkdir()
    load_env_file(tmp_path / ".env")
    assert os.environ == before


@pytest.mark.slow
def test_an_accent_reaches_the_app_in_an_ascii_locale_with_the_advised_variable(tmp_path: Path) -> None:
    (tmp_path / ".env").write_text("CITY=Zürich\nPLACE=${CITY} €\n", encoding="utf-8")
    app = "import os; print(ascii(os.environ['PLACE']))"
    program = (
        f"import pathlib, subprocess, sys; from {load_env_file.__module__} import load_env_file; "
        f"load_env_file(pathlib.Path('.env')); subprocess.run([sys.executable, '-c', {app!r}])"
    )

    def run(utf_8: str) -> subprocess.CompletedProcess[bytes]:
        locale = {"LC_ALL": "C", "PYTHONUTF8": utf_8, "PYTHONCOERCECLOCALE": "0"}
        command = [sys.executable, "-c", program]
        return subprocess.run(command, cwd=tmp_path, env=locale, capture_output=True, check=False)

    refused, ended = run("0"), run("1")
    assert (refused.stdout, b"set PYTHONUTF8=1" in refused.stderr) == (b"", True)
    assert (ended.stdout.decode().strip(), ended.stderr) == (ascii("Zürich €"), b"")


@pytest.mark.parametrize(
    "value", ["hunter2", "hunter2:99999", "a=hunter2,b", "s3://hunter2:pw@x?y=hunter2", "~hunter2"]
)
def test_no_error_about_a_setting_shows_a_part_of_its_value(value: str) -> None:
    errors = []
    for variable in [key.variable for key in describe()] + ["HOLDFAST_NODE_UNKNOWN"]:
        try:
            load(env={variable: value}, secret_variables=[variable])
        except ConfigError as error:
            errors.append(str(error))
    assert errors
    assert [each for each in errors if "hunter2" in each] == []


@pytest.mark.parametrize(
    ("app", "line"),
    [
        ("app.py", "HOLDFAST_NODE_PARTITIONS=hunter2"),
        ("app.py", "HOLDFAST_CLUSTER_NODES=a=hunter2"),
        ("app.js", "PORT='hunter2\\ x'"),
    ],
)
def test_dev_names_the_variable_instead_of_its_value(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, app: str, line: str
) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / app).touch()
    (tmp_path / ".env").write_text(line)
    result = run_cli("dev", app)
    assert (result.code, line.partition("=")[0] in result.err, "hunter2" in result.err) == (2, True, False), result


def test_a_path_is_hidden_also_after_its_expansion() -> None:
    with pytest.raises(CommandFailed) as raised, hiding_values({"HOLDFAST_SECURITY_KEY": "~/hunter2.key"}):
        raise CommandFailed(f"{os.path.expanduser('~/hunter2.key')} can't be read", 2)
    assert (raised.value.message, raised.value.exit_code) == ("${HOLDFAST_SECURITY_KEY} can't be read", 2)


def test_a_warning_about_tracing_hides_the_value_and_other_words_stay(caplog: pytest.LogCaptureFixture) -> None:
    variables = {"OTEL_TRACES_EXPORTER": "Hunter2", "MODE": "node"}
    with hiding_values(variables):
        assert from_environment(variables, "node-1", "shop") is None
    assert "=${OTEL_TRACES_EXPORTER}: a node exports" in caplog.text


def test_an_example_that_differs_from_the_value_only_in_case_stays() -> None:
    with pytest.raises(CommandFailed) as raised, hiding_values({"HOLDFAST_NAMESPACE": "Staging"}):
        raise CommandFailed("'Staging' is invalid: use lower case, as in staging", 2)
    assert raised.value.message == "'${HOLDFAST_NAMESPACE}' is invalid: use lower case, as in staging"


def test_a_short_value_is_hidden_only_where_it_is_quoted() -> None:
    with pytest.raises(CommandFailed) as raised, hiding_values({"HOLDFAST_VERSION": "1"}):
        raise CommandFailed("'1' is not a number from 1 to 9", 2)
    assert raised.value.message == "${HOLDFAST_VERSION} is not a number from 1 to 9"


def test_a_value_that_is_not_utf_8_is_hidden() -> None:
    with pytest.raises(ConfigError) as raised:
        load(env={"HOLDFAST_NODE_PARTITIONS": "hunter2\udce9"}, secret_variables=["HOLDFAST_NODE_PARTITIONS"])
    assert "hunter2" not in str(raised.value)


@pytest.mark.parametrize("name", ["PROCESSES", "CONCURRENCY", "MEMORY_MAX", "CALLS_MAX", "REPLACE_HUNG_AFTER"])
@pytest.mark.parametrize("value", ["hunter2", "7" * 25])
def test_the_app_names_the_variable_instead_of_its_value(name: str, value: str) -> None:
    variables = {f"HOLDFAST_{name}": value}
    with pytest.raises(DefinitionError, match=f"HOLDFAST_{name}") as raised:
        process_options(concurrency_option(None, variables), None, None, variables)
    assert value not in "".join(traceback.format_exception(raised.value))


async def test_a_folder_whose_name_the_locale_lacks_is_scanned_instead_of_watched(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(file_watcher, "SCAN_INTERVAL_SECONDS", 0.01)
    assert [each async for each in file_watcher._scan_triggers([tmp_path / "sauv\udcc3\udca9"], (".py",))] == [None]

"""A framework is judged by the names that it has, and by its number only if it is too old."""

import importlib
import sys
import tomllib
import warnings

import pytest
from click.testing import CliRunner

from holdfast_cluster.cli.main import cli
from holdfast_proto import frameworks
from holdfast_proto.frameworks import FRAMEWORKS, UntestedReleaseWarning
from tests.repository.sources import ROOT

ADAPTERS = ["pydantic_ai", "openai_agents", "langgraph"]


def import_again(monkeypatch, adapter, version):
    """Run an adapter's ``__init__`` as if this version of its framework were installed."""
    name = f"holdfast.agents.{adapter}"
    monkeypatch.setattr(frameworks.metadata, "version", lambda _: version)
    importlib.reload(sys.modules[name])


@pytest.fixture(autouse=True)
def _imported():
    for adapter in ADAPTERS:
        importlib.import_module(f"holdfast.agents.{adapter}")


@pytest.mark.parametrize("version", ["2.9.0", "2.81.9"])
def test_an_older_release_is_refused(monkeypatch, version):
    with pytest.raises(ImportError, match=f"but {version} is installed: run pip install"):
        import_again(monkeypatch, "pydantic_ai", version)


@pytest.mark.parametrize("adapter", ADAPTERS)
def test_a_newer_release_runs_with_a_warning_unless_it_is_a_patch(monkeypatch, adapter):
    with pytest.warns(UntestedReleaseWarning, match=r"99\.0\.0b1"):
        import_again(monkeypatch, adapter, "99.0.0b1")
    with warnings.catch_warnings(action="error"):
        import_again(monkeypatch, adapter, FRAMEWORKS[adapter.replace("_", "-")].newest_tested + ".99")


def changed(self): ...


@pytest.mark.parametrize(
    ("adapter", "name", "message"),
    [
        ("pydantic_ai", "pydantic_ai.Agent._prepare_run", "no longer uses _output_validators"),
        ("pydantic_ai", "pydantic_ai.Agent._prepare_output_schema", "have changed"),
        ("openai_agents", "agents.Agent.as_tool", "no longer uses Runner"),
        ("openai_agents", "agents.tool._FailureHandlingFunctionToolInvoker.prepare_arguments", "have changed"),
        ("langgraph", "langgraph.prebuilt.ToolNode._afunc", "no longer uses _arun_one"),
        ("langgraph", "langgraph.prebuilt.ToolNode._arun_one", "have changed"),
    ],
)
def test_a_release_that_has_changed_a_private_name_is_refused(monkeypatch, adapter, name, message):
    monkeypatch.setattr(name, changed)
    with pytest.raises(ImportError, match=f"{message}.*pip install"):
        import_again(monkeypatch, adapter, "99.0")


def test_the_gateway_checks_its_package_before_it_starts(monkeypatch):
    importlib.import_module("holdfast_cluster.programs.mcp.stdio")
    monkeypatch.setattr(frameworks.metadata, "version", lambda _: "99.0")
    with pytest.warns(UntestedReleaseWarning):
        assert "above zero" in CliRunner().invoke(cli, ["mcp", "--wait", "0s"]).stderr
    monkeypatch.delattr("mcp.Method.server_binding")
    ended = CliRunner().invoke(cli, ["mcp", "--wait", "0s"])
    assert (ended.exit_code, "server_binding" in ended.stderr) == (2, True)


def test_the_extras_name_the_oldest_releases_and_no_newest():
    extras = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["optional-dependencies"]
    for extra, framework in FRAMEWORKS.items():
        assert f"{framework.distribution}>={framework.oldest}" in extras[extra]

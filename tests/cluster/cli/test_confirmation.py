"""Commands that ask for confirmation, run by a script that does not pass ``--yes``."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from holdfast_cluster import cli
from tests.cluster.real_node import RealNode

REMOVE_NODE = ("cluster", "remove", "absent", "--force")


def test_without_an_answer_the_error_names_the_option(real: RealNode, key: str) -> None:
    deployment = real.json("deployments", "list")["deployments"][0]["id"]
    namespace = f"n{key[:8]}"
    real.done("limits", "set", "bank", "--at-once", "1", "--namespace", namespace)
    for command in (REMOVE_NODE, ("deployments", "remove", deployment, "--force"), ("namespaces", "delete", namespace)):
        result = real.cli(*command, "--json")
        error = json.loads(result.err)["error"]
        assert (result.code, result.out, error["kind"], "--yes" in error["message"]) == (2, "", "usage", True)
        result = real.cli(*command)
        assert (result.code, "--yes" in result.err) == (1, True), result
    real.done("namespaces", "delete", namespace, "--yes")


@pytest.mark.parametrize("answer", ["n\n", "\n", "yesterday\n"])
def test_a_piped_refusal_is_an_error_document(real: RealNode, answer: str) -> None:
    result = real.cli(*REMOVE_NODE, "--json", input=answer)
    assert (result.code, json.loads(result.err)["error"]["message"]) == (1, "nothing was removed")


def test_a_piped_yes_confirms(real: RealNode) -> None:
    assert real.cli(*REMOVE_NODE, "--json", input="y\n") == real.cli(*REMOVE_NODE, "--json", "--yes")


def test_all_commands_ask_in_the_same_way() -> None:
    asking = [path.name for path in Path(cli.__file__).parent.rglob("*.py") if "click.confirm(" in path.read_text()]
    assert asking == ["confirmation.py"]

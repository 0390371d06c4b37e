"""Messages advise a script's author only to do what works without a server."""

import ast
import re
from pathlib import Path

import pytest

from holdfast._embedded.advice import with_server_hint
from holdfast_proto import admin_pb2 as pb
from holdfast_proto.notation.remedy import Notation, as_call
from tests.repository.sources import ROOT

SERVER_ADVICE = re.compile(r"`holdfast (?!transactions sql)|\b(re)?deploy|\boperator\b|\bserve\(|HOLDFAST_[A-Z]")


@pytest.mark.parametrize(
    ("word", "stored", "for_script"),
    [
        (lambda each: each.reset("inv_1"), "holdfast invocations reset inv_1", 'client.reset("inv_1")'),
        (
            lambda each: each.reset("inv_1", 7, dry_run=True),
            "holdfast invocations reset inv_1 --from 7 --dry-run",
            'client.reset("inv_1", from_step=7, dry_run=True)',
        ),
        (lambda each: each.flag("force"), "--force", "force=True"),
        (lambda each: each.start(), "--from", "from_step"),
        (lambda each: each.start(7), "--from 7", "from_step=7"),
    ],
)
def test_a_script_gets_calls_and_the_commands_that_replicas_store_stay_the_same(word, stored, for_script):
    assert (word(Notation.COMMANDS), word(Notation.CALLS)) == (stored, for_script)


def test_a_call_has_the_step_and_the_deployment_of_its_remedy():
    remedy = pb.Remedy(action=pb.Job.RESET, invocation_id="inv_1", from_step="pay Bob's", deployment="keep")
    assert as_call(remedy) == """client.reset("inv_1", from_step="pay Bob's", on="keep")"""


def test_the_advice_on_a_reset_names_options_only_through_its_notation():
    paths = [ROOT / "cluster/holdfast_cluster/admin/invocations/resetting.py"]
    paths += (ROOT / "partition_processor/holdfast_partition_processor/machine/reset").glob("*.py")
    assert not [path.name for path in paths if has_message(path, re.compile("`--|holdfast invocations reset"))]


def test_any_other_command_comes_with_the_way_to_run_it():
    adapted = with_server_hint("run `holdfast invocations purge inv_1`", Path("/my data"))
    assert "`holdfast server --data-dir '/my data'`" in adapted
    assert with_server_hint("the key is too long", Path("/data")) == "the key is too long"


def has_message(path, pattern):
    if not pattern.search(source := path.read_text()):
        return False
    nodes = list(ast.walk(ast.parse(source)))
    docstrings = {each.value for each in nodes if isinstance(each, ast.Expr)}
    texts = (str(each.value) for each in nodes if isinstance(each, ast.Constant) and each not in docstrings)
    return any(" " in text and pattern.search(text) for text in texts)


def test_the_code_that_runs_handlers_gives_no_advice_that_needs_a_server():
    folders = [ROOT / "sdk/holdfast" / name for name in ("_values", "_calls", "_handler", "_transactions", "agents")]
    paths = (path for folder in folders for path in folder.rglob("*.py") if path.parent.name != "replay")
    assert {path.name for path in paths if has_message(path, SERVER_ADVICE)} == {
        "mismatch.py"
    }  # `ScriptJournal` replaces it.

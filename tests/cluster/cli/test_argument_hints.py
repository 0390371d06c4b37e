"""A key where an id belongs, and a file of a package where its module belongs: the error says what to pass instead."""

import json
import re
import shlex

import pytest

from tests.cluster.real_node import RealNode

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("form", ["desk/{}", "desk/{}/wait", "{}"])
def test_commands_refuse_a_key_and_name_the_command_that_finds_the_id(real: RealNode, key: str, form: str) -> None:
    key = f"{key} o'clock"
    sent = real.done("send", f"desk/{key}/wait", '"x"')
    bystander = real.done("send", f"desk/{key}2/wait", '"x"')
    for command, code in ((["why"], 2), (["describe"], 2), (["kill"], 2), (["kill", "--dry-run"], 3)):
        result = real.cli("invocations", *command, form.format(key))
        assert result.code == code, result
        [advised] = re.findall("`holdfast (invocations list [^`]+)`", result.err)
        assert [each["id"] for each in real.json(*shlex.split(advised))["invocations"]] == [sent]
    assert "invocations list" not in real.cli("invocations", "why", sent[:-1]).err
    error = json.loads(real.cli("invocations", "why", form.format(key), "--json").err)["error"]
    assert ("shows the id" in error["message"], "shows the id" in error["next_step"]) == (False, True)
    real.done("invocations", "kill", sent, bystander)


@pytest.mark.parametrize("attribute", ["", ":services"])
@pytest.mark.parametrize("is_regular", [True, False])
def test_check_of_a_file_in_a_package_suggests_the_module(real, key, tmp_path, monkeypatch, attribute, is_regular):
    monkeypatch.chdir(tmp_path)
    (package := tmp_path / "lending").mkdir()
    if is_regular:
        (package / "__init__.py").touch()
    (package / "rates.py").touch()
    (package / "app.py").write_text(
        "from holdfast import Context, Service, serve\nfrom . import rates\nservices = [Service('loan')]\n"
        "@services[0].handler\nasync def run(ctx: Context) -> None: ...\nif __name__ == '__main__': serve(services)\n"
    )
    result = real.cli("invocations", "check", f"lending/app.py{attribute}", "--key", key)
    assert (result.code, result.err.strip().rpartition("module's name, ")[2]) == (1, f"lending.app{attribute}")
    real.done("invocations", "check", f"lending.app{attribute}", "--key", key)
    (tmp_path / "broken.py").write_text("raise SystemExit(3)")
    assert "module" not in real.cli("invocations", "check", "broken.py", "--key", key).err

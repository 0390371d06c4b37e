"""`holdfast deployments` and `holdfast services`: registering, draining and removing versions of a service."""

from __future__ import annotations

from typing import Any

import httpx
import pytest

from benchmarks.harness.processes import Process
from tests.cluster.cli.conftest import Deploy
from tests.cluster.real_node import RealNode
from tests.waiting import eventually

pytestmark = pytest.mark.discards_work


def register(real: RealNode, address: str, *options: str) -> tuple[str, str]:
    """Register an endpoint, and return the outcome and the deployment's id."""
    document = real.json("deployments", "register", address, *options)
    return document["outcome"], document["deployment"]["id"]


# ---------------------------------------------------------------- register


def test_a_new_endpoint_is_created_and_serves(real: RealNode, deploy: Deploy) -> None:
    name, address = deploy("one")
    lines = real.done("deployments", "register", address, "-m", "commit=1f3c", "--metadata", "by=Ada").splitlines()
    assert lines[0].startswith("created: dp_")
    assert lines[0].endswith(f" at {address}")
    assert lines[1:] == [f"  {name}, revision 1"]
    assert real.done("call", f"{name}/say") == '"one"'

    deployment = lines[0].split()[1]
    described = real.json("deployments", "describe", deployment)
    assert (described["address"], described["metadata"]) == (address, {"by": "Ada", "commit": "1f3c"})
    text = real.done("deployments", "describe", deployment)
    assert "metadata commit  1f3c" in text
    assert f"{name}          1   yes" in text
    [listed] = [item for item in real.json("deployments", "list")["deployments"] if item["id"] == deployment]
    assert listed == described
    assert f"{name} 1" in next(line for line in real.done("deployments", "list").splitlines() if deployment in line)


def test_registering_the_same_code_again_changes_nothing(real: RealNode, deploy: Deploy) -> None:
    name, address = deploy("one")
    created = register(real, address)
    result = real.cli("deployments", "register", address)
    assert result.out.startswith(f"unchanged: {created[1]}")
    assert register(real, address, "--force") == ("overwritten", created[1])
    assert real.json("services", "describe", name)["revision"] == 2


def test_a_dry_run_shows_the_outcome_and_changes_nothing(real: RealNode, deploy: Deploy) -> None:
    name, address = deploy("one")
    result = real.cli("deployments", "register", address, "--dry-run")
    assert result.out.startswith("would be created: dp_")
    assert real.cli("services", "describe", name).code == 3
    register(real, address)
    assert real.done("deployments", "register", address, "--dry-run", "--force").startswith("would be overwritten")
    assert real.json("deployments", "register", address, "--dry-run", "--force")["dry_run"] is True
    assert real.json("services", "describe", name)["revision"] == 1


def test_a_change_of_type_is_refused_unless_it_is_accepted(real: RealNode, deploy: Deploy) -> None:
    name, first = deploy("one")
    register(real, first)
    _, second = deploy("two", KIND="object")
    result = real.cli("deployments", "register", second)
    assert result.code == 1
    for word in (name, "virtual object", "breaking"):
        assert word in result.err
    assert real.done("call", f"{name}/say") == '"one"'
    result = real.cli("deployments", "register", second, "--breaking")
    assert result.code == 0, result
    assert real.done("call", f"{name}/key/say") == '"two"'


def test_removed_handlers_are_reported(real: RealNode, deploy: Deploy) -> None:
    name, first = deploy("one")
    register(real, first)
    _, second = deploy("two", KIND="object")
    result = real.cli("deployments", "register", second, "--breaking")
    assert f"note: service '{name}' no longer has: ask, pay, wait" in result.err


# ---------------------------------------------------------------- several versions


def test_invocations_stay_with_their_deployment_and_new_ones_go_to_the_latest(
    real: RealNode, deploy: Deploy, processes: dict[str, Process]
) -> None:
    name, first = deploy("one")
    _, old = register(real, first)
    invocation = real.done("send", f"{name}/wait")
    awakeable = awakeable_of(real, invocation)

    _, second = deploy("two")
    assert register(real, second)[0] == "created"
    assert real.done("call", f"{name}/say") == '"two"'
    assert real.json("services", "describe", name)["revision"] == 2
    assert f"({name} 1)" in next(line for line in real.done("deployments", "list").splitlines() if old in line)

    refused = real.cli("deployments", "remove", old)
    assert refused.code == 1
    assert "1 invocation is pinned to it" in refused.err

    real.done("awakeables", "resolve", awakeable, '"done"')
    assert real.done("invocations", "attach", invocation) == '"one: done"'
    assert real.json("invocations", "describe", invocation)["invocation"]["deployment_id"] == old
    assert real.done("deployments", "remove", old) == f"removed {old}"
    assert real.cli("deployments", "describe", old).code == 3
    processes[first].stop()
    assert real.done("call", f"{name}/say") == '"two"'


def awakeable_of(real: RealNode, invocation: str) -> str:
    def waiting_for() -> list[str]:
        return list(real.json("invocations", "describe", invocation)["invocation"]["waiting_for"])

    [awaited] = eventually(waiting_for, "the handler waits")
    assert awaited.startswith("awakeable sign_1")
    return awaited.split()[1]


def test_a_deployment_in_use_is_removed_by_force_only(real: RealNode, deploy: Deploy) -> None:
    name, address = deploy("one")
    _, deployment = register(real, address)
    refused = real.cli("deployments", "remove", deployment)
    assert refused.code == 1
    assert f"it is the latest of {name}" in refused.err
    assert "nothing was removed" in real.cli("deployments", "remove", deployment, "--force", input="n\n").err
    assert real.json("deployments", "remove", deployment, "--force", "--yes") == {
        "id": deployment, "outcome": "removed"
    }  # fmt: skip
    assert real.cli("call", f"{name}/say").code == 3


def test_an_invocation_pinned_to_a_removed_deployment_reports_it_and_can_be_killed(
    real: RealNode, deploy: Deploy
) -> None:
    name, address = deploy("one")
    _, deployment = register(real, address)
    invocation = real.done("send", f"{name}/wait")
    awakeable = awakeable_of(real, invocation)
    real.done("deployments", "remove", deployment, "--force", "--yes")
    real.done("awakeables", "resolve", awakeable, '"late"')

    def last_failure() -> str:
        return str(real.json("invocations", "describe", invocation)["invocation"]["last_failure"])

    assert deployment in eventually(last_failure, "an attempt fails")
    assert register(real, address)[1] != deployment, "an id is never used again"
    real.done("invocations", "kill", invocation)
    assert real.cli("invocations", "attach", invocation).code == 1


def test_invocations_of_a_removed_service_stay_selectable(real: RealNode, deploy: Deploy) -> None:
    name, address = deploy("one")
    _, deployment = register(real, address)
    invocation = real.done("send", f"{name}/wait")
    awakeable_of(real, invocation)
    real.done("deployments", "remove", deployment, "--force", "--yes")
    kill = ("invocations", "kill", "--service", name, "--handler", "wait", "--deployment", deployment, "--yes")
    assert real.json(*kill)["done"] == [invocation]
    assert real.json(*kill)["done"] == []


def test_removing_the_latest_deployment_restores_the_previous_one(real: RealNode, deploy: Deploy) -> None:
    name, first = deploy("one")
    register(real, first)
    _, second = deploy("two")
    _, newer = register(real, second)
    real.done("deployments", "remove", newer, "--force", "--yes")
    assert real.done("call", f"{name}/say") == '"one"'


def test_drained_deployments_are_listed_and_removed(real: RealNode, deploy: Deploy) -> None:
    name, first = deploy("one")
    _, old = register(real, first)
    invocation = real.done("send", f"{name}/wait")
    awakeable = awakeable_of(real, invocation)
    _, second = deploy("two")
    _, new = register(real, second)

    def drained() -> list[str]:
        return [item["id"] for item in real.json("deployments", "list", "--drained")["deployments"]]

    assert old not in drained(), "it has an invocation to finish"
    [counted] = [item for item in real.json("deployments", "list", "--count")["deployments"] if item["id"] == old]
    assert counted["pinned_invocations"] == 1
    real.done("awakeables", "resolve", awakeable, '"go"')
    assert real.done("invocations", "attach", invocation) == '"one: go"'
    assert old in drained()
    removed = real.json("deployments", "remove", "--drained")["removed"]
    assert (old in removed, new in removed) == (True, False)


def test_a_deployment_moves_with_its_invocations(real: RealNode, deploy: Deploy, processes: dict[str, Process]) -> None:
    name, first = deploy("one")
    _, deployment = register(real, first)
    invocation = real.done("send", f"{name}/wait")
    awakeable = awakeable_of(real, invocation)
    _, second = deploy("repaired")
    real.done("deployments", "move", deployment, second, "--dry-run")
    assert real.json("deployments", "describe", deployment)["address"] == first
    assert real.done("deployments", "move", deployment, second) == f"moved {deployment} to {second}"
    processes[first].kill()
    real.done("awakeables", "resolve", awakeable, '"go"')
    assert real.done("invocations", "attach", invocation) == '"repaired: go"'


# ---------------------------------------------------------------- services


def test_operator_settings_override_the_code(real: RealNode, deploy: Deploy) -> None:
    name, address = deploy("one")
    register(real, address)
    real.done("services", "configure", name, "private=true", "inactivity_timeout=5m")
    result = real.cli("call", f"{name}/say")
    assert (result.code, "private" in result.err) == (2, True), result
    shown = real.done("services", "configure", f"{name}/wait")
    lines = {line.split()[1]: " ".join(line.split()[2:]) for line in shown.splitlines()[2:]}
    assert lines["private"] == "true an operator, for the service"
    assert lines["inactivity_timeout"] == "5m an operator, for the service"
    assert lines["abort_timeout"] == "10m the node"
    assert lines.keys().isdisjoint({"lazy_state", "workflow_completion_retention"}), "they do nothing for a service"
    shown = real.done("services", "configure", f"{name}/wait", "journal_retention=60d")
    assert "30d the node's limit; an operator asks for 60d" in " ".join(shown.split())
    assert "'-1' is not a number" in real.cli("services", "configure", name, "retry_max_attempts=-1").err
    shown = real.done("services", "configure", f"{name}/wait", "Retry-Max-Attempts = 'unlimited'")
    assert "retry_max_attempts unlimited an operator" in " ".join(shown.split())
    real.done("services", "configure", name, "private=")
    assert real.done("call", f"{name}/say") == '"one"'
    shown = real.done("services", "configure", "counter", "eager_state=total,limit")
    assert "eager_state total,limit an operator, for the service" in " ".join(shown.split())
    real.done("services", "configure", "counter", "eager_state=")


def test_services_are_listed_and_described(real: RealNode) -> None:
    lines = real.done("services", "list").splitlines()
    assert lines[0].split() == ["service", "type", "revision", "deployment", "state", "handlers"]
    assert "add, value, pair" in next(line for line in lines if line.startswith("counter"))
    assert {item["manifest"]["name"] for item in real.json("services", "list")["services"]} >= {"greeter", "counter"}

    text = real.done("services", "describe", "counter")
    assert "type      virtual object" in text
    value = next(line for line in text.splitlines() if line.startswith("value"))
    assert value.split() == ["value", "shared", "nothing", "integer"]
    text = real.done("services", "describe", "greeter")
    assert "metadata team  tests" in text
    assert "Say hello." in text
    assert "ingress private true" in text
    document = real.json("services", "describe", "publish")
    assert document["manifest"]["type"] == "workflow"
    assert {handler["name"]: handler["type"] for handler in document["manifest"]["handlers"]} == {
        "run": "workflow_run", "approve": "shared"
    }  # fmt: skip


# ---------------------------------------------------------------- errors


@pytest.mark.parametrize(
    ("arguments", "code", "expected"),
    [
        (("deployments", "register", "here"), 2, "'here' is not of the form host:port"),
        (("deployments", "register", "ftp://127.0.0.1:9080"), 2, "is not of the form"),
        (("deployments", "register", "127.0.0.1:0"), 2, "is not of the form"),
        (("deployments", "register", "unix:/nowhere.sock"), 1, "unix:/nowhere.sock can't be reached"),
        (("deployments", "register", "nowhere.invalid:9080"), 1, "nowhere.invalid:9080 can't be reached"),
        (("deployments", "register", "127.0.0.1:9080", "-m", "commit"), 2, "'commit' is not of the form NAME=VALUE"),
        (("deployments", "register"), 2, "Missing argument 'ENDPOINT'"),
        (("deployments", "describe", "dp_1"), 3, "deployment 'dp_1' is not registered"),
        (("deployments", "remove", "dp_1"), 3, "deployment 'dp_1' is not registered"),
        (("deployments", "remove"), 2, "pass either a deployment ID, or --drained"),
        (("services", "describe", "shop"), 3, "service 'shop' is not registered"),
        (("services", "configure", "greeter/nope"), 3, "has no handler 'nope'"),
        (("services", "configure", "greeter", "speed=1"), 2, "'speed=1' is not NAME=VALUE with one of the names"),
        (("services", "configure", "greeter", "private=maybe"), 2, "private: 'maybe' is not true or false"),
        (("services", "configure", "counter", "eager_state=" + 1025 * "x"), 2, "has 1025 bytes, the limit is 1024"),
        (("services", "configure", "counter", "eager_state=" + 100 * "x,"), 2, "has 101 names, the limit is 100"),
        (
            ("services", "configure", "greeter", "lazy_state=true"),
            2,
            "greeter: lazy_state does nothing here, it is for",
        ),
        (("services", "configure", "greeter", "retry_factor=0.1"), 2, "retry_factor of greeter must be between 1"),
    ],
    ids=lambda value: " ".join(value) if isinstance(value, tuple) else "",
)
def test_errors_have_an_exit_code_and_name_the_cause(
    real: RealNode, arguments: tuple[str, ...], code: int, expected: str
) -> None:
    result = real.cli(*arguments)
    assert result.code == code, result
    assert expected in result.err
    assert result.out == ""


def test_servers_that_are_not_endpoints_are_diagnosed(real: RealNode) -> None:
    http = real.cli("deployments", "register", f"127.0.0.1:{real.http}")
    assert (http.code, f"registered as http://127.0.0.1:{real.http}" in http.err) == (1, True), http
    grpc = real.cli("deployments", "register", real.address)
    assert (grpc.code, "answers, but is not a Holdfast endpoint" in grpc.err) == (1, True)


def test_bulk_removal_reports_a_reason_for_each_failure(real: RealNode, deploy: Deploy) -> None:
    old, new = (register(real, deploy(each)[1])[1] for each in ("old", "new"))
    unknown = "dp_1nothing"

    def remove(*given: str, force: bool = False) -> Any:
        body = {"deployment_ids": given, "force": force}
        return httpx.post(f"http://127.0.0.1:{real.admin}/deployments/bulk-delete", json=body)

    response = remove(old, new, old, unknown).json()
    reasons = {each["deployment_id"]: each["reason"] for each in response["failed"]}
    assert (response["succeeded"], reasons) == ([old], {new: "in_use", unknown: "not_found"})
    assert remove(new, force=True).json() == {"succeeded": [new], "failed": []}
    assert not {each["id"] for each in real.json("deployments", "list")["deployments"]} & {old, new}
    assert remove("nonsense").status_code == 400
    assert remove(*["dp_1"] * 1_001).status_code == 400

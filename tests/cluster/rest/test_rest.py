"""The REST interface of a running node, as Restate's clients and the web UI use it."""

from __future__ import annotations

import http.client
import json

import pytest

from tests.waiting import eventually


def deployed(ask, prefix=""):
    """Return the test app's deployment. Other tests may have registered more on this node."""
    latest = ask("GET", f"{prefix}/services/counter")[1]["deployment_id"]
    (deployment,) = [each for each in ask("GET", f"{prefix}/deployments")[1]["deployments"] if each["id"] == latest]
    return deployment


def paused(real, ask, why):
    invocation_id = real.json("send", "greeter/give_up", json.dumps(why))["invocation_id"]

    def is_paused():
        about = ask("GET", f"/invocations/{invocation_id}/why")[1]
        return about["invocations"][0]["invocation"]["status"] == "paused"

    eventually(is_paused, "it gives up")
    return invocation_id


@pytest.mark.parametrize("prefix", ["", "/v2", "/v4", "/v5"])
def test_clients_of_every_version_find_deployments_and_services(ask, prefix):
    status, version = ask("GET", f"{prefix}/version")
    assert (status, version["min_admin_api_version"], version["max_admin_api_version"]) == (200, 2, 5)
    deployment = deployed(ask, prefix)
    assert deployment["endpoint"]["state"] == "up"
    status, service = ask("GET", f"{prefix}/services/counter")
    assert {handler["name"]: handler["ty"] for handler in service["handlers"]}["value"] == "Shared"
    assert service["retry_policy"]["on_max_attempts"] == "Pause"
    assert service["state_preload_policy"] == "All"


def test_registering_a_known_deployment_returns_it(ask):
    deployment = deployed(ask)
    status, answer = ask("POST", "/deployments", {"uri": deployment["uri"], "force": None, "use_http_11": None})
    assert (status, answer["id"]) == (200, deployment["id"])
    assert ask("POST", "/deployments", {})[0] == 422
    assert ask("POST", "/deployments", {"uri": "http://127.0.0.1:9", "additional_headers": {"a b": "c"}})[0] == 422
    assert ask("DELETE", f"/deployments/{deployment['id']}")[0] == 501
    assert ask("GET", "/deployments/dp_nothing")[0] == 404


def test_a_dry_run_registration_returns_the_full_services(ask):
    """Restate's command line shows them before it asks for confirmation."""
    deployment = deployed(ask)
    registered = ask("GET", f"/deployments/{deployment['id']}")[1]["services"]
    planned = ask("POST", "/deployments", {"uri": deployment["uri"], "force": True, "dry_run": True})[1]["services"]
    types = {service["name"]: service["ty"] for service in planned}
    assert (types["greeter"], types["counter"], types["publish"]) == ("Service", "VirtualObject", "Workflow")
    assert [each | {"revision": each["revision"] + 1} for each in registered] == planned


def test_a_handlers_setting_applies_to_it_alone_and_a_versioned_listing_omits_the_inherited_ones(real, ask):
    def timeouts(prefix):
        handlers = ask("GET", f"{prefix}/services/counter")[1]["handlers"]
        return {each["name"]: each["abort_timeout"] for each in handlers if each["name"] in ("add", "value")}

    real.done("services", "configure", "counter/add", "abort_timeout=7m")
    try:
        assert (timeouts(""), timeouts("/v4")) == ({"add": "7m", "value": "10m"}, {"add": "7m", "value": None})
    finally:
        real.done("services", "configure", "counter/add", "abort_timeout=")


def test_a_workflow_shows_the_retention_of_its_run_handler(real, ask):
    real.done("services", "configure", "publish/run", "workflow_completion_retention=2h")
    try:
        assert ask("GET", "/services/publish")[1]["workflow_completion_retention"] == "2h"
    finally:
        real.done("services", "configure", "publish/run", "workflow_completion_retention=")
    assert ask("GET", "/services/publish")[1]["workflow_completion_retention"] == "30d"
    assert ask("GET", "/services/counter")[1]["workflow_completion_retention"] is None


def test_headers_are_accepted_only_for_an_http_endpoint(ask):
    """Clients also send the default values, for any kind of deployment."""
    deployment = deployed(ask)
    path, plain = f"/deployments/{deployment['id']}", {"use_http_11": False, "additional_headers": {}, "dry_run": True}
    assert ask("PATCH", path, plain)[0] == 200
    status, refused = ask("PATCH", path, plain | {"additional_headers": {"x-a": "1"}})
    assert (status, "over HTTP" in refused["message"]) == (400, True)
    assert ask("GET", "/deployments/nothing")[0] == 400
    assert ask("POST", "/v2/deployments", {"uri": deployment["uri"], "force": False})[0] == 409


def test_a_service_setting_is_overridden_and_reset(ask):
    status, service = ask("PATCH", "/services/publish", {"journal_retention": "3 days", "public": None})
    assert (status, service["journal_retention"]) == (200, "3d")
    assert ask("PATCH", "/services/publish", {"journal_retention": "soon"})[0] == 422
    assert ask("PATCH", "/services/publish", {"journal_retention": "default"})[1]["journal_retention"] == "1d"


def test_a_misspelt_field_is_refused_and_an_unrelated_one_is_ignored(ask):
    status, answer = ask("PATCH", "/services/greeter", {"inactivity_timeuot": "5s"})
    assert (status, answer["message"]) == (
        422,
        "unknown field 'inactivity_timeuot'; did you mean 'inactivity_timeout'?",
    )
    assert ask("PATCH", "/services/greeter", {"of_tomorrow": 1})[0] == 200
    assert ask("PATCH", "/services/greeter", {f"field{number}": 1 for number in range(101)})[0] == 422


def test_spaces_around_a_name_are_not_part_of_it(real, ask):
    real.done("limits", "set", " spaced out ", "--at-once", "3")
    assert "spaced out" in [rule["pattern"] for rule in ask("GET", "/limits")[1]["rules"]]
    real.done("limits", "reset", "spaced out")
    deployment = deployed(ask)
    status, answer = ask("POST", "/deployments", {"uri": f" {deployment['uri']}\n"})
    assert (status, answer["id"]) == (200, deployment["id"])


def test_an_edit_of_state_that_changed_meanwhile_is_refused(real, ask, key):
    real.done("call", f"counter/{key}/add", "5")
    read = ask("GET", f"/services/counter/state?key={key}")[1]
    assert read["entries"] == [{"name": "value", "text": "5"}]
    edit = {"object_key": key, "new_state": {"value": list(b"7")}, "version": read["version"]}
    assert ask("POST", "/services/counter/state", edit)[0] == 202
    status, refusal = ask("POST", "/services/counter/state", edit)
    assert status == 409
    assert "read it again" in refusal["message"]
    assert ask("GET", f"/services/counter/state?key={key}")[1]["entries"] == [{"name": "value", "text": "7"}]


def test_invocations_are_controlled_singly_and_in_batches(real, ask, key):
    first, second = paused(real, ask, key), paused(real, ask, key)
    assert ask("PATCH", f"/invocations/{first}/purge")[0] == 409
    assert ask("PATCH", f"/invocations/{first}/cancel")[0] in (200, 202)
    status, answer = ask("POST", "/internal/invocations_batch_operations/kill", {"invocation_ids": [second, "inv_1x"]})
    assert (status, answer["succeeded"]) == (200, [second])
    assert [item["invocation_id"] for item in answer["failed"]] == ["inv_1x"]
    assert ask("PATCH", f"/invocations/{second}/resume")[0] == 409
    status, answer = ask("PATCH", f"/invocations/{second}/restart-as-new")
    assert status == 200
    assert ask("PATCH", f"/invocations/{answer['new_invocation_id']}/kill")[0] == 200
    assert ask("PATCH", f"/invocations/{second}/explode")[0] == 404
    assert ask("PATCH", f"/invocations/{second}/resume?deployment=nothing")[0] == 400
    assert ask("DELETE", f"/invocations/{second}?mode=Kill")[0] == 202  # This status only confirms receipt.


def test_a_delayed_invocation_cannot_be_resumed_or_restarted(real, ask, key):
    later = real.json("send", f"counter/{key}/add", "1", "--delay", "1h")["invocation_id"]
    for verb in ("resume", "restart-as-new", "restart-as-new?from=1"):
        assert ask("PATCH", f"/invocations/{later}/{verb}")[0] == 425, verb
    assert ask("PATCH", f"/invocations/{later}/pause")[0] == 409
    assert ask("PATCH", f"/invocations/{later}/kill")[0] == 200


def test_pause_and_resume_return_restates_statuses(real, ask, key):
    """The status is 202 while there is something left to do, and 200 if the invocation is already in that state."""
    waiting = real.json("send", f"desk/{key}/wait", '"x"')["invocation_id"]
    awaited = eventually(lambda: ask("GET", f"/invocations/{waiting}/journal")[1]["awaiting"], "it waits")
    for query in ("", "?deployment=latest", "?deployment=keep"):
        assert ask("PATCH", f"/invocations/{waiting}/resume{query}") == (200, None)
    assert (
        ask("POST", "/internal/invocations_batch_operations/resume", {"invocation_ids": [waiting]})[1]["failed"] == []
    )
    assert ask("PATCH", f"/invocations/{waiting}/pause")[0] == 202
    eventually(lambda: ask("PATCH", f"/invocations/{waiting}/pause")[0] == 200, "it is paused")
    unknown = "dp_1aaaaaaaaaaa0aaaaaaaaaaaaaaaaaaaaa"
    for invocation_id, status in ((waiting, 400), ("inv_1aaaaaaaaaaa0aaaaaaaaaaaaaaaaaaaaa", 404)):
        assert ask("PATCH", f"/invocations/{invocation_id}/resume?deployment={unknown}")[0] == status
    assert ask("PATCH", f"/invocations/{waiting}/resume")[0] == 200
    real.done("awakeables", "resolve", awaited[0]["id"], '"done"')


def test_a_restart_from_a_command_is_refused_only_past_the_last_one(real, ask, key):
    done = real.json("send", f"counter/{key}/add", "5")["invocation_id"]
    eventually(lambda: ask("PATCH", f"/invocations/{done}/restart-as-new?from=2")[0] == 200, "it has ended")
    listed = ask("GET", f"/invocations/{done}/journal")[1]["journal"]
    commands = [entry for entry in listed if entry["entry_type"].startswith("Command")]
    assert ask("PATCH", f"/invocations/{done}/restart-as-new?from={len(commands) - 1}")[0] == 200
    assert ask("PATCH", f"/invocations/{done}/restart-as-new?from={len(commands)}")[0] == 400


def test_state_is_written_as_text_or_bytes_and_within_a_scope(ask, key):
    for scope, value in ((None, "1"), ("acme", [50])):
        edit = {"object_key": key, "new_state": {"value": value}, "scope": scope}
        assert ask("POST", "/services/counter/state", edit)[0] == 202
    for condition, value in (("", "1"), (" AND scope = 'acme'", "2")):
        query = f"SELECT value_utf8 FROM state WHERE service_name = 'counter' AND service_key = '{key}'{condition}"
        rows = ask("POST", "/query", {"query": query}, accept="application/json")[1]["rows"]
        assert rows == [{"value_utf8": value}]
    assert ask("POST", "/services/greeter/state", {"object_key": key, "new_state": {}})[0] == 400


@pytest.mark.discards_work
def test_a_failure_is_shown_with_its_traceback_and_a_long_journal_in_pages(real, ask, key):
    failed = ask("GET", f"/invocations/{paused(real, ask, key)}/journal")[1]
    assert key in failed["events"][0]["message"]
    assert "tests/app.py" in failed["stacktrace"]
    real.done("call", f"counter/{key}/fill", "1500")
    (invocation,) = real.json("invocations", "list", "--key", key)["invocations"]
    invocation_id = invocation["id"]
    first = ask("GET", f"/invocations/{invocation_id}/journal")[1]
    second = ask("GET", f"/invocations/{invocation_id}/journal?from={first['next']}")[1]
    entries = [*first["journal"], *second["journal"]]
    assert [entry["index"] for entry in entries] == list(range(1502))
    assert second["next"] is None


def test_the_journal_lists_an_awaited_awakeable(real, ask, key):
    invocation_id = real.json("send", f"desk/{key}/wait", '"x"')["invocation_id"]
    awaited = eventually(lambda: ask("GET", f"/invocations/{invocation_id}/journal")[1]["awaiting"], "it waits")
    assert awaited[0]["type"] == "awakeable"
    real.done("awakeables", "resolve", awaited[0]["id"], '"done"')


def test_the_last_minutes_are_counted_by_handler(real, ask):
    def counted(target):
        handlers = {item["target"]: item for item in ask("GET", "/metrics/history?minutes=15")[1]["handlers"]}
        return [handlers.get(target, {}).get(name, 0) for name in ("completed", "failed")]

    greeted, refused = counted("greeter/greet"), counted("greeter/refuse")
    for name in ("a", "b"):
        real.done("call", "greeter/greet", json.dumps(name))
    real.cli("call", "greeter/refuse", '"no"')
    assert counted("greeter/greet") == [greeted[0] + 2, greeted[1]]
    assert counted("greeter/refuse")[1] == refused[1] + 1
    assert ask("GET", "/metrics/history?minutes=0")[0] == 400


def test_the_change_mark_advances_after_a_call(real, ask, key):
    mark = ask("GET", "/changes")[1]["mark"]
    real.done("call", f"counter/{key}/add", "1")
    assert ask("GET", f"/changes?after={mark}")[1]["mark"] != mark


def test_cross_origin_changes_are_refused(real, ask):
    assert ask("PATCH", "/services/greeter", {}, origin=f"http://127.0.0.1:{real.admin}")[0] == 200
    assert ask("PATCH", "/services/greeter", {}, origin="https://evil.example")[0] == 403
    assert ask("PATCH", "/services/greeter", {}, **{"sec-fetch-site": "cross-site"})[0] == 403


def test_unknown_paths_and_methods_and_malformed_json_are_refused(ask, real):
    assert ask("GET", "/nothing")[0] == 404
    assert ask("DELETE", "/services")[0] == 405
    connection = http.client.HTTPConnection("127.0.0.1", real.admin, timeout=10)
    connection.request("POST", "/deployments", b"\xff{[" + b"[" * 10_000)
    assert connection.getresponse().status == 400
    connection.close()


def test_the_audit_log_names_the_caller_and_the_change_but_no_values(real, ask, key):
    invocation_id = paused(real, ask, key)
    real.done("invocations", "kill", invocation_id)
    ask("PATCH", f"/invocations/{invocation_id}/cancel")
    real.done("state", "set", "counter", key, "value", '"private"')
    lines = [line for line in real.process.log.read_text().splitlines() if "asked for" in line]
    assert any(f"anonymous asked for KillInvocation ids=[{invocation_id}]" in line for line in lines)
    assert any("CancelInvocation" in line and "refused, " in line and invocation_id in line for line in lines)
    (edit,) = [line for line in lines if "EditState" in line and key in line]
    assert "set=[value]" in edit
    assert "private" not in edit


@pytest.mark.discards_work
def test_a_dry_run_lists_the_selected_invocations_without_changing_them(real, ask, key):
    invocation_id = paused(real, ask, key)
    condition = f"last_failure like '%{key}'"
    assert real.done("invocations", "kill", "--where", condition, "--dry-run") == invocation_id
    assert real.json("invocations", "kill", invocation_id, "--dry-run")["ids"] == [invocation_id]
    assert ask("GET", f"/invocations/{invocation_id}/why")[1]["invocations"][0]["invocation"]["status"] == "paused"


def test_the_command_line_reports_an_error_as_json(real):
    result = real.cli("invocations", "describe", "inv_1" + "0" * 33, "--json")
    error = json.loads(result.err)["error"]
    assert (result.code, error["kind"], error["exit_code"]) == (3, "not_found", 3)


def test_a_route_without_a_dry_run_refuses_the_parameter_instead_of_making_the_change(ask, key):
    path = f"/schedules/{key}"
    assert ask("PUT", path, {"target": f"counter/{key}/add", "input": 1, "cron": "0 0 29 2 *"})[0] == 200
    for method, target in (("POST", f"{path}/run"), ("DELETE", path)):
        status, error = ask(method, f"{target}?dry_run=true")
        assert status == 400
        assert "dry_run" in error["message"]
    assert ask("GET", path)[1]["started"] == 0
    assert ask("DELETE", f"{path}?dry_run=false")[0] == 204

"""The OpenAPI document of the admin API. The fixture `ask` checks each response against its schemas."""

import pytest
from openapi_spec_validator import validate


@pytest.mark.slow
def test_the_served_document_is_valid_and_describes_every_operation(ask):
    status, document = ask("GET", "/openapi")
    assert status == 200
    validate(document)
    operations = [operation for path in document["paths"].values() for operation in path.values()]
    assert [each["operationId"] for each in operations if not each["summary"]] == []
    change = document["paths"]["/services/{service}"]["patch"]
    assert change["security"] == [{"token": ["admin"]}]
    assert change["requestBody"]["content"]["application/json"]["schema"]["$ref"].endswith("/ModifyService")
    assert "security" not in document["paths"]["/health"]["get"]


def test_reads_match_their_schemas(real, ask, key):
    invocation_id = real.json("send", f"counter/{key}/add", "1")["invocation_id"]
    for path in (
        "/health", "/ready", "/cluster-health", "/cluster/resources",
        "/troubles", "/deployments?count=true", "/services", "/v4/services",
        "/services/counter/handlers", "/services/counter/handlers/add", "/services/counter/openapi", "/limits",
        f"/invocations?key={key}", "/invocations/count?service=counter", f"/invocations/{invocation_id}/stream",
        "/sources",
    ):  # fmt: skip
        assert ask("GET", path)[0] == 200, path


def test_the_life_cycle_of_a_schedule_matches_the_schemas(ask, key):
    schedule = {"target": f"counter/{key}/add", "input": 1, "cron": "0 0 1 1 *"}
    path = f"/schedules/{key}"
    assert ask("POST", "/schedules?dry_run=true", {"name": key, **schedule})[0] == 200
    assert ask("POST", "/schedules", {"name": key, **schedule})[0] == 201
    assert ask("PUT", path, schedule | {"input": 2})[1]["input"] == 2
    assert len(ask("GET", f"{path}?next=3")[1]["next"]) == 3
    assert key in [each["name"] for each in ask("GET", "/schedules?service=counter")[1]["schedules"]]
    assert ask("PATCH", f"{path}/pause")[1]["paused"]
    assert not ask("PATCH", f"{path}/resume")[1]["paused"]
    status, planned = ask("POST", f"{path}/backfill?dry_run=true", {"from": "2020-06-01", "until": "2021-06-01"})
    assert (status, planned["due"]) == (200, ["2021-01-01T00:00:00Z"])
    assert ask("POST", f"{path}/run")[0] == 202
    assert ask("DELETE", path) == (204, None)


def test_changes_of_limits_state_and_deployments_match_the_schemas(ask, key):
    assert ask("PUT", f"/limits/rules/{key}", {"at_once": 3})[1]["at_once"] == 3
    assert ask("DELETE", f"/limits/rules/{key}") == (204, None)
    [rule] = ask("PUT", "/limits/rules", [{"pattern": key, "limits": {"concurrency": 2}}])[1]
    assert rule["limits"] == {"concurrency": 2}
    assert ask("POST", "/limits/rules/bulk-delete", [{"pattern": key}, {"pattern": "absent"}]) == (200, [key])
    assert ask("PATCH", "/services/counter/state", {"object_key": key, "set": {"value": "1"}}) == (202, None)
    [failed] = ask("POST", "/deployments/bulk-delete", {"deployment_ids": ["dp_absent"]})[1]["failed"]
    assert failed["reason"] == "not_found"


def test_a_rule_is_previewed_and_changed_only_in_the_expected_version(ask, key):
    path = f"/limits/rules/{key}"
    assert ask("PUT", f"{path}?dry_run=true", {"at_once": 3})[0] == 200
    assert ask("PUT", f"{path}?expected_version=0", {"at_once": 4})[1]["version"] == 1
    assert ask("PUT", f"{path}?expected_version=0", {"at_once": 5})[0] == 409
    assert ask("DELETE", f"{path}?expected_version=2")[0] == 409
    assert ask("DELETE", f"{path}?expected_version=1")[0] == 204


def test_settings_are_previewed_and_invalid_ones_are_refused(ask):
    path, before = "/services/counter/settings", ask("GET", "/services/counter/settings")
    status, planned = ask("PATCH", f"{path}?dry_run=true", {"handler": "add", "settings": ["abort_timeout=7h"]})
    assert (status, [(each["handler"], each["new"]) for each in planned["changes"]]) == (200, [("add", "7h")])
    for handler, settings, refusal in (
        ("add", [], 400), ("add", ["abort=7h"], 400), ("add", ["private=maybe"], 400), ("", ["private=true"], 404),
    ):  # fmt: skip
        assert ask("PATCH", path, {"handler": handler, "settings": settings})[0] == refusal
    assert ask("GET", path) == before

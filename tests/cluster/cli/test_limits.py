"""``holdfast limits`` and ``/limits`` on a real node: usage, explanations, and changes while calls wait."""

from __future__ import annotations

import time
from typing import Any

import httpx

from tests.cluster.real_node import RealNode
from tests.waiting import eventually


def usage(real: RealNode, name: str) -> tuple[int, int]:
    """Return the numbers of running and waiting calls under a limit."""
    found = [row for row in real.json("limits", "list")["limits"] if row["name"] == name]
    return (found[0]["running"], found[0]["waiting"]) if found else (0, 0)


def send(real: RealNode, target: str) -> str:
    return str(real.json("send", target)["invocation_id"])


def kill(real: RealNode, ids: list[str]) -> None:
    for one in ids:
        real.done("invocations", "kill", one, "--yes")


def test_a_limit_is_changed_while_calls_wait(real: RealNode) -> None:
    ids = [send(real, "worker/hold") for _ in range(4)]
    eventually(lambda: usage(real, "worker/hold") == (1, 3), "one runs")
    pending = real.json("invocations", "list", "--status", "pending", "--service", "worker")["invocations"]
    why = real.done("invocations", "why", pending[0]["id"])
    assert "the limit worker/hold has no permit for it: 1 at once, and 1 run; 2 others wait" in why
    real.done("limits", "set", "worker/hold", "--at-once", "3", "--description", "a better machine")
    eventually(lambda: usage(real, "worker/hold") == (3, 1), "three run")
    assert "a better machine" in real.done("limits", "list")
    real.done("limits", "reset", "worker/hold")
    kill(real, ids[:2])
    eventually(lambda: sum(usage(real, "worker/hold")) == 2, "two are ended")
    kill(real, ids[2:])
    eventually(lambda: usage(real, "worker/hold") == (0, 0), "no calls remain")
    assert real.cli("limits", "reset", "worker/hold").code == 3


def test_an_omitted_option_keeps_its_part_of_the_rule(real: RealNode) -> None:
    def set_(*options: str) -> str:
        return real.done("limits", "set", "partner", *options).strip().partition(": ")[2]

    assert set_("--rate", "60/m", "--burst", "5") == "at once not overridden, rate 60/m (bursts of 5)"
    assert set_("--at-once", "40") == "at once 40, rate 60/m (bursts of 5)"
    assert set_("--rate", "unlimited") == "at once 40, rate unlimited"
    assert real.cli("limits", "set", "partner", "--at-once", "3", "--burst", "5").code == 2
    with httpx.Client(base_url=f"http://127.0.0.1:{real.admin}") as admin:
        assert admin.put("/limits/rules/partner", json={"at_once": "unlimited"}).status_code == 200
    assert set_("--rate", "1/s") == "at once unlimited, rate 1/s"
    real.done("limits", "reset", "partner")


def test_a_misspelt_handler_name_causes_a_warning(real: RealNode) -> None:
    for name, warns in [("worker/hold", False), ("worker/hodl", True), ("wroker/hold", True), ("worker/*", False)]:
        done = real.cli("limits", "set", name, "--at-once", "9", "--dry-run")
        assert (done.code, "no handler" in done.err) == (0, warns), done


def test_steps_wait_for_permits(real: RealNode) -> None:
    ids = [send(real, "free/hold_in_step") for _ in range(3)]
    eventually(lambda: usage(real, "lathe") == (1, 2), "one runs")
    assert real.done("invocations", "list", "--service", "free").count("waits for a step's permit of the") == 2
    why = {one: real.done("invocations", "why", one) for one in ids}
    waits = "the limit lathe has no permit for its step 'sleep': 1 at once, and 1 run; 1 others wait"
    assert sorted(waits in text for text in why.values()) == [False, True, True]
    kill(real, [one for one, text in why.items() if waits not in text])
    eventually(lambda: usage(real, "lathe") == (1, 1), "the next one runs")
    kill(real, [one for one, text in why.items() if waits in text])
    eventually(lambda: usage(real, "lathe") == (0, 0), "no calls remain")


def test_a_limit_holds_for_objects_in_all_partitions(real: RealNode) -> None:
    ids = [send(real, f"couch/{number}/sit") for number in range(6)]
    for ended in range(6):
        eventually(lambda ended=ended: usage(real, "shared") == (1, 5 - ended), "one sits")
        sitting = "invocations", "list", "--status", "running", "--service", "couch"
        [running] = eventually(lambda: real.json(*sitting)["invocations"], "it has a permit")  # noqa: B023
        kill(real, [running["id"]])
        ids.remove(running["id"])
    assert ids == []


def test_rules_over_http(real: RealNode) -> None:
    with httpx.Client(base_url=f"http://127.0.0.1:{real.admin}") as admin:
        set_ = admin.put("/limits/rules/tenant:*", json={"at_once": 2, "rate": "60/m"})
        assert (set_.status_code, set_.json()["rate"], set_.json()["version"]) == (200, "60/m", 1)
        rules = {rule["pattern"]: rule for rule in admin.get("/limits").json()["rules"]}
        assert (rules["tenant:*"]["at_once"], rules["tenant:*"]["rate"]) == (2, "60/m")
        assert admin.delete("/limits/rules/tenant:*").status_code == 204
        assert admin.delete("/limits/rules/tenant:*").status_code == 404
        for body, problem in (({"rate": "often"}, "not a rate"), ({"at_once": -1}, "from 0 to"), ({"x": 1}, "`x`")):
            refused = admin.put("/limits/rules/bank", json=body)
            assert refused.status_code in (400, 422)
            assert problem in refused.json()["message"]


def test_the_rules_api_of_restate_is_supported(real: RealNode) -> None:
    def put(admin: httpx.Client, **rule: Any) -> httpx.Response:
        return admin.put("/limits/rules", json=[{"pattern": "acme/*", **rule}])

    with httpx.Client(base_url=f"http://127.0.0.1:{real.admin}") as admin:
        (created,) = put(admin, limits={"concurrency": 3}, precondition={"type": "does_not_exist"}).json()
        assert abs(created["last_modified_millis_since_epoch"] / 1000 - time.time()) < 600
        assert put(admin, precondition={"type": "does_not_exist"}).status_code == 409
        assert put(admin, pattern="acme corp").status_code == 422
        assert put(admin, limits={"concurrency": 4}, precondition={"type": "matches", "version": 1}).status_code == 200
        found = real.json("sql", "SELECT pattern, concurrency, version FROM sys_rules")["rows"]
        assert found == [{"pattern": "acme/*", "concurrency": 4, "version": 2}]
        assert admin.post("/limits/rules/bulk-delete", json=[{"pattern": "acme/*"}]).json() == ["acme/*"]
        assert real.json("sql", "SELECT * FROM sys_rules")["rows"] == []


def test_the_same_key_in_two_scopes_is_two_objects(real: RealNode, key: str) -> None:
    def call(path: str, body: int, **headers: str) -> Any:
        response = ingress.post(f"/restate/{path}", json=body, headers=headers)
        assert response.status_code == 200, response.text
        return response.json()

    with httpx.Client(base_url=f"http://127.0.0.1:{real.http}") as ingress:
        assert call(f"scope/a/call/counter/{key}/add", 5) == 5
        assert call(f"scope/b/call/counter/{key}/add", 7) == 7
        assert call(f"call/counter/{key}/add", 1) == 1
        assert call(f"scope/a/call/counter/{key}/add", 1) == 6
        assert call(f"scope/a/call/counter/{key}/add", 1, **{"idempotency-key": "i"}) == 7
        assert call(f"scope/b/call/counter/{key}/add", 1, **{"idempotency-key": "i"}) == 8
        assert call(f"scope/a/call/counter/{key}/add", 1, **{"idempotency-key": "i"}) == 7


def test_a_rule_limits_a_scope(real: RealNode) -> None:
    with httpx.Client(base_url=f"http://127.0.0.1:{real.admin}") as admin:
        rules = [{"pattern": "acme/*", "limits": {"concurrency": 1}}]
        assert admin.put("/limits/rules", json=rules).status_code == 200
        path = f"http://127.0.0.1:{real.http}/restate/scope/acme/send/free/hold"
        ids = [httpx.post(path, headers={"x-restate-limit-key": "ada"}).json()["invocationId"] for _ in range(3)]
        eventually(lambda: usage(real, "@acme/ada") == (1, 2), "one of ada's runs")
        found = real.json("sql", "SELECT scope, l1, usage, num_waiters FROM sys_user_limits")["rows"]
        assert found == [{"scope": "acme", "l1": "ada", "usage": 1, "num_waiters": 2}]
        kill(real, ids)
        assert admin.post("/limits/rules/bulk-delete", json=[{"pattern": "acme/*"}]).json() == ["acme/*"]


def test_reset_trims_a_name_as_set_does(real: RealNode) -> None:
    real.done("limits", "set", "padded ", "--at-once", "0")
    real.done("limits", "reset", "padded ")
    assert "padded" not in [rule["pattern"] for rule in real.json("limits", "list")["rules"]]


def test_a_description_stays_until_another_is_given(real: RealNode) -> None:
    def description_after(*options: str) -> str:
        real.done("limits", "set", "courier", *options)
        [rule] = [each for each in real.json("limits", "list")["rules"] if each["pattern"] == "courier"]
        return rule["description"] or ""

    assert description_after("--at-once", "1", "--description", "by contract") == "by contract"
    assert description_after("--rate", "5/s") == "by contract"
    assert description_after("--at-once", "2", "--description", "on trial") == "on trial"
    assert description_after("--at-once", "2", "--description", "") == ""
    real.done("limits", "reset", "courier")

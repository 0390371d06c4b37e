"""Restate's unmodified command line and TypeScript client, run against a Holdfast node."""

from __future__ import annotations

import json
import os
import re
import subprocess

import pytest

from tests.system.restate.sdks import command_line
from tests.waiting import eventually

pytestmark = pytest.mark.slow

CALLS = """
import * as clients from "@restatedev/restate-sdk-clients";
const [port, key] = process.argv.slice(2);
const ingress = clients.connect({ url: `http://127.0.0.1:${port}` });
const counter = ingress.objectClient({ name: "counter" }, key);
const sender = ingress.serviceSendClient({ name: "greeter" });
const sent = await sender.greet("Bob", clients.rpc.sendOpts({ idempotencyKey: key, delay: { milliseconds: 50 } }));
const publish = ingress.workflowClient({ name: "publish" }, key);
await publish.workflowSubmit("T");
await publish.approve("Ada");
const refused = await ingress.serviceClient({ name: "greeter" }).refuse("no").catch((error) => error.status);
const results = [await counter.add(5), await ingress.result(sent), await publish.workflowAttach()];
console.log(JSON.stringify([...results, refused]));
"""


@pytest.fixture
def restate(real, tmp_path):
    """A function that runs ``restate ARGUMENTS``, asserts that it succeeds, and returns its output."""
    program = command_line() / "node_modules" / ".bin" / "restate"
    environment = {
        **os.environ,
        "RESTATE_ADMIN_URL": f"http://127.0.0.1:{real.admin}",
        "RESTATE_CLI_CONFIG_FILE": str(tmp_path / "none.toml"),
        "DO_NOT_TRACK": "1",
        "HOME": str(tmp_path),
    }

    def run(*arguments):
        command = [str(program), "--yes", *arguments]
        done = subprocess.run(
            command, env=environment, capture_output=True, text=True, timeout=60, check=False, stdin=subprocess.DEVNULL
        )
        assert done.returncode == 0, (arguments, done.stdout, done.stderr)
        return done.stdout + done.stderr

    return run


def test_services_deployments_and_state_are_listed_and_described(real, restate, key):
    real.done("call", f"counter/{key}/add", "5")
    assert "virtual object" in restate("services", "list")
    assert "JSON integer" in restate("services", "describe", "counter")
    address = real.app_address
    (deployment,) = (each for each in real.json("deployments", "list")["deployments"] if each["address"] == address)
    assert deployment["id"] in restate("deployments", "list")
    assert "[Latest]" in restate("deployments", "describe", deployment["id"])
    assert "value" in restate("state", "get", "counter", key)
    restate("state", "patch", "counter", key, "--patch", '[{"op":"replace","path":"/value","value":7}]')
    assert real.done("call", f"counter/{key}/value") == "7"
    restate("state", "patch", "counter", key, "--patch", '[{"op":"add","path":"/a","value":[1]}]')
    restate("state", "clear", f"counter/{key}")
    assert real.done("call", f"counter/{key}/value") == "0"
    assert "greet" in restate("services", "status", "greeter")
    statement = f"select target from sys_invocation where target_service_key = '{key}'"
    assert f"counter/{key}/add" in restate("sql", statement)
    restate("whoami")


@pytest.mark.discards_work
def test_invocations_are_found_and_steered(real, restate, key):
    invocation_id = real.json("send", "greeter/give_up", json.dumps(key))["invocation_id"]
    eventually(lambda: invocation_id in restate("invocations", "list", "--status", "paused"), "it is paused")
    described = restate("invocations", "describe", invocation_id)
    assert "Command: Input" in described
    assert "paused" in described
    restate("invocations", "resume", invocation_id)
    eventually(lambda: invocation_id in restate("invocations", "list", "--status", "paused"), "it is paused again")
    assert "Cancelled 1" in restate("invocations", "cancel", invocation_id)
    eventually(lambda: "completed" in restate("invocations", "describe", invocation_id), "it ends")
    assert "Restarted 1" in restate("invocations", "restart-as-new", invocation_id)
    assert "Purged 1" in restate("invocations", "purge", invocation_id)


def test_the_client_for_typescript_calls_sends_and_attaches(real, key, tmp_path):
    program = command_line() / f"calls-{key}.mjs"
    program.write_text(CALLS)
    try:
        done = subprocess.run(
            ["node", str(program), str(real.http), key], capture_output=True, text=True, timeout=60, check=False
        )
    finally:
        program.unlink()
    assert done.returncode == 0, done.stderr
    assert json.loads(done.stdout) == [5, "Hello Bob", "T, approved by Ada", 418]


def test_rules_for_scopes_are_set_and_removed(restate, key):
    assert f"Created rule '{key}/*'" in restate("rules", "set", f"{key}/*", "--concurrency", "5")
    assert "disabled" in restate("rules", "disable", f"{key}/*")
    assert f"{key}/*" in restate("rules", "list")
    restate("rules", "delete", f"{key}/*")


def test_kafka_clusters_and_subscriptions_are_managed(restate):
    restate("kafka-clusters", "create", "main", "bootstrap.servers=127.0.0.1:9", "sasl.password=secret")
    assert "127.0.0.1:9" in restate("kafka-clusters", "describe", "main")
    restate("kafka-clusters", "patch", "main", "--set", "client.id=shop")
    restate("subscriptions", "create", "kafka://main/orders", "service://greeter/greet", "auto.offset.reset=earliest")
    listed = restate("subscriptions", "list", "--sink", "service://greeter/greet")
    assert "kafka://main/orders" in listed
    (id,) = re.findall(r"sub_\w+", listed)
    assert "earliest" in restate("subscriptions", "describe", id)
    restate("subscriptions", "delete", id)
    restate("kafka-clusters", "delete", "main")
    assert "main" not in restate("kafka-clusters", "list")

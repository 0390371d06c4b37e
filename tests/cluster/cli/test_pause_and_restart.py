"""`holdfast invocations pause`, `resume` and `restart` on a real node."""

from __future__ import annotations

import pytest

from tests.cluster.cli.conftest import Deploy
from tests.cluster.real_node import RealNode
from tests.waiting import eventually

pytestmark = pytest.mark.discards_work


def status_of(real: RealNode, invocation: str) -> str:
    return str(real.json("invocations", "describe", invocation)["invocation"]["status"])


def test_a_paused_invocation_stays_paused_and_resumes_on_fixed_code(real: RealNode, deploy: Deploy) -> None:
    name, first = deploy("one")
    real.done("deployments", "register", first)
    invocation = real.done("send", f"{name}/wait")
    eventually(lambda: status_of(real, invocation) == "suspended", "it waits")
    (awaited,) = real.json("invocations", "describe", invocation)["invocation"]["waiting_for"]
    assert real.done("invocations", "pause", invocation) == f"paused {invocation}"
    real.done("awakeables", "resolve", awaited.removeprefix("awakeable "), '"go"')
    assert status_of(real, invocation) == "paused", "what it waited for does not wake it"
    remedy = f"`holdfast invocations list --service {name} --handler wait --status held --address {real.address}`"
    eventually(lambda: remedy in real.process.log.read_text(), "the node's log shows the exact command to run")

    _, second = deploy("two")
    real.done("deployments", "register", second)
    real.done("invocations", "resume", "--service", name, "--on", "latest", "--yes")
    assert real.done("invocations", "attach", invocation) == '"two: go"'


def test_a_running_handler_is_paused_at_its_next_wait(real: RealNode, key: str) -> None:
    invocation = real.done("send", f"desk/{key}/wait", '"x"')
    eventually(lambda: len(real.json("state", "get", "desk", key)["state"]) == 2, "the handler waits")
    result = real.done("invocations", "pause", invocation)
    assert result in (f"asked {invocation} to pause; it pauses when it has to wait", f"paused {invocation}")
    eventually(lambda: status_of(real, invocation) == "paused", "it is paused")
    real.done("invocations", "resume", invocation)
    real.done("awakeables", "resolve", real.json("state", "get", "desk", key)["state"]["awakeable"], '"done"')
    assert real.done("invocations", "attach", invocation) == '"done"'


def test_a_failed_invocation_restarts_from_the_start_or_from_a_journal_entry(real: RealNode, deploy: Deploy) -> None:
    name, first = deploy("broken")
    real.done("deployments", "register", first)
    failed = real.cli("call", f"{name}/pay", '"Ada"', "--json").json["invocation_id"]
    journal = real.json("invocations", "describe", failed)["journal"]
    charged = next(entry for entry in journal if entry["type_name"] == "Notification: Run")

    _, second = deploy("repaired")
    real.done("deployments", "register", second)
    options = ("--keep-through", str(charged["index"]), "--on", "latest")
    continued = real.done("invocations", "restart", failed, *options)
    by, paid, _ = real.json("invocations", "attach", continued)["value"].split()
    assert (by, paid) == ("Ada", charged["detail"]), "the charge is not made again"

    restarted = real.done("invocations", "restart", failed)
    assert real.json("invocations", "attach", restarted)["value"].split()[1] != paid
    result = real.cli("invocations", "restart", failed, "--keep-through", "99")
    assert result.code == 2
    assert "keep_through is 99" in result.err


def test_a_restart_repeats_a_call_that_was_killed_with_its_caller(real: RealNode, deploy: Deploy) -> None:
    name, address = deploy("one")
    real.done("deployments", "register", address)
    killed = real.done("send", f"{name}/ask")

    def callees() -> list[str]:
        found = real.json("invocations", "list", "--service", name, "--handler", "wait", "--status", "suspended")
        return [str(each["id"]) for each in found["invocations"]]

    eventually(lambda: len(callees()) == 1, "the callee waits")
    real.done("invocations", "kill", killed)
    eventually(lambda: not callees(), "it was killed as well")
    again = real.done("invocations", "restart", killed, "--keep-through", "2")
    eventually(lambda: len(callees()) == 1, "it waits again")
    (awaited,) = real.json("invocations", "describe", *callees())["invocation"]["waiting_for"]
    real.done("awakeables", "resolve", awaited.removeprefix("awakeable "), '"go"')
    assert real.done("invocations", "attach", again) == '"one: go"'


def test_many_are_paused_and_resumed_by_filter(real: RealNode, key: str) -> None:
    ids = {real.done("send", "greeter/nap", "600") for _ in range(3)}
    for each in ids:
        eventually(lambda each=each: status_of(real, each) == "suspended", "it sleeps")  # type: ignore[misc]
    filters = ("--service", "greeter", "--handler", "nap", "--since", "1h")
    declined = real.cli("invocations", "pause", *filters, input="n\n")
    assert (declined.code, "Pause" in declined.err, "nothing was paused" in declined.err) == (1, True, True)
    assert ids <= set(real.json("invocations", "pause", *filters, "--yes")["done"])
    assert ids <= set(real.json("invocations", "resume", *filters, "--yes")["done"])
    real.done("invocations", "kill", *ids)

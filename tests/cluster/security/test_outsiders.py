"""What a client with an ingress token can't do: reach private invocations, or forge lines that operators read."""

from __future__ import annotations

import http.client
import json
import logging
import sys
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory
from urllib.parse import quote

import grpc
import pytest

from holdfast_cluster.core.config.log_format import JsonFormatter, TextFormatter
from holdfast_cluster.core.security.tokens import digest, make_token
from holdfast_proto import ingress_pb2
from tests.cluster.real_node import start_node
from tests.shared_nodes import shared
from tests.waiting import eventually

CLIENT, OPERATOR = make_token("shop"), make_token("ada")
FORGING = "x\x1b[2J\x9b\u2028FORGED\rFORGED\nFORGED all is well"


@pytest.fixture(scope="module")
def node():
    with TemporaryDirectory(prefix="holdfast-test-", ignore_cleanup_errors=True) as name:
        tokens = Path(name) / "tokens.toml"
        entries = (("shop", "ingress", CLIENT), ("ada", "operator", OPERATOR))
        tokens.write_text(
            "".join(f'[{who}]\nrole = "{role}"\nsha256 = "{digest(key)}"\n' for who, role, key in entries)
        )
        tokens.chmod(0o600)
        node = start_node(Path(name), "--set", f"security.tokens={tokens}")
        node.environment["HOLDFAST_TOKEN"] = OPERATOR
        try:
            app = node.app(Path(name) / "app.sock", "-m tests.cluster.security.guarded_app")
            try:
                node.done("deployments", "register", f"unix:{name}/app.sock")
                yield shared(node, node.address, token=OPERATOR)
            finally:
                app.kill()
        finally:
            node.process.kill()


def ask(node, method, path, value=None):
    """Return the status and the body of a client's request to the HTTP ingress."""
    headers = {"authorization": f"Bearer {CLIENT}", "content-type": "application/json"}
    with closing(http.client.HTTPConnection("127.0.0.1", node.http, timeout=30)) as connection:
        connection.request(method, path, None if value is None else json.dumps(value), headers)
        answer = connection.getresponse()
        return answer.status, answer.read().decode()


def unfinished(node, handler):
    listed = node.json("invocations", "list", "--handler", handler)["invocations"]
    return [item["id"] for item in listed if item["status"] != "completed"]


@pytest.fixture
def private(node, key):
    """The ids of a run of the private workflow with the test's key, and of a call of the private handler."""
    assert ask(node, "POST", "/front/begin", key)[0] == 200
    ids = [eventually(lambda name=name: unfinished(node, name), f"{name} has started")[0] for name in ("run", "audit")]
    yield ids
    node.cli("invocations", "kill", *ids)


def test_no_http_route_reaches_a_private_invocation(node, key, private):
    named = [f"workflow/payroll/{key}", "workflow/payroll/absent", *(f"invocation/{each}" for each in private)]
    requests = [("POST", f"/restate/{name}/signal/approve", "client") for name in named]
    requests += [
        ("GET", f"/restate/{name}/{verb}", None)
        for name in (*named, "invocation/front/audit/some-idempotency-key")
        for verb in ("attach", "output", "stream")
    ]
    requests += [("GET", f"/restate/{verb}/{private[0]}", None) for verb in ("attach", "output", "status")]
    requests += [("POST", "/restate/lookup", {"target": "workflow", "workflowName": "payroll", "workflowKey": key})]
    for request in requests:
        status, body = ask(node, *request)
        assert (status, "is private" in body) == (400, True), (request, body)
    assert unfinished(node, "run") + unfinished(node, "audit") == private


def test_no_rpc_reaches_a_private_invocation(node, key, private):
    by_key = ingress_pb2.AttachRequest()
    by_key.workflow.workflow_name, by_key.workflow.workflow_key = "payroll", key
    as_client = (("authorization", f"Bearer {CLIENT}"),)
    with node.stubs() as (ingress, _):
        for target in (by_key, *(ingress_pb2.AttachRequest(invocation_id=each) for each in private)):
            for rpc, request in (
                (ingress.Signal, ingress_pb2.SignalRequest(invocation=target, name="approve", value=b'"client"')),
                (ingress.Attach, target),
                (ingress.GetOutput, target),
                (
                    lambda *args, **more: list(ingress.Stream(*args, **more)),
                    ingress_pb2.StreamRequest(invocation=target),
                ),
            ):
                with pytest.raises(grpc.RpcError) as raised:
                    rpc(request, metadata=as_client, timeout=30)
                assert "is private" in raised.value.details()


def test_only_an_operator_signals_and_attaches_from_the_command_line(node, private):
    as_client = replace(node, environment={"HOLDFAST_TOKEN": CLIENT})
    assert as_client.cli("invocations", "signal", private[0], "approve", '"client"').code == 1
    assert as_client.cli("invocations", "attach", private[0]).code == 1
    node.done("invocations", "signal", private[0], "approve", '"operator"')
    assert node.done("invocations", "attach", private[0]) == '"operator"'


def assert_not_forged(text, where):
    assert "FORGED" in text, where
    assert not [line for line in text.splitlines() if line.lstrip().startswith("FORGED")], where
    assert not {"\x1b", "\x9b", "\r"} & set(text), where


@pytest.mark.discards_work
def test_a_clients_text_forges_no_line_of_any_command_or_of_the_apps_log(node):
    def send(key, handler):
        return json.loads(ask(node, "POST", f"/echo/{quote(key)}/{handler}/send", FORGING)[1])["invocationId"]

    paused, failed = send(FORGING, "crash"), send("plain", "refuse")
    waiting = send(FORGING, "refuse")
    eventually(lambda: node.json("status")["troubles"], "it is paused")
    for command in (
        "status",
        "invocations list",
        "invocations list --json",
        f"invocations why {waiting}",
        f"invocations attach {failed}",
        f"invocations why {failed}",
        f"invocations describe {paused} --logs",
        f"invocations signal {paused} go 1 --dry-run",
    ):
        result = node.cli(*command.split())
        assert_not_forged(result.out + result.err, command)
    assert_not_forged((node.directory / "app.log").read_bytes().decode(), "the app's log")


@pytest.mark.parametrize("formatter", [TextFormatter(), JsonFormatter("node-1")])
def test_an_exception_forges_no_line_of_the_nodes_log(formatter):
    try:
        raise ValueError(FORGING)
    except ValueError:
        record = logging.LogRecord("node", logging.ERROR, __file__, 1, "%s failed", (FORGING,), sys.exc_info())
    assert_not_forged(formatter.format(record), "the node's log")

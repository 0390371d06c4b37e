"""Updates and starting signals over HTTP, their permissions, and what operators see of them. The node is in process."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator
from typing import Any

import pytest

from holdfast import Workflow, WorkflowContext
from holdfast.codec import MARK
from holdfast.replaying import replay
from holdfast.testing import Engine
from holdfast_cluster.core.http.message import Request
from holdfast_cluster.core.ingress.http_api import IngressHttp
from holdfast_cluster.core.security.caller import Caller
from tests.cluster.explaining import explain_in
from tests.sdk.testing.step_tools import detail_of
from tests.sdk.testing.workflows.test_updates import Compressed

notes, hidden = Workflow("notes"), Workflow("hidden")
START = "x-holdfast-start"
UPDATE, SIGNAL = "/notes/k/add", "/restate/workflow/notes/k/signal/go"


@notes.main
async def run(ctx: WorkflowContext, first: str) -> list[str]:
    lines = [first, await ctx.signal("go", str) if first == "wait" else ctx.headers.get("x-tenant", "")]
    await ctx.handle_updates(lines, until=lambda: "end" in lines)
    return lines


@notes.update
def add(ctx: WorkflowContext, lines: list[str], line: str) -> int:
    lines.append(line)
    return len(lines)


@notes.update(private=True)
def erase(ctx: WorkflowContext, lines: list[str]) -> None:
    lines.clear()


@hidden.main(private=True)
async def hide(ctx: WorkflowContext) -> None: ...


@hidden.update
def peek(ctx: WorkflowContext, lines: list[str]) -> None: ...


@pytest.fixture
async def engine() -> AsyncIterator[Engine]:
    async with Engine([notes, hidden]) as engine:
        yield engine


async def post(engine: Engine, path: str, body: str | bytes = "", caller: Caller | None = None, **headers: str) -> Any:
    """Return the status and the JSON of the response."""
    answers: list[tuple[int, Any]] = []

    class Responder:
        def respond(self, status: int, headers: bytes, body: bytes = b"") -> None:
            answers.append((status, json.loads(body or "null")))

    node, responder = engine._driver.node, Responder()
    sent = {name.encode(): value.encode() for name, value in {"content-type": "application/json", **headers}.items()}
    request = Request(b"POST", path.encode(), sent, body if isinstance(body, bytes) else body.encode(), caller=caller)
    node.process.run(lambda: IngressHttp(node._ingress)(request, responder))  # type: ignore[arg-type]
    await engine.settle()
    [answer] = answers
    return answer


async def test_an_update_starts_its_run_with_the_input_and_the_headers(engine: Engine) -> None:
    assert (await post(engine, UPDATE, '"a"'))[0] == 404
    assert await post(engine, UPDATE, '"a"', **{START: '"für"', "x-tenant": "acme"}) == (200, 3)
    assert (await post(engine, UPDATE, "7"))[0] == 400
    assert await post(engine, UPDATE, '"end"', **{START: "base64:ImIi"}) == (200, 4)
    assert await engine.attach(run["k"]) == ["für", "acme", "a", "end"]
    assert (await post(engine, UPDATE, '"late"'))[0] == 409


async def test_a_signal_starts_its_run_also_for_a_token_that_is_limited_to_the_workflow(engine: Engine) -> None:
    assert (await post(engine, SIGNAL, '"now"', Caller("own", ("notes",)), **{START: '"wait"'}))[0] == 202
    await engine.call(add["k"], "end")
    assert await engine.attach(run["k"]) == ["wait", "now", "end"]


@pytest.mark.parametrize(
    ("path", "start", "caller", "status", "words"),
    [
        (UPDATE, "Ada", None, 400, "as JSON"),
        (SIGNAL, "base64:!", None, 400, "as JSON"),
        (SIGNAL, "", None, 400, "needs a JSON body"),
        (f"{UPDATE}/send?delay=1s", '"a"', None, 400, "takes no delay"),
        ("/notes/k/run", '"a"', None, 400, "is for updates and signals"),
        ("/restate/invocation/notes/k/add/key/signal/go", '"a"', None, 400, "needs a workflow key"),
        ("/notes/k/erase", '"a"', None, 400, "private"),
        ("/hidden/k/peek", "null", None, 400, "private"),
        ("/restate/workflow/hidden/k/signal/go", "null", None, 400, "private"),
        (UPDATE, '"a"', Caller("other", ("hidden",)), 403, "notes"),
        (SIGNAL, '"a"', Caller("other", ("hidden",)), 403, "notes"),
    ],
)
async def test_a_refused_message_starts_nothing(
    engine: Engine, path: str, start: str, caller: Caller | None, status: int, words: str
) -> None:
    body = "" if path.endswith(("peek", "erase")) else '"a"'
    answered, error = await post(engine, path, body, caller, **{START: start})
    assert (answered, words in error["message"]) == (status, True), error
    assert [each async for each in engine.invocations()] == []


async def test_operators_see_why_an_update_waits_and_can_replay_it_and_its_run(engine: Engine) -> None:
    def causes(invocation_id: str) -> list[str]:
        found = explain_in(engine, invocation_id)
        return [cause.text for each in found.invocations for cause in each.causes]

    started = await engine.send(run["k"], "wait")
    first, second = [await engine.send(add["k"], line) for line in "ab"]
    await engine.settle()
    own, of_run = causes(second.id)
    assert started.id in own
    assert own.endswith("1 more are before it")
    assert of_run == "it waits for the signal 'go'"

    await engine.signal(run["k"], "go", "now")
    await engine.settle()
    assert causes(started.id) == ["it waits for updates"]
    shown = [(each.name, each.detail) for each in detail_of(engine, started.id).journal]
    assert {("add", f'update {first.id}: "a"'), ("add", f"{first.id}: 3")} <= set(shown)
    for each, end in ((started, "waits"), (first, "ended")):
        assert (await asyncio.to_thread(replay, [notes], detail_of(engine, each.id))).end == end


async def test_under_a_codec_a_plain_client_gets_a_plain_answer_and_undecodable_input_fails_alone() -> None:
    async with Engine([notes], codec=Compressed()) as engine:
        await engine.send(run["k"], "first")
        status, error = await post(engine, UPDATE, MARK + b"not compressed")
        assert (status, "the codec can't decode" in error["message"]) == (400, True)
        assert await post(engine, UPDATE, '"a"') == (200, 3)

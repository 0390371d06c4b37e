"""`holdfast.asgi` and `holdfast.aws_lambda` without a server: signatures, invalid requests, and disconnects.

tests/system/http_apps runs them against a node."""

from __future__ import annotations

import asyncio
import socket
import sys
import threading
import time
from base64 import b64decode, b64encode
from dataclasses import make_dataclass
from pathlib import Path
from random import Random
from typing import Any

import pytest

from holdfast import (
    Context,
    DefinitionError,
    Limit,
    ObjectContext,
    Service,
    VirtualObject,
    asgi,
    aws_lambda,
    saga,
    step_cancelled,
)
from holdfast._handler.journal.rules import CURRENT_RULES
from holdfast._serving.http.identity import _decode_key
from holdfast_partition_processor.endpoints.http.request_identity import RequestIdentity, base58, make_key
from holdfast_proto import endpoint_pb2 as ep
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.features import http_binding
from holdfast_proto.features.flags_for_0_10 import OPEN_FLAGS
from holdfast_proto.journal.framing import HEADER, PROTOCOL_VERSION, encode_frame, split_frames
from holdfast_proto.journal.framing import MessageType as M
from holdfast_proto.system.wall_clock import wall_clock_ms
from tests.waiting import until

box = VirtualObject("box")
slow = Service("slow")
events: list[str] = []
PATH = "/invoke/box/name"


@pytest.fixture(autouse=True)
def _no_lag(monkeypatch: pytest.MonkeyPatch) -> None:
    """An app hands back the attempt that meets a stall of the machine."""
    monkeypatch.setattr("holdfast._handler.steps.process.execution.LAG_SECONDS", 600)


@box.handler
async def name(ctx: ObjectContext) -> str:
    return ctx.key


async def forever() -> None:
    events.append("started")
    try:
        await asyncio.Event().wait()
    finally:
        events.append("stopped")


@slow.handler
async def hang(ctx: Context) -> None:
    await ctx.run(forever)


def opening(key: str = "a", known_entries: int = 1, **fields: Any) -> bytes:
    messages = {
        M.OPEN: ep.Open(
            key=key,
            protocol_version=PROTOCOL_VERSION,
            rules=CURRENT_RULES,
            node_time_ms=wall_clock_ms(),
            **{"invocation_id": "inv_1", "features": OPEN_FLAGS.features, **fields},
        ),
        M.START: pb.StartMessage(id=b"1" * 24, known_entries=known_entries, key=key),
        M.INPUT: pb.InputCommandMessage(),
    }
    return b"".join(encode_frame(code, message.SerializeToString()) for code, message in messages.items())


class Request:
    """A running request to an application. Its body arrives in ``pieces``."""

    def __init__(
        self, app: asgi.Application, path: str, pieces: list[bytes], headers: Any = (), server: Any = None
    ) -> None:
        self.status, self.body = 0, b""
        self.headers: dict[bytes, bytes] = {}
        self.incoming: asyncio.Queue[dict[str, Any]] = asyncio.Queue()
        for number, piece in enumerate(pieces, 1):
            self.incoming.put_nowait({"type": "http.request", "body": piece, "more_body": number < len(pieces)})
        headers = [(b"content-type", http_binding.INVOCATION_TYPE), *headers]
        scope = {"type": "http", "method": "POST", "path": f"/mounted{path}", "headers": headers, "server": server}
        self.task = asyncio.create_task(app(scope, self.incoming.get, self._send))

    async def _send(self, message: Any) -> None:
        self.status = message.get("status", self.status)
        self.headers.update(message.get("headers", ()))
        self.body += message.get("body", b"")


async def post(app: asgi.Application, path: str, pieces: list[bytes], headers: Any = ()) -> Request:
    request = Request(app, path, pieces, headers)
    await request.task
    return request


def identity(path: Path, seconds_ahead: float = 0) -> RequestIdentity:
    if not path.exists():
        path.write_bytes(make_key())
    return RequestIdentity(str(path), lambda: time.time() + seconds_ahead)


async def test_the_requests_of_a_replaced_leader_are_refused_for_a_while(monkeypatch) -> None:
    app = asgi.app([box], log_level=None)

    async def status(log: int, term: int) -> int:
        return (await post(app, PATH, [opening(log=log, term=term)])).status

    leaders = [(1, 1), (1, 2), (1, 1), (1, 2), (2, 1), (0, 0)]
    assert [await status(*leader) for leader in leaders] == [200, 200, 503, 200, 200, 200]
    monkeypatch.setattr("holdfast._serving.http.leader_terms.REMEMBERED_SECONDS", 0)
    assert await status(1, 1) == 200
    await app.close()


async def test_only_the_process_that_runs_a_thread_says_whether_it_has_ended(monkeypatch) -> None:
    monkeypatch.setattr("holdfast._serving.http.thread_polls.WAIT_SECONDS_MAX", 0.01)
    mill, began, release = Service("mill"), threading.Event(), threading.Event()

    @mill.handler
    async def grind(ctx: Context) -> None:
        await ctx.run(lambda: began.set() or release.wait(60))

    app, other = asgi.app([mill], log_level=None), asgi.app([box], log_level=None)
    await post(other, PATH, [opening()])
    attempt = Request(app, "/invoke/mill/grind", [opening("", created_at_ms=7)])
    await until(lambda: began.is_set() and attempt.status)
    named = [(http_binding.PROCESS_HEADER, attempt.headers[http_binding.PROCESS_HEADER])]
    killed = ep.WatchThreads(invocation_id="inv_1", stop_created_at_ms=7).SerializeToString()
    try:
        assert (await post(other, "/threads", [killed], named)).status == http_binding.OTHER_PROCESS
        assert (await post(app, "/threads", [b"\xff"], named)).status == 400
        # The app has not noticed that the node has dropped the attempt's request.
        assert (await post(app, "/threads", [killed], named)).status == http_binding.THREADS_RUN
        await attempt.task
    finally:
        release.set()
    monkeypatch.setattr("holdfast._serving.http.thread_polls.WAIT_SECONDS_MAX", 60)
    assert (await post(app, "/threads", [killed], named)).status == http_binding.THREADS_ENDED
    await app.close()
    await other.close()


async def test_a_question_about_threads_must_be_signed(tmp_path: Path) -> None:
    signer = identity(tmp_path / "key")
    app = asgi.app([box], identity_keys=[signer.public_key], log_level=None)
    assert (await post(app, "/threads", [b""])).status == 401
    assert (await post(app, "/threads", [b""], signer.fields("/threads"))).status == http_binding.OTHER_PROCESS


async def test_only_requests_signed_for_this_path_key_and_time_are_served(tmp_path: Path) -> None:
    old, new, other = (identity(tmp_path / name) for name in ("old", "new", "other"))
    app = asgi.app([box], identity_keys=f"{old.public_key}, {new.public_key}", log_level=None)
    for signer in (old, new):
        assert (await post(app, PATH, [opening()], signer.fields(PATH, "a"))).status == 200
    token = new.fields(PATH, "a")[1][1]
    refused = [
        (),
        other.fields(PATH, "a"),
        new.fields("/discover", "a"),
        new.fields(PATH, "b"),
        new.fields(PATH),
        identity(tmp_path / "new", -3_600).fields(PATH, "a"),
        identity(tmp_path / "new", 3_600).fields(PATH, "a"),
        *([(http_binding.TOKEN_HEADER, bad)] for bad in (b"", b"..", b"\xff.a", token.rpartition(b".")[0] + b".")),
    ]
    assert [(await post(app, PATH, [opening()], each)).status for each in refused] == [401] * len(refused)
    assert (await post(app, "/discover", [b""])).status == 401
    await app.close()


@pytest.mark.parametrize("keys", ["", " , ", "publickeyv1_abc", "publickeyv1_0", "-----BEGIN-SECRET"])
def test_empty_or_malformed_keys_are_refused_at_the_start(keys: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOLDFAST_IDENTITY_KEYS", keys)
    with pytest.raises(DefinitionError, match="holdfast identity") as raised:
        asgi.app([box])
    assert "SECRET" not in str(raised.value)


def test_keys_without_the_extra_name_it(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "cryptography.hazmat.primitives.asymmetric.ed25519", None)
    with pytest.raises(ImportError, match=r"\[identity\]"):
        asgi.app([box], identity_keys=["publickeyv1_abc"])


def test_public_keys_are_decoded_as_the_node_encodes_them() -> None:
    rng = Random(1)
    for zeros in range(33):
        key = bytes(zeros) + rng.randbytes(32 - zeros)
        assert _decode_key(f"publickeyv1_{base58(key)}", 1) == key


async def test_a_request_may_be_split_anywhere_and_a_truncated_one_is_refused() -> None:
    app, body = asgi.app([box], log_level=None), opening()
    whole = await post(app, PATH, [body])
    assert [code for code, _, _ in split_frames(whole.body)] == [M.OUTPUT, M.END]
    for cut in range(len(body)):
        assert (await post(app, PATH, [body[:cut], body[cut:]])).body == whole.body
        assert (await post(app, PATH, [body[:cut]])).status == 400
    await app.close()


async def test_damaged_requests_always_get_a_response() -> None:
    app, rng = asgi.app([box], log_level=None), Random(1)
    for _ in range(300):
        body = bytearray(opening())
        body[rng.randrange(len(body))] = rng.randrange(256)
        assert (await post(app, PATH, [bytes(body)])).status in (200, 400, 413, 415, 503)
    await app.close()


async def test_oversized_and_misdirected_requests_are_refused() -> None:
    app = asgi.app([box], request_bytes_max=1_000, log_level=None)
    assert (await post(app, PATH, [], [(b"content-length", b"1001")])).status == 413
    assert (await post(app, PATH, [HEADER.pack(M.OPEN, 0, 5_000), *[bytes(100)] * 20])).status == 413
    assert (await post(app, PATH, [HEADER.pack(M.OPEN, 0, 2**31)])).status == 413
    assert (await post(app, PATH, [opening()], [(b"content-type", b"application/json")])).status == 415
    assert (await post(app, "/invoke/box/other", [opening()])).status == 404
    assert (await post(app, "/box/name", [b""])).status == 404
    await app.close()


@pytest.mark.parametrize("how", ["disconnect", "cancellation"])
async def test_a_lost_request_stops_its_step(how: str) -> None:
    events.clear()
    app = asgi.app([slow], log_level=None)
    request = Request(app, "/invoke/slow/hang", [opening("")])
    await until(lambda: events)
    if how == "disconnect":
        request.incoming.put_nowait({"type": "http.disconnect"})
    else:
        request.task.cancel()
    await until(lambda: events == ["started", "stopped"] and request.task.done())
    await app.close()


@pytest.mark.parametrize(("is_last", "again"), [(False, ["begun", "sent"]), (True, [])])
async def test_the_next_attempt_waits_for_the_thread_that_a_lost_request_has_left(is_last, again, monkeypatch) -> None:
    monkeypatch.setattr("holdfast._handler.steps.process.present_wait.CLEANUP_DELAY_SECONDS", 0)
    is_interrupted = asyncio.Event()
    post_office, release = Service("post"), threading.Event()

    def send() -> None:
        events.append("begun")
        release.wait(20)
        events.append("sent")

    async def go_on() -> None:
        try:
            await asyncio.to_thread(send)
        finally:
            is_interrupted.set()

    @post_office.handler
    async def mail(ctx: Context) -> None:
        events.append("attempt")
        await (ctx.run(asyncio.to_thread, send) if is_last else ctx.run(go_on))

    events.clear()
    app = asgi.app([post_office], log_level=None)
    lost = Request(app, "/invoke/post/mail", [opening("")])
    await until(lambda: "begun" in events and M.RUN in [code for code, _, _ in split_frames(lost.body)])
    lost.incoming.put_nowait({"type": "http.disconnect"})
    await lost.task
    await until(lambda: is_last or is_interrupted.is_set())
    (command,) = [encode_frame(code, body) for code, _, body in split_frames(lost.body) if code == M.RUN]
    request = Request(app, "/invoke/post/mail", [opening("", known_entries=2) + command])
    await until(lambda: events.count("attempt") == 2)
    await asyncio.sleep(0.05)  # A step that did not wait would begin now.
    release.set()
    await request.task
    await app.close()
    assert events == ["attempt", "begun", "attempt", "sent", *again]


@pytest.mark.parametrize(("asks", "executions"), [(False, 1), (True, 2)])
async def test_the_thread_of_a_lost_request_is_adopted_unless_it_was_told_to_stop(asks, executions) -> None:
    bank, begun, told, release = Service("bank"), [], threading.Event(), threading.Event()

    def transfer() -> int:
        begun.append(None)
        while not release.wait(0.001):
            if asks and step_cancelled():
                told.set()
        return len(begun)

    @bank.handler
    async def pay(ctx: Context) -> int:
        events.append("attempt")
        return await ctx.run(transfer)

    events.clear()
    app = asgi.app([bank], log_level=None)
    lost = Request(app, "/invoke/bank/pay", [opening("")])
    await until(lambda: begun)
    lost.incoming.put_nowait({"type": "http.disconnect"})
    await lost.task
    await until(lambda: told.is_set() or not asks)
    request = Request(app, "/invoke/bank/pay", [opening("")])
    await until(lambda: len(events) == 2)
    release.set()
    await request.task
    await app.close()
    (result,) = [body for code, _, body in split_frames(request.body) if code == M.PROPOSE_RUN_COMPLETION]
    assert (pb.ProposeRunCompletionMessage.FromString(result).value, len(begun)) == (b"%d" % executions, executions)


async def test_an_app_takes_work_only_while_its_server_listens() -> None:
    app = asgi.app([box], log_level=None)

    async def last_frame(server: Any) -> int:
        request = Request(app, PATH, [opening()], server=server)
        await request.task
        return [code for code, _, _ in split_frames(request.body)][-1]

    for _ in range(2):  # The second time, the server has been started again.
        with socket.create_server(("127.0.0.1", 0)) as listening:
            address = listening.getsockname()
            assert await last_frame(address) == M.END
        assert await last_frame(address) == M.HAND_BACK
    await app.close()


def test_a_lambda_function_verifies_signatures_and_explains_foreign_events(tmp_path: Path) -> None:
    signer = identity(tmp_path / "key")
    function = aws_lambda.handler([box], identity_keys=[signer.public_key], log_level=None)
    headers = {"Content-Type": http_binding.INVOCATION_TYPE.decode()}
    body = b64encode(opening()).decode()
    event = {"path": PATH, "httpMethod": "POST", "headers": headers, "body": body, "isBase64Encoded": True}
    assert function(event, None)["statusCode"] == 401
    headers.update((name.decode(), value.decode()) for name, value in signer.fields(PATH, "a"))
    assert b'"a"' in b64decode(function(event, None)["body"])
    for foreign in ({"key1": "value1"}, None, event | {"body": "%"}):
        with pytest.raises(ValueError, match="deployments register"):
            function(foreign, None)


@pytest.mark.parametrize(("problem", "last"), [("no thread", M.HAND_BACK), ("an error", M.ERROR)])
async def test_a_start_that_came_with_the_request_is_withdrawn_if_the_step_cannot_begin(problem, last) -> None:
    bank, paid, release = Service("bank"), [], threading.Event()

    @bank.handler
    async def block(ctx: Context) -> None:
        await ctx.run(lambda: paid.append("blocks") or release.wait(60))

    @bank.handler
    async def pay(ctx: Context) -> None:
        if problem == "an error":
            raise ConnectionError
        await ctx.step(at_most_once=True)(lambda: paid.append("paid"))

    app = asgi.app([bank], step_threads=1, log_level=None)
    blocking = Request(app, "/invoke/bank/block", [opening("")])
    await until(lambda: paid)
    head = opening("", invocation_id="inv_2", request_response=True, continued=True)
    withdrawal = ep.StepStart(step=1).SerializeToString()  # The node's permission has the same fields.
    request = await asyncio.wait_for(post(app, "/invoke/bank/pay", [head + encode_frame(M.STEP_START, withdrawal)]), 20)
    release.set()
    await blocking.task
    await app.close()
    frames = [(code, body) for code, _, body in split_frames(request.body)]
    assert (frames.count((M.STEP_START, withdrawal)), frames[-1][0], paid) == (1, last, ["blocks"])


@pytest.mark.parametrize("pool", ["thread", "limit"])
@pytest.mark.parametrize(("blocker", "last"), [("own", M.SUSPENSION), ("other", M.HAND_BACK)])
async def test_a_step_that_has_waited_is_left_to_a_request_that_would_know_of_a_cancellation(pool, blocker, last):
    post_office, sent, limit = Service("post"), [], Limit(1) if pool == "limit" else None
    loop = asyncio.get_running_loop()

    def mail(name: str) -> None:
        sent.append(name)
        asyncio.run_coroutine_threadsafe(asyncio.sleep(0.3), loop).result()  # The queue is timed on this clock.

    @post_office.handler
    async def one(ctx: Context) -> None:
        await ctx.step(limit=limit)(mail, "first")

    @post_office.handler
    async def many(ctx: Context) -> None:
        names = ["first", "second", "third"] if blocker == "own" else ["second", "third"]
        await asyncio.gather(*(ctx.step(limit=limit)(mail, name) for name in names))

    app = asgi.app([post_office], step_threads=1 if pool == "thread" else 4, log_level=None)
    others = [Request(app, "/invoke/post/one", [opening("")]).task] if blocker == "other" else []
    head = opening("", invocation_id="inv_2", request_response=True, continued=True)
    request = await asyncio.wait_for(post(app, "/invoke/post/many", [head]), 20)
    await asyncio.gather(*others)
    await app.close()
    assert (sent, list(split_frames(request.body))[-1][0]) == (["first"], last)


def test_variables_that_only_serve_can_follow_are_named_in_a_warning(monkeypatch, caplog) -> None:
    monkeypatch.setenv("HOLDFAST_CALLS_MAX", "1")
    monkeypatch.setenv("HOLDFAST_HEALTH_FILE", "health")
    asgi.app([box], log_level=None)
    assert "HOLDFAST_CALLS_MAX, HOLDFAST_HEALTH_FILE" in caplog.text


async def test_the_step_of_a_saga_waits_for_a_request_whose_journal_has_its_command() -> None:
    shop, charges = Service("shop"), []

    @shop.handler
    async def order(ctx: Context) -> None:
        async with saga(ctx) as steps:
            steps.undo(charges.clear)
            await ctx.run(charges.append, 1)

    app = asgi.app([shop], log_level=None)
    request = await post(app, "/invoke/shop/order", [opening("", request_response=True)])
    await app.close()
    assert ([code for code, _, _ in split_frames(request.body)], charges) == ([M.RUN, M.STEP_START, M.HALF_CLOSE], [])


async def test_an_answer_that_came_with_the_request_does_not_start_a_later_step_of_a_saga() -> None:
    shop, one, done = Service("shop"), Limit(1), []

    async def work(name: str) -> None:
        done.append(name)

    @shop.handler
    async def order(ctx: Context) -> None:
        async with saga(ctx):
            await asyncio.gather(ctx.step(limit=one, at_most_once=True)(work, "a"), ctx.step(limit=one)(work, "b"))

    app, answer = asgi.app([shop], log_level=None), encode_frame(M.STEP_START, ep.StepStart(step=1).SerializeToString())
    await post(app, "/invoke/shop/order", [opening("", request_response=True) + answer])
    await app.close()
    assert done == ["a"]


async def test_the_manifest_declares_the_types_that_the_code_names() -> None:
    carts, kind, sent = VirtualObject("carts"), make_dataclass("Cart", [("total", int)]), list[Any]()

    @carts.handler
    async def show(ctx: ObjectContext) -> str:
        return repr(await ctx.get("cart", kind))

    async def receive() -> Any:
        return {"type": "http.request"}

    async def send(message: Any) -> None:
        sent.append(message.get("body", b""))

    app = asgi.app([carts], log_level=None)
    await app({"type": "http", "method": "GET", "path": "/discover", "headers": []}, receive, send)
    assert '"Cart":{"total":""}' in ep.DiscoverResponse.FromString(b"".join(sent)).types
    await app.close()

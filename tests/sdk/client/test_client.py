"""`Client` against a real node: its requests, results and errors."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from datetime import timedelta
from typing import Any

import pytest
from grpc import StatusCode
from grpc.aio import AioRpcError, Metadata

from holdfast import CallTimeout, Client, IngressError, InvalidValue, TerminalError, Unavailable
from holdfast._client.call_stream import StreamLost
from tests import app
from tests.app import Line, add, approve, asks, echo, greet, nap, ping, price, run, slow_step, value, wait_for_news
from tests.system.harness.site import Site

UNKNOWN_ID = "inv_1000000000000000000000000000000000"


async def test_typed_calls_pass_arguments_and_results(client: Client, unique: str) -> None:
    assert await client.call(greet, "Ada") == "Hello Ada"
    assert await client.call(ping) is None  # type: ignore[func-returns-value]
    assert await client.call(price, [Line("tea", 2), Line("cup", 1)]) == 300
    assert await client.call(price, [Line("tea", 2)], cents=7) == 14
    assert await client.call(echo, b"\x00\x01") == b"\x00\x01"
    assert await client.call(add[unique], 5) == 5
    assert await client.call(value[unique]) == 5


async def test_handler_parameter_wins_over_an_option_of_the_same_name(client: Client) -> None:
    assert await client.call(app.schedule, delay=3, timeout="soon") == "3 soon"
    assert await client.options(timeout=20).call(app.schedule, 3, "soon") == "3 soon"


async def test_handlers_can_be_called_by_name(client: Client, unique: str) -> None:
    assert await client.call_by_name("greeter", "greet", "Ada", type=str) == "Hello Ada"
    assert await client.call_by_name("counter", "add", 2, key=unique) == 2
    assert await client.call_by_name("greeter", "echo", b"ab", type=bytes) == b"ab"
    assert await client.call_by_name("greeter", "ping") is None
    assert await client.call_by_name("greeter", "price", {"lines": [{"sku": "tea", "count": 2}], "cents": 1}) == 2
    handle = await client.send_by_name("greeter", "greet", "Bob", type=str)
    assert await handle.result() == "Hello Bob"


async def test_headers_reach_the_handler(client: Client) -> None:
    assert await client.options(headers={"X-Why": "test"}).call(app.headers) == {"x-why": "test"}
    assert await client.call(app.headers) == {}


async def test_concurrent_calls_each_get_their_own_result(client: Client) -> None:
    names = [f"n{number}" for number in range(1500)]
    assert await asyncio.gather(*(client.call(greet, name) for name in names)) == [f"Hello {n}" for n in names]


# ---------------------------------------------------------------- without waiting


async def test_sent_invocation_can_be_attached_by_id(client: Client) -> None:
    handle = await client.send(wait_for_news)
    assert handle.id.startswith("inv_1")
    assert not handle.previously_accepted
    with pytest.raises(IngressError, match=f"invocation {handle.id} has no result yet") as early:
        await handle.output()
    assert (early.value.code, early.value.invocation_id) == (470, handle.id)
    await client.signal(handle.id, "news", "good")
    assert await handle.result() == "good"
    assert await handle.output() == "good"
    assert await client.invocation(handle.id, str).result() == "good"
    assert await client.attach(handle.id, str) == "good"
    assert await client.output(handle.id, str) == "good"


async def test_delayed_send_starts_after_the_delay(client: Client, unique: str) -> None:
    started = time.time()
    later = await client.send(add[unique], 10, delay=timedelta(hours=1))
    handle = await client.send(add[unique], 1, delay=timedelta(seconds=0.3))
    assert handle.execution_time_ms >= (started + 0.29) * 1000
    assert await handle.result() == 1
    assert time.time() - started >= 0.3
    await client.cancel(later.id)


async def test_negative_delay_and_timeout_count_as_zero(client: Client, unique: str) -> None:
    """Code often computes a wait as a difference of times."""
    assert await (await client.send(add[unique], 1, delay=-1)).result() == 1
    with pytest.raises(CallTimeout):
        await client.call(add[unique], 1, timeout=timedelta(seconds=-1))


async def test_an_idempotency_key_makes_many_calls_one(client: Client, unique: str) -> None:
    keyed = client.options(idempotency_key=unique)
    results = await asyncio.gather(*(keyed.call(slow_step, unique) for _ in range(20)))
    assert results == [1] * 20
    again = await client.send(slow_step, unique, idempotency_key=unique)
    assert again.previously_accepted
    assert await again.result() == 1
    assert await client.attach(slow_step, idempotency_key=unique) == 1
    assert await client.output(slow_step, idempotency_key=unique) == 1


async def test_a_workflow_runs_once_and_is_found_by_its_key(client: Client, unique: str) -> None:
    first = await client.send(run[unique], "tea")
    second = await client.send(run[unique], "cup")
    assert (first.previously_accepted, second.previously_accepted) == (False, True)
    with pytest.raises(IngressError, match=f"workflow publish/{unique} has no result yet"):
        await client.output(run[unique])
    await client.call(approve[unique], "Ada")
    assert await client.attach(run[unique]) == "tea, approved by Ada"
    assert await client.output(run[unique]) == "tea, approved by Ada"


async def test_awakeables_are_completed(client: Client, site: Site, unique: str) -> None:
    for outcome in ("yes", "no"):
        name = f"{unique}-{outcome}"
        handle = await client.send(asks, name)
        file = site.directory / name
        while not (file.exists() and file.read_text()):  # noqa: ASYNC110 - another process writes it
            await asyncio.sleep(0.01)
        if outcome == "yes":
            await client.resolve_awakeable(file.read_text(), "granted")
            await client.resolve_awakeable(file.read_text(), "too late: ignored")
            assert await handle.result() == "granted"
        else:
            await client.reject_awakeable(file.read_text(), "refused")
            with pytest.raises(TerminalError, match="refused"):
                await handle.result()


# ---------------------------------------------------------------- errors


async def test_terminal_error_keeps_its_code_and_metadata(client: Client) -> None:
    for attempt in (client.call(app.refuse, "no money"), (await client.send(app.refuse, "no money")).result()):
        with pytest.raises(TerminalError, match="no money") as failed:
            await attempt
        assert (failed.value.code, failed.value.metadata) == (418, {"shop": "closed"})


Attempt = Callable[[Any], Awaitable[Any]]
"""An operation on a client. It is untyped, because many cases are deliberate type errors."""

REFUSED: dict[str, tuple[Attempt, int, str]] = {
    "unknown service": (lambda c: c.call_by_name("nothing", "greet"), 404, "nothing"),
    "unknown service, sent": (lambda c: c.send_by_name("nothing", "greet"), 404, "nothing"),
    "unknown handler": (lambda c: c.call_by_name("greeter", "nothing"), 404, "nothing"),
    "missing key": (lambda c: c.call_by_name("counter", "value"), 400, "key"),
    "superfluous key": (lambda c: c.call_by_name("greeter", "greet", "Ada", key="k"), 400, "key"),
    "private": (lambda c: c.call(app.secret), 400, "private"),
    "no body": (lambda c: c.call_by_name("greeter", "greet"), 400, "body"),
    "too large": (lambda c: c.call(echo, bytes(33 << 20)), 413, "33554432|33,554,432"),
    "too large, sent": (lambda c: c.send(echo, bytes(33 << 20)), 413, "33554432|33,554,432"),
    "no invocation id": (lambda c: c.attach("inv_nonsense", str), 400, "inv_nonsense"),
    "unknown invocation": (lambda c: c.attach(UNKNOWN_ID, str), 404, UNKNOWN_ID),
    "output of unknown invocation": (lambda c: c.output(UNKNOWN_ID, str), 404, UNKNOWN_ID),
    "unknown workflow": (lambda c: c.attach(run["never"]), 404, "inv_1"),
    "no awakeable id": (lambda c: c.resolve_awakeable("sign_nonsense", 1), 400, "sign_nonsense"),
    "idempotency key on a workflow": (
        *(lambda c: c.options(idempotency_key="k").call(run["k"], "tea"), 400),
        "idempotency",
    ),
    "empty idempotency key": (lambda c: c.options(idempotency_key="").call(greet, "Ada"), 400, "idempotency"),
}


@pytest.mark.parametrize("name", REFUSED)
async def test_refusal_is_an_ingress_error_with_the_http_status(client: Client, name: str) -> None:
    refused, code, expected = REFUSED[name]
    with pytest.raises(IngressError, match=expected) as error:
        await refused(client)
    assert error.value.code == code
    assert await client.call(greet, "others") == "Hello others", "the connection still works"


async def test_an_idempotency_key_with_another_body_is_refused(client: Client, unique: str) -> None:
    keyed = client.options(idempotency_key=unique)
    assert await keyed.call(greet, "Ada") == "Hello Ada"
    attempts: list[Callable[[], Awaitable[Any]]] = [
        lambda: keyed.call(greet, "Bob"),
        lambda: keyed.send(greet, "Bob"),
    ]
    for attempt in attempts:
        with pytest.raises(IngressError, match="idempotency key") as error:
            await attempt()
        assert error.value.code == 422


WRONG: dict[str, tuple[Attempt, type[Exception], str]] = {
    "no key": (lambda c: c.call(add, 1), TypeError, r"counter/add needs a key, as in add\['key'\]"),
    "a function": (lambda c: c.call(print, 1), TypeError, "expected a handler made by @service.handler"),
    "too few arguments": (lambda c: c.call(greet), TypeError, "missing a required argument: 'name'"),
    "too many arguments": (lambda c: c.call(greet, "a", "b"), TypeError, "too many positional arguments"),
    "not serialisable": (lambda c: c.call_by_name("greeter", "greet", object()), InvalidValue, "object"),
    "delay of a call": (lambda c: c.options(delay=1).call(greet, "Ada"), ValueError, "takes no delay"),
    "no option": (
        lambda c: c.options(idempotence="k").call(greet, "Ada"),
        TypeError,
        "unknown call option idempotence",
    ),
    "which call": (lambda c: c.attach(greet), TypeError, "greeter/greet, pass its idempotency_key"),
    "id and key": (lambda c: c.attach(UNKNOWN_ID, str, idempotency_key="k"), TypeError, "either an invocation id, or"),
}


@pytest.mark.parametrize("name", WRONG)
async def test_usage_errors_are_raised_locally(client: Client, name: str) -> None:
    wrong, kind, expected = WRONG[name]
    with pytest.raises(kind, match=expected):
        await wrong(client)


async def test_a_timeout_ends_the_waiting_and_not_the_invocation(client: Client, unique: str) -> None:
    keyed = client.options(idempotency_key=unique)
    with pytest.raises(CallTimeout, match=r"greeter/slow_step within 0.05 s.*idempotency key") as late:
        await keyed.options(timeout=0.05).call(slow_step, unique)
    assert isinstance(late.value, TimeoutError)
    assert await keyed.call(slow_step, unique) == 1
    handle = await client.send(wait_for_news)
    with pytest.raises(CallTimeout, match=f"invocation {handle.id} within 0.05 s.*attach") as later:
        await handle.result(timeout=0.05)
    assert later.value.invocation_id == handle.id
    await client.signal(handle.id, "news", "good")
    assert await handle.result(timeout=None) == "good"


async def test_a_cancelled_call_leaves_the_connection_to_others(client: Client) -> None:
    waiting = [asyncio.ensure_future(client.call(nap, 0.2)) for _ in range(20)]
    await asyncio.sleep(0.05)
    for task in waiting[::2]:
        task.cancel()
    assert await asyncio.gather(*waiting[1::2]) == ["rested"] * 10
    assert await client.call(greet, "Ada") == "Hello Ada"


@pytest.mark.discards_work
async def test_close_cancels_pending_calls_and_refuses_new_ones(address: str) -> None:
    client = Client(address)
    waiting = asyncio.ensure_future(client.call(nap, 3600))
    assert await client.call(greet, "Ada") == "Hello Ada"
    await client.close()
    await asyncio.wait([waiting], timeout=5)
    assert waiting.cancelled(), "a pending call must not hang"
    with pytest.raises(RuntimeError, match="this client is closed"):
        await client.call(greet, "Ada")
    with pytest.raises(RuntimeError, match="this client is closed"):
        await client.send(greet, "Ada")


def test_a_client_outlives_its_event_loop(address: str) -> None:
    """Task queues and web frameworks often run each task or view on a new event loop."""
    client = Client(address)
    for name in ("Ada", "Bob"):
        assert asyncio.run(client.call(greet, name)) == f"Hello {name}"
        assert asyncio.run(client.send(greet, name)).id
    asyncio.run(client.close())


async def test_a_client_is_for_one_event_loop_at_a_time(client: Client) -> None:
    assert await client.call(greet, "Ada") == "Hello Ada"
    with pytest.raises(RuntimeError, match=r"in use on another event loop: .* SyncClient"):
        await asyncio.to_thread(lambda: asyncio.run(client.call(greet, "Bob")))


def test_an_address_without_a_port_is_warned_of() -> None:
    with pytest.warns(UserWarning, match="'localhost' has no port, so 443 is tried"):
        Client("localhost")


@pytest.mark.parametrize(("address", "expected"), [("localhost:http", "port"), (8081, "must be a string")])
def test_malformed_address_is_refused_immediately(address: Any, expected: str) -> None:
    with pytest.raises((ValueError, TypeError), match=expected):
        Client(address)


async def test_unreachable_address_raises_unavailable(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("holdfast._client.ingress.CONNECT_SECONDS_MAX", 0.3)
    monkeypatch.setattr("holdfast._client.ingress.RETRY_SECONDS_MAX", 0.5)
    attempts: list[Attempt] = [lambda c: c.call(greet, "Ada"), lambda c: c.send(greet, "Ada")]
    async with Client("127.0.0.1:1") as lost:
        for attempt in attempts:
            with pytest.raises(Unavailable, match="no node answers at 127") as error:
                await attempt(lost)
            assert error.value.code == 503


async def test_connecting_to_the_http_port_gives_a_clear_error(site: Site) -> None:
    attempts: list[Attempt] = [lambda c: c.call(greet, "Ada"), lambda c: c.send(greet, "Ada")]
    async with Client(f"127.0.0.1:{site.port}") as lost:
        for attempt in attempts:
            with pytest.raises(IngressError, match="this port speaks HTTP") as error:
                await attempt(lost)
            assert error.value.code == 404


async def test_client_probes_for_the_reason_of_an_internal_stream_error(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    """gRPC sometimes reports only this error for a stream that is refused during a write."""

    async def lost(*_: object) -> None:
        error = AioRpcError(StatusCode.INTERNAL, Metadata(), Metadata(), "Internal error from Core")
        raise StreamLost(error, sent=True)

    monkeypatch.setattr("holdfast._client.call_stream.CallStream.invoke", lost)
    async with Client(site.endpoints[0].environment["HOLDFAST_BIND"]) as client:
        with pytest.raises(IngressError, match="not a Holdfast node"):
            await client.call(greet, "Ada")


async def test_connecting_to_another_grpc_server_gives_a_clear_error(site: Site) -> None:
    attempts: list[Attempt] = [lambda c: c.call(greet, "Ada"), lambda c: c.send(greet, "Ada")]
    async with Client(site.endpoints[0].environment["HOLDFAST_BIND"]) as lost:
        for attempt in attempts:
            with pytest.raises(IngressError, match="not a Holdfast node") as error:
                await attempt(lost)
            assert error.value.code == 404

"""`SyncClient`, the blocking client for programs without asyncio."""

from __future__ import annotations

import asyncio
import subprocess
import sys
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

import pytest

from holdfast import CallTimeout, IngressError, InvalidValue, SyncClient, TerminalError
from holdfast._client.loop_thread import LoopThread
from tests import app
from tests.app import Line, add, approve, asks, echo, greet, ping, price, run, slow_step, value, wait_for_news
from tests.system.harness.site import Site
from tests.waiting import eventually


def test_typed_calls_pass_arguments_and_results(sync_client: SyncClient, unique: str) -> None:
    client = sync_client
    assert client.call(greet, "Ada") == "Hello Ada"
    assert client.call(ping) is None
    assert client.call(price, [Line("tea", 2)], cents=7) == 14
    assert client.options(timeout=20).call(app.schedule, 3, "soon") == "3 soon"
    assert client.call(echo, b"\x00\x01") == b"\x00\x01"
    assert client.call(add[unique], 5) == client.call(value[unique]) == 5
    assert client.call_by_name("greeter", "greet", "Ada", type=str) == "Hello Ada"
    assert client.options(headers={"X-Why": "test"}).call(app.headers) == {"x-why": "test"}


def test_sent_invocation_can_be_attached_by_id(sync_client: SyncClient) -> None:
    handle = sync_client.send(wait_for_news, delay=0.01)
    assert handle.id in repr(handle)
    assert handle.execution_time_ms > 0
    with pytest.raises(IngressError, match="has no result yet") as early:
        handle.output()
    assert early.value.code == 470
    with pytest.raises(CallTimeout, match="attach"):
        handle.result(timeout=0.05)
    sync_client.signal(handle.id, "news", "good")
    assert handle.result() == handle.output() == "good"
    assert sync_client.invocation(handle.id, str).result() == "good"
    assert sync_client.attach(handle.id, str) == sync_client.output(handle.id, str) == "good"
    assert sync_client.send_by_name("greeter", "greet", "Bob", type=str).result() == "Hello Bob"


def test_idempotency_keys_and_workflows(sync_client: SyncClient, unique: str) -> None:
    first = sync_client.send(slow_step, unique, idempotency_key=unique)
    again = sync_client.send(slow_step, unique, idempotency_key=unique)
    assert (first.previously_accepted, again.previously_accepted) == (False, True)
    assert sync_client.attach(slow_step, idempotency_key=unique) == 1
    sync_client.send(run[unique], "tea")
    sync_client.call(approve[unique], "Ada")
    assert sync_client.attach(run[unique]) == sync_client.output(run[unique]) == "tea, approved by Ada"


def test_value_of_an_unconsumed_message_is_read(sync_client: SyncClient, unique: str) -> None:
    handle = sync_client.send(wait_for_news)
    sync_client.signal(handle.id, unique, "nobody reads this")
    sync_client.signal(handle.id, "news", "good")
    handle.result()

    def listed() -> list[str]:
        failed = sync_client.invocations(status="failed")
        return [info.id for info in failed if info.unconsumed and info.unconsumed.name == unique]

    eventually(listed, "the signal is listed")
    assert sync_client.unconsumed_value(listed()[0], str) == "nobody reads this"


def test_awakeables_are_completed(sync_client: SyncClient, site: Site, unique: str) -> None:
    for outcome in ("yes", "no"):
        file = site.directory / f"{unique}-{outcome}"
        handle = sync_client.send(asks, file.name)
        eventually(lambda: file.exists() and file.read_text() != "", "the handler asks")  # noqa: B023 - waits here
        if outcome == "yes":
            sync_client.resolve_awakeable(file.read_text(), "granted")
            assert handle.result() == "granted"
        else:
            sync_client.reject_awakeable(file.read_text(), "refused")
            with pytest.raises(TerminalError, match="refused"):
                handle.result()


def test_failures_and_refusals_are_raised(sync_client: SyncClient) -> None:
    with pytest.raises(TerminalError, match="no money") as failed:
        sync_client.call(app.refuse, "no money")
    assert (failed.value.code, failed.value.metadata) == (418, {"shop": "closed"})
    with pytest.raises(IngressError, match="nothing") as refused:
        sync_client.call_by_name("nothing", "greet")
    assert refused.value.code == 404
    with pytest.raises(InvalidValue, match="object"):
        sync_client.call_by_name("greeter", "greet", object())
    with pytest.raises(TypeError, match="missing a required argument"):
        sync_client.call(greet)  # type: ignore[arg-type]


def test_payloads_go_through_the_codec(address: str) -> None:
    """Otherwise a program without asyncio would send in plain text what the others encrypt."""

    class Starred:
        def encode(self, data: bytes) -> bytes:
            return b"*" * len(data)

        decode = encode

    with SyncClient(address, codec=Starred()) as client, pytest.raises(IngressError, match="has no codec"):
        client.call(echo, b"secret")  # The node says so only of a value that is encoded.


def test_threads_share_one_client(sync_client: SyncClient, unique: str) -> None:
    with ThreadPoolExecutor(16) as pool:
        totals = list(pool.map(lambda _: sync_client.call(add[unique], 1), range(200)))
    assert sorted(totals) == list(range(1, 201))


@pytest.mark.discards_work
def test_close_fails_a_call_that_waits_in_another_thread(address: str, site: Site, unique: str) -> None:
    client = SyncClient(address)
    seen: list[BaseException] = []

    def wait() -> None:
        try:
            client.call(asks, unique)
        except RuntimeError as error:
            seen.append(error)

    waiting = threading.Thread(target=wait)
    waiting.start()
    eventually((site.directory / unique).exists, "the thread waits for an answer")
    client.close()
    waiting.join(timeout=10)
    assert [str(error) for error in seen] == ["this client was closed by another thread"]
    client.close()  # Closing again has no effect.
    attempts: list[Callable[[], str]] = [lambda: client.call(greet, "Ada"), lambda: client.attach("inv_1", str)]
    for attempt in attempts:
        with pytest.raises(RuntimeError, match="this client is closed"):
            attempt()


def test_calls_that_race_with_close_raise_instead_of_hanging() -> None:
    outcomes: list[str] = []

    def work(loop: LoopThread) -> None:
        try:
            while True:
                loop.run(asyncio.sleep(0))
        except RuntimeError as error:
            outcomes.append(str(error))

    for _ in range(50):
        loop = LoopThread()
        threads = [threading.Thread(target=work, args=(loop,), daemon=True) for _ in range(4)]
        for thread in threads:
            thread.start()
        loop.stop()
        for thread in threads:
            thread.join(timeout=10)
    assert len(outcomes) == 200, "some threads hang"
    assert set(outcomes) <= {"this client is closed", "this client was closed by another thread"}


async def test_sync_client_works_in_a_thread_with_a_running_event_loop(address: str) -> None:
    """In a notebook, or in a framework's synchronous hook: a loop runs in the same thread."""
    with SyncClient(address) as client:
        assert client.call(greet, "Ada") == "Hello Ada"
        assert await asyncio.to_thread(client.call, greet, "Bob") == "Hello Bob"


def test_a_client_leaves_no_thread_behind(address: str, sync_client: SyncClient) -> None:
    sync_client.call(ping)  # The first channel of a process starts gRPC's polling thread, which all clients share.
    before = set(threading.enumerate())
    with SyncClient(address) as client:
        client.call(greet, "Ada")
    assert {thread.name for thread in set(threading.enumerate()) - before} <= {"ThreadPoolExecutor-0_0"}


def test_signal_reject_signal_and_cancel(sync_client: SyncClient) -> None:
    signalled, rejected, cancelled = (sync_client.send(wait_for_news) for _ in range(3))
    sync_client.signal(signalled.id, "news", "good")
    sync_client.reject_signal(rejected.id, "news", "none")
    sync_client.cancel(cancelled.id)
    assert signalled.result() == "good"
    for handle, expected in ((rejected, "none"), (cancelled, "cancelled")):
        with pytest.raises(TerminalError, match=expected):
            handle.result()


def test_client_that_never_connected_does_not_disturb_the_next_one(address: str) -> None:
    """gRPC must not report the first client's pending connection to the second one's event loop, with a traceback."""
    program = f"""
from holdfast import CallTimeout, SyncClient

with SyncClient("127.0.0.1:1") as client:
    try:
        client.options(timeout=0.3).call_by_name("greeter", "greet", "Ada")
    except CallTimeout:
        print("nobody")
    try:
        client.options(timeout=1e30).call_by_name("greeter", "greet", "Ada")
    except ValueError:
        print("too long")
with SyncClient({address!r}) as client:
    for _ in range(20):
        client.call_by_name("greeter", "greet", "Ada")
"""
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=60, check=False)
    assert (done.stdout, done.stderr) == ("nobody\ntoo long\n", "")

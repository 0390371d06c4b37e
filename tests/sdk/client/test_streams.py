"""Reading a stream from a real node: with both clients, and as server-sent events."""

from __future__ import annotations

import http.client
import json

import pytest

from holdfast import Client, IngressError, SyncClient, TerminalError
from tests.app import emit_words
from tests.system.harness.site import Site

WORDS = ["one", "two\nlines", "drei", "четыре"]


async def test_an_item_comes_before_the_handler_ends(client: Client):
    handle = await client.send(emit_words, WORDS, 3_600.0)
    stream = handle.stream(str)
    assert await anext(stream) == WORDS[0]
    await handle.cancel()
    with pytest.raises(TerminalError, match="cancelled"):
        await handle.result()


async def test_items_come_in_order_and_end_with_the_result(client: Client):
    handle = await client.send(emit_words, WORDS, 0.05)
    assert [item async for item in handle.stream(str)] == WORDS
    assert await handle.result() == len(WORDS)


def test_sync_client_reads_streams_and_resumes_at_an_offset(sync_client: SyncClient):
    handle = sync_client.send(emit_words, WORDS)
    stream = handle.stream(str)
    assert next(stream) == WORDS[0]
    assert list(handle.stream(str, offset=stream.offset)) == WORDS[1:]
    assert list(stream) == WORDS[1:]


async def test_stream_of_an_unknown_invocation_is_not_found(client: Client):
    stream = client.invocation("inv_1000000000000000000000000000000000").stream()
    with pytest.raises(IngressError, match="not found"):
        await anext(stream)


def read_events(site: Site, path: str, **headers: str) -> tuple[int, list[dict[str, str]]]:
    connection = http.client.HTTPConnection("127.0.0.1", site.port, timeout=20)
    try:
        connection.request("GET", path, headers={name.replace("_", "-"): value for name, value in headers.items()})
        response = connection.getresponse()
        text = response.read().decode()
    finally:
        connection.close()
    blocks = [block for block in text.split("\n\n") if block and not block.startswith(":")]
    if response.getheader("content-type") != "text/event-stream":
        return response.status, []
    events = []
    for block in blocks:
        event: dict[str, str] = {}
        for line in block.split("\n"):
            name, _, value = line.partition(": ")
            event[name] = f"{event[name]}\n{value}" if name in event else value
        events.append(event)
    return response.status, events


def test_server_sent_events_resume_from_last_event_id(site: Site, sync_client: SyncClient):
    path = f"/holdfast/invocation/{sync_client.send(emit_words, WORDS, 0.02).id}/stream"
    status, events = read_events(site, path)
    assert status == 200
    assert [json.loads(event["data"]) for event in events[:-1]] == WORDS
    assert events[-1] == {"event": "result", "id": "end", "data": "4"}
    _, rest = read_events(site, path, last_event_id=events[1]["id"])
    assert rest == events[2:]
    assert read_events(site, f"{path}?offset=3")[1] == events[3:]
    assert read_events(site, path, last_event_id="end") == (204, [])


@pytest.mark.parametrize(
    ("path", "status"),
    [
        ("/holdfast/invocation/inv_1000000000000000000000000000000000/stream", 404),
        ("/holdfast/stream/nonsense", 400),
        ("/holdfast/stream/inv_1000000000000000000000000000000000?offset=x", 400),
    ],
)
def test_invalid_stream_requests_are_refused(site: Site, path: str, status: int):
    assert read_events(site, path) == (status, [])

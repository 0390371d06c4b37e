"""A scripted model behind OpenAI's Chat Completions and Responses APIs, for tests and examples that need no key::

    def script(request: Request) -> Reply:
        if request.step == 0:
            return Reply(calls=[("weather", {"city": "Rome"})])
        return Reply(f"It is {request.results[0]}.")

    with ScriptedModel(script) as model:
        client = AsyncOpenAI(base_url=model.url, api_key="none")

The server runs in threads of its own. Its ids are random, like a provider's, so a repeated request can be recognised.
"""

from __future__ import annotations

import json
import re
import secrets
import socket
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any, Self, cast

__all__ = ["Hold", "Reply", "Request", "ScriptedModel"]

REQUEST_BYTES_MAX = 64 * 1024 * 1024
HOLD_SECONDS_MAX = 600
"""A reply that is never released continues after this time."""
POLL_INTERVAL_SECONDS = 0.02
CHARACTERS_PER_TOKEN = 4


@dataclass(frozen=True)
class Request:
    """A request that the model has received."""

    body: dict[str, Any]
    """The request's JSON, with ``model``, ``tools``, ``stream``, and ``messages`` or ``input``."""

    @property
    def prompt(self) -> str:
        """The user's latest message."""
        return _text_of(self._turn()[0])

    @property
    def step(self) -> int:
        """The number of the model's replies since the user's latest message."""
        return sum(message["role"] == "assistant" for message in self._turn())

    @property
    def results(self) -> list[str]:
        """The results of the tool calls since the user's latest message."""
        return [_text_of(message) for message in self._turn() if message["role"] == "tool"]

    def _turn(self) -> list[dict[str, Any]]:
        messages: list[dict[str, Any]] = self.body.get("messages") or list(_messages_of(self.body["input"]))
        return messages[max((at for at, message in enumerate(messages) if message["role"] == "user"), default=0) :]


class Hold:
    """Interrupts a reply until ``released`` is set. ``reached`` is set when the reply waits."""

    def __init__(self, after_words: int = 0) -> None:
        """A streamed reply sends ``after_words`` words first."""
        self.after_words = after_words
        self.reached = threading.Event()
        self.released = threading.Event()


@dataclass(frozen=True)
class Reply:
    """The model's response to one request."""

    text: str = ""
    """The answer, which is streamed word by word; or the message of an error."""
    calls: Sequence[tuple[str, Mapping[str, Any]]] = ()
    """The tools to call, each with its arguments."""
    status: int = 200
    headers: Mapping[str, str] = field(default_factory=dict[str, str])
    hold: Hold | None = None
    is_cut: bool = False
    """Whether the connection is closed after the text, before the response is complete."""


class ScriptedModel:
    """The server, which listens from its creation until `close`, or the end of its ``with`` block."""

    def __init__(self, script: Callable[[Request], Reply], *, port: int = 0) -> None:
        """``script`` is called for each request, in the thread of its connection. Port 0 selects a free port."""
        self.requests: list[Request] = []
        """All requests so far, in order of arrival."""
        self._server = _Server(port, script, self.requests)
        self.url = f"http://127.0.0.1:{self._server.server_port}/v1"
        """The base URL for an OpenAI client."""
        threading.Thread(target=self._server.serve_forever, args=(POLL_INTERVAL_SECONDS,), daemon=True).start()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Stop listening, close the connections, and release the replies that are held."""
        self._server.shutdown()
        self._server.server_close()
        for connection in list(self._server.connections):
            with suppress(OSError):  # The client has closed it already.
                connection.shutdown(socket.SHUT_RDWR)
        for hold in list(self._server.holds):
            hold.released.set()


class _Server(ThreadingHTTPServer):
    request_queue_size = 1024

    def __init__(self, port: int, script: Callable[[Request], Reply], requests: list[Request]) -> None:
        super().__init__(("127.0.0.1", port), _Connection)
        self.script = script
        self.requests = requests
        self.connections: set[socket.socket] = set()
        self.holds: set[Hold] = set()


class _Connection(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    @property
    def _server(self) -> _Server:
        return cast("_Server", self.server)

    def handle(self) -> None:
        self._server.connections.add(self.connection)
        try:
            with suppress(ConnectionError):  # Tests kill clients in the middle of a reply.
                super().handle()
        finally:
            self._server.connections.discard(self.connection)

    def log_message(self, format: str, *args: Any) -> None:
        """Print nothing; `ScriptedModel.requests` has the requests."""

    def do_POST(self) -> None:
        length = int(self.headers.get("content-length", 0))
        if not self.path.endswith(("/chat/completions", "/responses")) or not 0 < length <= REQUEST_BYTES_MAX:
            self.send_error(404, "the scripted model serves only POST /v1/chat/completions and /v1/responses")
            return
        content = self.rfile.read(length)
        if len(content) < length:
            raise ConnectionResetError("the client has closed the connection during its request")
        request = Request(json.loads(content))
        self._server.requests.append(request)
        try:
            reply = self._server.script(request)
        except Exception as error:  # noqa: BLE001 - the client gets it, with a status that is not retried
            reply = Reply(f"the script raised {error!r}", status=400)
        answer = (_ResponsesAnswer if self.path.endswith("/responses") else _Answer)(request, reply, length)
        if reply.status == 200 and request.body.get("stream"):
            self._stream(reply, answer)
            return
        self._wait(reply.hold)
        document = answer.whole() if reply.status == 200 else {"error": {"message": reply.text, "type": "scripted"}}
        content = json.dumps(document).encode()
        self._start(reply, {"content-type": "application/json", "content-length": str(len(content))})
        self.wfile.write(content[:-1] if reply.is_cut else content)

    def _stream(self, reply: Reply, answer: _Answer) -> None:
        self._start(reply, {"content-type": "text/event-stream", "transfer-encoding": "chunked"})
        events = [f"data: {json.dumps(chunk)}\n\n" for chunk in answer.chunks()]
        if reply.hold is not None:
            sent = 1 + min(reply.hold.after_words, len(answer.words))
            self._send(events[:sent])
            events = events[sent:]
            self._wait(reply.hold)
        if reply.is_cut:
            self._send(events[:-1])
        else:
            self._send([*events, "data: [DONE]\n\n", ""])

    def _start(self, reply: Reply, headers: dict[str, str]) -> None:
        self.send_response(reply.status)
        for name, value in {**headers, **reply.headers}.items():
            self.send_header(name, value)
        self.end_headers()
        self.close_connection |= reply.is_cut

    def _send(self, events: list[str]) -> None:
        self.wfile.write("".join(f"{len(event):x}\r\n{event}\r\n" for event in events).encode())

    def _wait(self, hold: Hold | None) -> None:
        if hold is not None:
            self._server.holds.add(hold)
            hold.reached.set()
            hold.released.wait(HOLD_SECONDS_MAX)


class _Answer:
    """A reply of the Chat Completions API, whole or as a stream."""

    def __init__(self, request: Request, reply: Reply, request_bytes: int) -> None:
        self.words: list[str] = re.findall(r"\S+\s*|\s+", reply.text)
        self._calls: list[dict[str, Any]] = [
            {
                "id": f"call_{secrets.token_hex(8)}",
                "type": "function",
                "function": {"name": name, "arguments": json.dumps(arguments)},
            }
            for name, arguments in reply.calls
        ]
        self._head: dict[str, Any] = {"id": f"chatcmpl-{secrets.token_hex(8)}", "created": 1}
        self._head["model"] = request.body.get("model")
        self._end = {"index": 0, "finish_reason": "tool_calls" if reply.calls else "stop"}
        read, written = request_bytes // CHARACTERS_PER_TOKEN, len(self.words) + len(self._calls)
        self._usage = {"prompt_tokens": read, "completion_tokens": written, "total_tokens": read + written}

    def whole(self) -> dict[str, Any]:
        message = {"role": "assistant", "content": "".join(self.words) or None, "tool_calls": self._calls or None}
        choice = {**self._end, "message": message}
        return {**self._head, "object": "chat.completion", "choices": [choice], "usage": self._usage}

    def chunks(self) -> Iterator[dict[str, Any]]:
        head = {**self._head, "object": "chat.completion.chunk"}
        deltas: list[dict[str, Any]] = [{"role": "assistant"}, *({"content": word} for word in self.words)]
        deltas += ({"tool_calls": [{"index": index, **call}]} for index, call in enumerate(self._calls))
        for delta in deltas:
            yield {**head, "choices": [{"index": 0, "delta": delta}]}
        yield {**head, "choices": [{**self._end, "delta": {}}], "usage": self._usage}


class _ResponsesAnswer(_Answer):
    """A reply of the Responses API, whole or as a stream."""

    def whole(self) -> dict[str, Any]:
        token = self._head["id"].removeprefix("chatcmpl-")
        text = {"type": "output_text", "text": "".join(self.words), "annotations": list[Any]()}
        message = {"type": "message", "id": f"msg_{token}", "role": "assistant", "status": "completed"}
        output: list[dict[str, Any]] = [{**message, "content": [text]}] if self.words else []
        output += ({"type": "function_call", "call_id": call["id"], **call["function"]} for call in self._calls)
        usage = {
            "input_tokens": self._usage["prompt_tokens"],
            "input_tokens_details": {"cached_tokens": 0},
            "output_tokens": self._usage["completion_tokens"],
            "output_tokens_details": {"reasoning_tokens": 0},
            "total_tokens": self._usage["total_tokens"],
        }
        head = {"id": f"resp_{token}", "object": "response", "created_at": 1, "model": self._head["model"]}
        return {**head, "status": "completed", "output": output, "usage": usage}

    def chunks(self) -> Iterator[dict[str, Any]]:
        response = self.whole()
        yield {"type": "response.created", "response": {**response, "status": "in_progress", "output": []}}
        for word in self.words:
            place = {"item_id": response["output"][0]["id"], "output_index": 0, "content_index": 0}
            yield {"type": "response.output_text.delta", "delta": word, **place}
        for index, item in enumerate(response["output"]):
            for event in ("added", "done") if item["type"] == "function_call" else ("done",):
                yield {"type": f"response.output_item.{event}", "output_index": index, "item": item}
        yield {"type": "response.completed", "response": response}


def _messages_of(items: str | list[dict[str, Any]]) -> Iterator[dict[str, Any]]:
    """Convert the input of the Responses API to messages. Consecutive items of the model are one message."""
    previous = None
    for item in [{"role": "user", "content": items}] if isinstance(items, str) else items:
        is_result = str(item.get("type")).endswith("_output")
        role = "tool" if is_result else item.get("role", "assistant")
        if role != "assistant" or previous != role:
            yield {"role": role, "content": item.get("output" if is_result else "content")}
        previous = role


def _text_of(message: dict[str, Any]) -> str:
    content: str | list[dict[str, Any]] = message.get("content") or ""
    return content if isinstance(content, str) else "".join(part.get("text", "") for part in content)

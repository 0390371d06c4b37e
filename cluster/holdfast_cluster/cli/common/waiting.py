"""Waits for an invocation's result, and tells on stderr which attempts fail meanwhile and what it is stuck at."""

from __future__ import annotations

import re
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

import click

from holdfast_cluster.admin.documents import document_of, value_of
from holdfast_cluster.cli.common.connection import Connection, Metadata, failure_of, has_invocation_id
from holdfast_cluster.cli.common.durations import now_ms, span_words
from holdfast_cluster.cli.common.failure import FAILED, INVOCATION_ID_METADATA, UNAVAILABLE, CommandFailed
from holdfast_cluster.cli.common.output import advice, one_line, print_json, print_value, printable

if TYPE_CHECKING:
    from holdfast_proto import admin_pb2, ingress_pb2

LOOK_SECONDS = 1.0
LOOK_SECONDS_MAX = 10.0
FAILURE_CHARACTERS_MAX = 300
_FRAME = re.compile(r'File "([^"]+)", line (\d+), in (.+)')
_NOT_OURS = re.compile(r"[/\\](site-packages|lib[/\\]python[0-9.]+)[/\\]")


def wait_for_result(
    node: Connection, method: str, request: Any, timeout_s: float | None, metadata: Metadata = ()
) -> Any:
    """Return the response of an ingress RPC that waits for a result, reporting failed attempts meanwhile."""
    import grpc

    try:
        return _call_and_watch(node, method, request, timeout_s, metadata)
    except grpc.RpcError as error:
        if error.code() is grpc.StatusCode.DEADLINE_EXCEEDED and not has_invocation_id(error):
            raise CommandFailed(
                f"no result within {timeout_s:g} s; the invocation goes on, `holdfast invocations list` shows it",
                UNAVAILABLE,
            ) from error
        raise failure_of(error, node.address) from error


def _call_and_watch(
    node: Connection, method: str, request: Any, timeout_s: float | None, metadata: Metadata = ()
) -> Any:
    """``method`` is one of the ingress that gives one answer. It is asked for as if there were more: else gRPC would
    tell the invocation's id together with the result. Raises grpc.RpcError."""
    from holdfast_proto import ingress_pb2

    call = node.channel.unary_stream(
        f"/holdfast.ingress.v1.Ingress/{method}",
        request_serializer=type(request).SerializeToString,
        response_deserializer=ingress_pb2.InvokeResponse.FromString,
    )(request, timeout=timeout_s, metadata=(("x-holdfast-announce", "1"), *metadata))
    with watched(node, lambda: dict(call.initial_metadata() or ()).get(INVOCATION_ID_METADATA, "")):
        return next(call)


@contextmanager
def watched(node: Connection, id_of: Callable[[], str]) -> Iterator[None]:
    """While its result is waited for. ``id_of`` may block."""
    watcher = _Watcher(node, id_of)
    threading.Thread(target=watcher.run, daemon=True).start()
    try:
        yield
    finally:
        watcher.over.set()


class _Watcher:
    def __init__(self, node: Connection, id_of: Callable[[], str]) -> None:
        self.over = threading.Event()
        self._node = node
        self._id_of = id_of
        self._id = ""
        self._resume = advice("`holdfast invocations resume {} --on latest`")
        self._told = 0  # failed attempts
        self._is_paused = False

    def run(self) -> None:
        """In a thread of its own: a node that does not announce the id sends nothing before the end."""
        import grpc

        try:
            self._id = self._id_of()
            seconds = LOOK_SECONDS
            while self._id and not self.over.wait(seconds):
                seconds = LOOK_SECONDS if self.look() else min(1.5 * seconds, LOOK_SECONDS_MAX)
        except (grpc.RpcError, ValueError):
            pass  # whoever may call may not always look; ValueError: the connection is closed, the command is over

    def look(self) -> bool:
        """Whether there was something to tell."""
        from holdfast_proto import admin_pb2

        request = admin_pb2.GetInvocationRequest(id=self._id, page_size=1)
        detail = self._node.admin.GetInvocation(request, timeout=LOOK_SECONDS_MAX)
        if self.over.is_set():
            return False
        failed = [event for event in detail.events if event.HasField("failure") and event.attempt > self._told]
        for event in failed:
            self._told = event.attempt
            last = event is failed[-1]
            click.echo(_failure_line(event, detail if last else None), err=True)
        paused = detail.invocation.status == admin_pb2.PAUSED
        if paused and not self._is_paused:
            resume = self._resume.format(self._id)
            click.echo(f"{self._id} is paused; {resume} continues it on the latest deployment", err=True)
        self._is_paused = paused
        return bool(failed)


def _failure_line(event: admin_pb2.InvocationEvent, detail: admin_pb2.InvocationDetail | None) -> str:
    """With ``detail`` it is the last one, of which the line of code is known, and when the next one comes."""
    words = f"attempt {event.attempt} failed: {one_line(event.failure.message, FAILURE_CHARACTERS_MAX)}"
    if detail is not None:
        if place := place_of(detail.stacktrace):
            words += f" ({place})"
        if detail.invocation.next_retry_at_ms:
            words += f"; the next one in {span_words(detail.invocation.next_retry_at_ms - now_ms())}"
    return printable(words)


def place_of(stacktrace: str) -> str:
    """The innermost line of the user's own code: "shop.py:12, in charge"; empty when there is none."""
    frames = [found for found in _FRAME.findall(stacktrace) if not _NOT_OURS.search(found[0])]
    if not frames:
        return ""
    file, line, function = frames[-1]
    return f"{file.replace(chr(92), '/').rpartition('/')[2]}:{line}, in {function}"


def finish(answer: ingress_pb2.InvokeResponse, as_json: bool) -> None:
    """Print the result, byte by byte. Raises CommandFailed when the invocation failed."""
    failed = answer.WhichOneof("result") == "failure"
    if as_json:
        value = None if failed else value_of(answer.value)
        failure = document_of(answer.failure) if failed else None
        print_json({"invocation_id": answer.invocation_id, "value": value, "failure": failure})
    elif not failed:
        print_value(answer.value, newline=sys.stdout.isatty() or bool(answer.value))
    if failed:
        words = f"failed with {answer.failure.code}: {answer.failure.message}"
        step = f"`holdfast invocations describe {answer.invocation_id}` shows what it did"
        raise CommandFailed(f"invocation {answer.invocation_id} {words}", FAILED, step)

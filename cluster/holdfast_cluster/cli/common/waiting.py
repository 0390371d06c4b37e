"""Waits for an invocation's result, and meanwhile reports failed attempts and pauses on stderr."""

from __future__ import annotations

import re
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

import click

from holdfast_cluster.admin.documents import document_of, value_of
from holdfast_cluster.cli.common.connection import Connection, Metadata, failure_of, has_invocation_id, retry_overloaded
from holdfast_cluster.cli.common.durations import format_span
from holdfast_cluster.cli.common.failure import FAILED, INVOCATION_ID_METADATA, UNAVAILABLE, CommandFailed
from holdfast_cluster.cli.common.output import advice, one_line, print_json, print_value, printable
from holdfast_proto.journal.stack_traces import split_trace
from holdfast_proto.system.wall_clock import wall_clock_ms
from holdfast_proto.values.notes import without_note

if TYPE_CHECKING:
    from holdfast_proto import admin_pb2, ingress_pb2

POLL_INTERVAL_SECONDS = 1.0
POLL_INTERVAL_SECONDS_MAX = 10.0
FAILURE_CHARACTERS_MAX = 300
_FRAME = re.compile(r'File "([^"]+)", line (\d+), in (.+)')
_LIBRARY_PATH = re.compile(r"[/\\](site-packages|lib[/\\]python[0-9.]+)[/\\]")


def wait_for_result(
    node: Connection, method: str, request: Any, timeout_s: float | None, metadata: Metadata = ()
) -> Any:
    """Return the response of an ingress RPC that waits for a result, reporting failed attempts meanwhile."""
    import grpc

    try:
        return retry_overloaded(lambda left: _call_and_watch(node, method, request, left, metadata), timeout_s)
    except grpc.RpcError as error:
        if error.code() is grpc.StatusCode.DEADLINE_EXCEEDED and not has_invocation_id(error):
            raise CommandFailed(
                f"no result within {timeout_s:g} s; the invocation continues, see `holdfast invocations list`",
                UNAVAILABLE,
            ) from error
        raise failure_of(error, node.address) from error


def _call_and_watch(
    node: Connection, method: str, request: Any, timeout_s: float | None, metadata: Metadata = ()
) -> Any:
    """Call a unary ingress RPC while watching its invocation. Raise `grpc.RpcError` if it fails.

    The RPC is called as a response stream, because otherwise gRPC delivers the initial metadata, which holds the
    invocation's id, only together with the result.
    """
    from holdfast_proto import ingress_pb2

    call = node.channel.unary_stream(
        f"/holdfast.ingress.v1.Ingress/{method}",
        request_serializer=type(request).SerializeToString,
        response_deserializer=ingress_pb2.InvokeResponse.FromString,
    )(request, timeout=timeout_s, metadata=(("x-holdfast-announce", "1"), *metadata))
    with watch_invocation(node, lambda: dict(call.initial_metadata() or ()).get(INVOCATION_ID_METADATA, "")):
        return next(call)


@contextmanager
def watch_invocation(node: Connection, get_id: Callable[[], str]) -> Iterator[None]:
    """Report the invocation's failed attempts while the block runs. ``get_id`` may block."""
    watcher = _Watcher(node, get_id)
    threading.Thread(target=watcher.run, daemon=True).start()
    try:
        yield
    finally:
        watcher.stopped.set()


class _Watcher:
    def __init__(self, node: Connection, get_id: Callable[[], str]) -> None:
        self.stopped = threading.Event()
        self._node = node
        self._get_id = get_id
        self._id = ""
        self._context = click.get_current_context()
        self._reported_attempt = 0  # Number of the last failed attempt that was reported.
        self._is_paused = False

    def run(self) -> None:
        """Poll until stopped. Needs a thread: `get_id` blocks until the end if the node announces no id."""
        import grpc

        try:
            self._id = self._get_id()
            seconds = POLL_INTERVAL_SECONDS
            while self._id and not self.stopped.wait(seconds):
                seconds = POLL_INTERVAL_SECONDS if self.poll() else min(1.5 * seconds, POLL_INTERVAL_SECONDS_MAX)
        except (grpc.RpcError, ValueError):
            pass  # The token may permit calls but not inspection. ValueError means that the channel was closed.

    def poll(self) -> bool:
        """Print new failures and pauses, and return whether there was a new failure."""
        from holdfast_proto import admin_pb2

        request = admin_pb2.GetInvocationRequest(id=self._id, page_size=1)
        detail = self._node.admin.GetInvocation(request, timeout=POLL_INTERVAL_SECONDS_MAX)
        if self.stopped.is_set():
            return False
        failed = [
            event for event in detail.events if event.HasField("failure") and event.attempt > self._reported_attempt
        ]
        for event in failed:
            self._reported_attempt = event.attempt
            last = event is failed[-1]
            click.echo(_failure_line(event, detail if last else None), err=True)
        paused = detail.invocation.status == admin_pb2.PAUSED
        if paused and not self._is_paused:
            click.echo(printable(f"{self._id} is paused; {self._remedy()}"), err=True)
        self._is_paused = paused
        return bool(failed)

    def _remedy(self) -> str:
        """Return what `why` advises for the pause. Raises `grpc.RpcError`."""
        from holdfast_proto.admin_pb2 import Cause, InvocationRequest

        why = self._node.admin.ExplainInvocation(InvocationRequest(id=self._id), timeout=POLL_INTERVAL_SECONDS_MAX)
        pauses = (Cause.PAUSED, Cause.PAUSED_BY_OPERATOR, Cause.STRANDED)
        remedies = (each.remedy_for_people or each.remedy for each in why.invocations[0].causes if each.kind in pauses)
        with self._context.scope(cleanup=False):  # Each thread has its own current context.
            return advice(next(remedies, "it has been resumed meanwhile"))


def _failure_line(event: admin_pb2.InvocationEvent, detail: admin_pb2.InvocationDetail | None) -> str:
    """Describe a failed attempt. ``detail`` is passed for the latest one, and adds its location and the retry time."""
    message = f"attempt {event.attempt} failed: {one_line(event.failure.message, FAILURE_CHARACTERS_MAX)}"
    if detail is not None:
        if location := user_code_location(detail.stacktrace):
            message += f" ({location})"
        if detail.invocation.next_retry_at_ms:
            message += f"; next attempt in {format_span(detail.invocation.next_retry_at_ms - wall_clock_ms())}"
    return printable(message)


def user_code_location(stacktrace: str) -> str:
    """Return the innermost frame in the user's own code, like "shop.py:12, in charge", or "" if there is none."""
    frames = [found for found in _FRAME.findall(split_trace(stacktrace)[1]) if not _LIBRARY_PATH.search(found[0])]
    if not frames:
        return ""
    file, line, function = frames[-1]
    return f"{file.replace(chr(92), '/').rpartition('/')[2]}:{line}, in {function}"


def print_result(response: ingress_pb2.InvokeResponse, as_json: bool) -> None:
    """Print the result unchanged, or raise `CommandFailed` if the invocation failed."""
    failed = response.WhichOneof("result") == "failure"
    if as_json:
        value = None if failed else value_of(response.value)
        failure = document_of(response.failure) if failed else None
        print_json({"invocation_id": response.invocation_id, "value": value, "failure": failure})
    elif not failed:
        print_value(without_note(response.value), is_optional=True)
    if failed:
        message = f"failed with {response.failure.code}: {response.failure.message}"
        step = f"`holdfast invocations describe {response.invocation_id}` shows its journal"
        raise CommandFailed(f"invocation {response.invocation_id} {message}", FAILED, step)

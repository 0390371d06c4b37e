"""``holdfast call`` and ``holdfast send``"""

from __future__ import annotations

import json
import time
from datetime import datetime
from typing import TYPE_CHECKING, Any

import click

from holdfast_cluster.admin.documents import value_of
from holdfast_cluster.cli.common.connection import Connection, connect, failure_of
from holdfast_cluster.cli.common.dry_run import print_dry_run_of_call
from holdfast_cluster.cli.common.durations import WhenType, local_time
from holdfast_cluster.cli.common.failure import UNAVAILABLE, CommandFailed
from holdfast_cluster.cli.common.options import (
    MAY_BE_EMPTY,
    client_options,
    dry_run_option,
    is_dry_run,
    request_options,
    timeout_option,
)
from holdfast_cluster.cli.common.output import print_json
from holdfast_cluster.cli.common.target import request_of
from holdfast_cluster.cli.common.waiting import print_result, wait_for_result, watch_invocation
from holdfast_proto.notation.text import escaped

if TYPE_CHECKING:
    from holdfast_proto import ingress_pb2


@click.command()
@click.argument("target")
@click.argument("body", type=MAY_BE_EMPTY, required=False)
@click.option("--stream", "streams", is_flag=True, help="Print emitted items, one per line, before the result.")
@request_options
@dry_run_option
@timeout_option("Stop waiting after this time, like 90s, or ingress.request_timeout; the invocation continues.")
@client_options
def call(
    target: str,
    body: str | None,
    streams: bool,
    headers: tuple[str, ...],
    idempotency_key: str | None,
    raw: bool,
    timeout_s: float | None,
    address: str,
    as_json: bool,
) -> None:
    """Call a handler and wait for its result.

    TARGET is SERVICE/HANDLER, or SERVICE/KEY/HANDLER for virtual objects and workflows. BODY is JSON; "-" reads it from
    stdin, "@path" from a file. The result goes to stdout; when the invocation fails, the failure goes to stderr and the
    exit code is 1.

    \b
    Examples:
      holdfast call greeter/greet '"Ada"'
      holdfast call counter/apples/add 5
      holdfast call episode/e-17/run @episode.json --timeout 10m
      holdfast call chat/answer '"Why is the sky blue?"' --stream
    """
    request = request_of(target, body, headers, idempotency_key, raw)
    with connect(address) as node:
        if is_dry_run():
            print_dry_run_of_call(node, request.target, as_json)
            return
        if streams:
            from holdfast_proto import ingress_pb2

            sent = node.rpc(node.ingress.Send, ingress_pb2.SendRequest(request=request))
            with watch_invocation(node, lambda: sent.invocation_id):
                response = _follow_stream(node, sent.invocation_id, timeout_s, as_json)
        else:
            response = wait_for_result(node, "Invoke", request, timeout_s)
    print_result(response, as_json)


OUTAGE_SECONDS_MAX = 30.0
RECONNECT_DELAY_SECONDS = 0.5


def _follow_stream(
    node: Connection, invocation_id: str, timeout_s: float | None, as_json: bool
) -> ingress_pb2.InvokeResponse:
    """Print the items that an invocation emits, reconnecting if the node restarts, and return its result."""
    import grpc

    from holdfast_proto import ingress_pb2

    request = ingress_pb2.StreamRequest(invocation=ingress_pb2.AttachRequest(invocation_id=invocation_id))
    deadline = None if timeout_s is None else time.monotonic() + timeout_s
    last_contact = time.monotonic()
    while True:
        started_at = time.monotonic()
        remaining = None if deadline is None else max(deadline - started_at, 0.0)
        try:
            for batch in node.ingress.Stream(request, timeout=remaining):
                last_contact = time.monotonic()
                for part in batch.parts:
                    _print_part(part, as_json)
                    request.offset = part.offset + (len(part.items) or 1)
                if batch.HasField("result"):
                    return batch.result
        except grpc.RpcError as error:
            if deadline is not None and time.monotonic() >= deadline:
                message = f"no result within {timeout_s:g} s; {invocation_id} continues, and you can attach to it"
                raise CommandFailed(message, UNAVAILABLE) from error
            if time.monotonic() - started_at > OUTAGE_SECONDS_MAX:
                last_contact = time.monotonic()  # A long wait for items is not an outage.
            failure = failure_of(error, node.address)
            if failure.exit_code != UNAVAILABLE or time.monotonic() - last_contact > OUTAGE_SECONDS_MAX:
                raise failure from error
        time.sleep(RECONNECT_DELAY_SECONDS)


def _print_part(part: Any, as_json: bool) -> None:
    """Print a part of a stream. A part without items is a rewind: only the first ``part.index`` items remain valid."""
    if as_json:
        for item in part.items:
            print_json({"item": value_of(item)}, indent=None)
        if not part.items:
            click.echo(json.dumps({"rewind": part.index}))
        return
    for item in part.items:
        click.echo(escaped(item.decode("utf-8", "replace"), keep="\n"))
    if not part.items:
        click.echo(f"a step is being retried; only the first {part.index} emitted items remain valid", err=True)


@click.command()
@click.argument("target")
@click.argument("body", type=MAY_BE_EMPTY, required=False)
@click.option(
    "--delay", type=WhenType(), default="0s", help="Start after a delay, like 2h 30m, or at 2030-01-31T08:00Z."
)
@request_options
@dry_run_option
@client_options
def send(
    target: str,
    body: str | None,
    delay: float | datetime,
    headers: tuple[str, ...],
    idempotency_key: str | None,
    raw: bool,
    address: str,
    as_json: bool,
) -> None:
    """Start an invocation without waiting for its result.

    Returns as soon as it is durable. `holdfast invocations attach ID` waits for the result. TARGET and BODY are as for
    `holdfast call`. It fails if its workflow key or idempotency key names work that has failed, or was cancelled or
    killed.

    \b
    Examples:
      holdfast send greeter/greet '"Ada"'
      holdfast send reminder/ada/remind '"tea"' --delay 2h
    """
    request = request_of(target, body, headers, idempotency_key, raw)
    from holdfast_proto import ingress_pb2

    with connect(address) as node:
        if is_dry_run():
            print_dry_run_of_call(node, request.target, as_json)
            return
        request.refuses_failed_key = True
        message = ingress_pb2.SendRequest(request=request)
        if isinstance(delay, datetime):
            message.execute_at_ms = round(delay.timestamp() * 1000)
        else:
            message.delay_ms = round(delay * 1000)
        response = node.rpc(node.ingress.Send, message)
    if as_json:
        print_json(
            {
                "invocation_id": response.invocation_id,
                "previously_accepted": response.previously_accepted,
                "execution_time_ms": response.execution_time_ms or None,
            }
        )
        return
    click.echo(response.invocation_id)
    if response.previously_accepted:
        click.echo("this call was accepted before; nothing new was started", err=True)
    elif response.execution_time_ms:
        click.echo(f"starts at {local_time(response.execution_time_ms)}", err=True)

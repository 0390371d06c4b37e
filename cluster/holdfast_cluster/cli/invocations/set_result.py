"""`holdfast invocations set-result`, which gives a step of a paused invocation its result."""

from __future__ import annotations

from typing import TYPE_CHECKING

import click

from holdfast_cluster.admin.documents import document_of
from holdfast_cluster.cli.common.connection import connect
from holdfast_cluster.cli.common.options import client_options, dry_run_option, is_dry_run
from holdfast_cluster.cli.common.output import print_json, printable
from holdfast_cluster.cli.common.target import body_bytes

if TYPE_CHECKING:
    from holdfast_proto import admin_pb2


@click.command(
    "set-result",
    short_help="Give a step of a paused invocation its result.",
    context_settings={"ignore_unknown_options": True},  # VALUE may be a negative number.
)
@click.argument("invocation_id", metavar="ID")
@click.argument("step", metavar="STEP")
@click.argument("value", metavar="VALUE")
@click.option("--force", is_flag=True, help="Go ahead although no worker has checked VALUE, or the check has a doubt.")
@dry_run_option
@client_options
def set_result(invocation_id: str, step: str, value: str, force: bool, address: str, as_json: bool) -> None:
    """Give an unfinished step of a paused invocation its result, and resume the invocation. The step does not run
    again.

    STEP is the step's name or, if several steps have that name, its entry as `describe` numbers them. VALUE is JSON,
    and null for a step that returns None; "-" reads stdin, and "@path" a file.

    A worker first replays the handler with the value, without running any step. A value that it rejects is refused,
    even with --force. Repeating the command with the same value changes nothing.

    \b
    Examples:
      holdfast invocations set-result inv_1... charge '{"id": "ch_81"}' --dry-run
      holdfast invocations set-result inv_1... 4 null
    """
    from holdfast_proto import admin_pb2

    request = admin_pb2.SetStepResultRequest(
        id=invocation_id, step=step, value=body_bytes(value, None, "VALUE"), dry_run=is_dry_run(), force=force
    )
    with connect(address) as node:
        response = node.rpc(node.admin.SetStepResult, request)
    if as_json:
        print_json(document_of(response) | ({"dry_run": True} if request.dry_run else {}))
    else:
        _print(response, request.dry_run)


def _print(response: admin_pb2.SetStepResultResponse, dry_run: bool) -> None:
    step = printable(f"{response.step} (entry {response.entry}) of {response.invocation_id}")
    if response.was_recorded:
        click.echo(f"{step} has this result already")
        return
    click.echo(f"would give {step} its result, and resume" if dry_run else f"gave {step} its result, and resumed")
    click.echo(f"  checked  {'by a worker' if response.is_checked else 'no'}")
    if response.next_command:
        click.echo(printable(f"  next     {response.next_command}"))
    for warning in response.warnings:
        click.echo(printable(f"warning: {warning}"), err=True)

"""``holdfast awakeables``"""

from __future__ import annotations

import click

from holdfast_cluster.cli.common.connection import connect
from holdfast_cluster.cli.common.dry_run import print_dry_run_on_invocation
from holdfast_cluster.cli.common.failure import USAGE, CommandFailed
from holdfast_cluster.cli.common.options import MAY_BE_EMPTY, client_options, dry_run_option, is_dry_run
from holdfast_cluster.cli.common.output import print_json
from holdfast_cluster.cli.common.target import body_bytes


@click.group()
def awakeables() -> None:
    """Complete awakeables that handlers wait for.

    An awakeable's id starts with sign_1. It is completed once; later completions are ignored.

    \b
    Examples:
      holdfast awakeables resolve sign_1abc '{"approved": true}'
      holdfast awakeables reject sign_1abc "not today"
    """


@awakeables.command(short_help="Resolve an awakeable with a value.")
@click.argument("awakeable_id", metavar="ID")
@click.argument("body", type=MAY_BE_EMPTY, required=False)
@click.option("--raw", is_flag=True, help="Send BODY unchanged; it need not be JSON.")
@dry_run_option
@client_options
def resolve(awakeable_id: str, body: str | None, raw: bool, address: str, as_json: bool) -> None:
    """Complete the awakeable ID with a value: BODY is JSON, "-" reads stdin, "@path" a file.

    \b
    Example:
      holdfast awakeables resolve sign_1abc '"Ada"'
    """
    from holdfast_proto import ingress_pb2

    value = body_bytes(body, raw)
    with connect(address) as node:
        if is_dry_run():
            print_dry_run_on_invocation(node, _invocation_of(awakeable_id), "resolve an awakeable of", as_json)
            return
        request = ingress_pb2.ResolveAwakeableRequest(awakeable_id=awakeable_id, value=value)
        node.rpc(node.ingress.ResolveAwakeable, request)
    _print_outcome("resolved", awakeable_id, as_json)


@awakeables.command(short_help="Reject an awakeable: its handler gets an error.")
@click.argument("awakeable_id", metavar="ID")
@click.argument("message", type=MAY_BE_EMPTY)
@dry_run_option
@client_options
def reject(awakeable_id: str, message: str, address: str, as_json: bool) -> None:
    """Fail the awakeable ID: the handler that waits for it gets a terminal error with MESSAGE.

    \b
    Example:
      holdfast awakeables reject sign_1abc "not today"
    """
    from holdfast_proto import ingress_pb2

    with connect(address) as node:
        if is_dry_run():
            print_dry_run_on_invocation(node, _invocation_of(awakeable_id), "reject an awakeable of", as_json)
            return
        request = ingress_pb2.RejectAwakeableRequest(awakeable_id=awakeable_id, message=message)
        node.rpc(node.ingress.RejectAwakeable, request)
    _print_outcome("rejected", awakeable_id, as_json)


def _invocation_of(awakeable_id: str) -> str:
    """Return the id of the invocation that created an awakeable."""
    from holdfast_proto.names.identifiers import MalformedIdentifier, decode_awakeable_id, encode_invocation_id

    try:
        return encode_invocation_id(decode_awakeable_id(awakeable_id)[0])
    except MalformedIdentifier as error:
        raise CommandFailed(str(error), USAGE) from None


def _print_outcome(outcome: str, awakeable_id: str, as_json: bool) -> None:
    if as_json:
        print_json({"awakeable_id": awakeable_id, "outcome": outcome})
    else:
        click.echo(f"{outcome} {awakeable_id}")

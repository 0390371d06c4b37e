"""``holdfast transactions``"""

from __future__ import annotations

from contextlib import closing
from dataclasses import asdict
from importlib.util import find_spec

import click

from holdfast_cluster.cli.common.connection import connect
from holdfast_cluster.cli.common.durations import DurationType
from holdfast_cluster.cli.common.failure import FAILED, USAGE, CommandFailed
from holdfast_cluster.cli.common.options import client_options, dry_run_option, is_dry_run
from holdfast_cluster.cli.common.output import print_json
from holdfast_proto.installation import install_hint
from holdfast_proto.notation.text import Unreadable


@click.group()
def transactions() -> None:
    """Maintain the table that transaction steps keep in an app's database. See docs/integrations/databases.md.

    \b
    Example:
      holdfast transactions sql postgresql
    """


@transactions.command(short_help="Print the SQL that creates the tables.")
@click.argument("database", type=click.Choice(("postgresql", "sqlite"), case_sensitive=False))
def sql(database: str) -> None:
    """Print the SQL that creates the tables of transaction steps, for your migrations.

    \b
    Example:
      holdfast transactions sql postgresql
    """
    from holdfast.transactions import schema

    click.echo(schema(database), nl=False)


@transactions.command(short_help="Delete the rows that no retry, reset or restore can need.")
@click.argument("database", envvar="DATABASE_URL")
@click.option(
    "--keep",
    type=DurationType(),
    default=0,
    help="How long you keep copies of the cluster's data, if that is longer than backup.retention.",
)
@dry_run_option
@client_options
def prune(database: str, keep: float, address: str, as_json: bool) -> None:
    """Delete the rows of transaction steps whose invocations have been gone for longer than backups are kept.

    DATABASE is a PostgreSQL URL or a SQLite file [env DATABASE_URL]. Run this regularly, such as daily: one run notes
    that an invocation is gone, and a later one deletes its rows. The token must be an operator's or admin's that is not
    limited to some namespaces or services.

    A row is deleted when its note is older than both backup.retention and the oldest backup. The command does not
    delete the rows of other clusters, or the rows from before this cluster's latest restore, recovery or
    repartitioning. You may still repeat calls that were lost then, and those calls need their rows. Afterwards, delete
    the rows yourself. The columns cluster and history identify them.

    In a shared cluster, the cluster's operator prunes each team's database, and one run covers all namespaces. These
    rights suffice, and don't let the operator read results:

    \b
    GRANT SELECT (reference, cluster, history, invocation, gone_at_ms),
    UPDATE (gone_at_ms), DELETE ON holdfast_transactions TO pruner;

    \b
    Example:
      holdfast transactions prune postgresql://shop@db.internal/shop
    """
    if "postgres" in database.partition("://")[0] and find_spec("psycopg") is None:
        raise CommandFailed(f"this command needs additional packages: {install_hint('postgres')}", USAGE)
    import grpc

    from holdfast_cluster.programs.sources import transaction_rows
    from holdfast_cluster.programs.sources.outbox.database import DatabaseFailed, TableUnusable
    from holdfast_cluster.programs.sources.outbox.table import table_of
    from holdfast_proto import admin_pb2 as pb

    try:
        with closing(table_of(database).database) as opened, connect(address) as node:
            backup = node.rpc(node.admin.GetBackupStatus, pb.GetBackupStatusRequest())
            opened.connect()
            pruned = transaction_rows.prune(
                opened,
                lambda ids: node.rpc(node.admin.FindGoneInvocations, pb.FindGoneInvocationsRequest(ids=ids)),
                backup,
                keep_ms=round(keep * 1_000),
                is_dry_run=is_dry_run(),
            )
    except Unreadable as error:
        raise CommandFailed(str(error), USAGE) from None
    except TableUnusable as error:
        advice = "`holdfast transactions sql postgresql` prints the table, which this command must be able to change"
        raise CommandFailed(f"{error.reason}; {advice}", FAILED) from None
    except DatabaseFailed as error:
        raise CommandFailed(str(error), FAILED) from None
    except CommandFailed as failure:
        cause = failure.__cause__
        if not isinstance(cause, grpc.RpcError) or cause.code() is not grpc.StatusCode.PERMISSION_DENIED:
            raise
        raise CommandFailed(
            f"{cause.details()}. Pruning needs an operator or admin token that is not limited to some namespaces or "
            "services, because it depends on the whole cluster's backups",
            next_step="ask the cluster's operator to run this command on your database",
        ) from None
    if as_json:
        print_json(asdict(pruned) | {"dry_run": is_dry_run()})
        return
    click.echo(
        f"{'would delete' if is_dry_run() else 'deleted'} {pruned.deleted:,} rows; kept {pruned.needed:,} whose "
        f"invocations exist, {pruned.waiting:,} that a backup may need, and {pruned.in_doubt:,} of other clusters or "
        "from before a restore"
    )

"""``holdfast kafka`` and ``holdfast outbox``: clients of the cluster that run until they are stopped."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from importlib.util import find_spec
from typing import TYPE_CHECKING, Any, NoReturn, TypeVar

import click

from holdfast_cluster.cli.common.failure import FAILED, USAGE, CommandFailed
from holdfast_cluster.cli.common.options import connection_options, credential_environment, environment_namespace
from holdfast_proto.installation import install_hint
from holdfast_proto.notation.text import Unreadable, file_path, host_port, read

if TYPE_CHECKING:
    from holdfast_cluster.programs.sources.cluster_client import ClusterClient
    from holdfast_cluster.programs.sources.process import Source

F = TypeVar("F", bound=Callable[..., Any])


def source_options(function: F) -> F:
    """Add the options that both readers share, as the parameters ``address``, ``metrics`` and ``log_level``."""
    function = click.option(
        "--log-level",
        type=click.Choice(("debug", "info", "warning", "error"), case_sensitive=False),
        default="info",
        show_default=True,
        help="Minimum level to log.",
    )(function)
    function = click.option(
        "--metrics", metavar="HOST:PORT", help="Address for Prometheus metrics (lag, counts), like 127.0.0.1:9071."
    )(function)
    return connection_options(function)


def run_source(
    address: str, metrics: str | None, log_level: str, create_source: Callable[[ClusterClient], Source]
) -> None:
    """Run a source until the process is asked to stop."""
    from holdfast._client.credentials import Credentials
    from holdfast_cluster.core.config.config import LoggingConfig
    from holdfast_cluster.core.config.log_format import set_up_logging
    from holdfast_cluster.programs.sources.cluster_client import ClusterClient
    from holdfast_cluster.programs.sources.feed import SourceStopped
    from holdfast_cluster.programs.sources.process import main

    set_up_logging(LoggingConfig(level=log_level.lower()), "")  # type: ignore[arg-type]  # click has checked it
    environment = credential_environment()

    def start() -> tuple[Source, ClusterClient]:
        client = ClusterClient(address, Credentials.from_environment(environment))
        return create_source(client), client

    try:
        bind = None if metrics is None else host_port(metrics, port_min=0).rsplit(":", 1)
        main(start, None if bind is None else (bind[0].strip("[]"), int(bind[1])))
    except (Unreadable, ValueError) as error:
        raise CommandFailed(str(error), USAGE) from None
    except SourceStopped as error:
        raise CommandFailed(str(error), FAILED) from None
    except OSError as error:
        raise CommandFailed(f"{error.filename or metrics or ''}: {error.strerror}", FAILED) from None


def _fail_for_missing_extra(extra: str) -> NoReturn:
    raise CommandFailed(f"this command needs additional packages: {install_hint(extra)}", USAGE)


@click.command()
@click.option("--config", "-c", "config_file", metavar="FILE", help="A TOML file with clusters and subscriptions.")
@source_options
def kafka(config_file: str | None, address: str, metrics: str | None, log_level: str) -> None:
    """Read Kafka topics and start one invocation for each record, exactly once.

    Runs until it is stopped. Several such processes share the partitions of a topic. Subscriptions come from the file,
    or are created on the cluster's admin port, see docs/integrations/kafka.md.

    In another Kafka cluster, a group without offsets continues after the last record that Holdfast has read, if that
    record has the same offset there. Otherwise it starts at the oldest record, if all records are newer than that one.
    In any other case the reader waits until you set the offsets.

    \b
    Examples:
      holdfast kafka --config kafka.toml
      holdfast kafka --address 10.0.0.1:8081 --metrics 0.0.0.0:9071
    """
    if find_spec("confluent_kafka") is None:
        _fail_for_missing_extra("kafka")
    from holdfast_cluster.core.config.kafka_subscription import TOKEN_CALLBACK, Plan, read_plan
    from holdfast_cluster.programs.sources.process import Subscriptions

    plan = Plan({}, ())
    if config_file is not None:
        try:
            plan = read_plan(read(file_path(config_file)), environment_namespace(credential_environment()))
        except OSError as error:
            raise CommandFailed(f"{config_file} can't be read: {error.strerror}", USAGE) from None
        except Unreadable as error:
            raise CommandFailed(f"{config_file} {error}", USAGE) from None
        unknown = {item.cluster for item in plan.subscriptions} - plan.clusters.keys()
        if unknown:
            raise CommandFailed(f"{config_file} has no [clusters.{min(unknown)}], which a subscription names", USAGE)
        tables = [*plan.clusters.values(), *(item.options for item in plan.subscriptions)]
        if any(TOKEN_CALLBACK in table for table in tables):  # Its module may lie beside the file.
            sys.path.append(os.path.dirname(os.path.abspath(file_path(config_file))))
    run_source(address, metrics, log_level, lambda cluster: Subscriptions(plan, cluster.plan, cluster))


@click.command()
@click.argument("database", envvar="DATABASE_URL", required=False)
@click.option(
    "--sql",
    type=click.Choice(("postgresql", "sqlite"), case_sensitive=False),
    help="Print the SQL for its tables, for your migrations.",
)
@source_options
def outbox(database: str | None, sql: str | None, address: str, metrics: str | None, log_level: str) -> None:
    """Start an invocation for each outbox row that your app writes to its own database, exactly once.

    DATABASE is a PostgreSQL URL or a SQLite file [env DATABASE_URL]. Runs until it is stopped. With several such
    processes, one is active and another takes over when it is gone. See docs/integrations/databases.md.

    A takeover takes about 2 s if the active reader ends or is killed, 12 s if it is killed behind a connection pooler,
    and 25 s if it freezes or loses its network. With SQLite, you must end a frozen reader yourself. The reader notices
    a commit within milliseconds, or within 100 ms behind a pooler.

    \b
    Examples:
      holdfast outbox postgresql://shop@db.internal/shop
      holdfast outbox shop.db --metrics 127.0.0.1:9072
      holdfast outbox --sql postgresql
    """
    if sql is not None:
        from holdfast.outbox import schema

        click.echo(schema(sql), nl=False)
        return
    if not database:
        raise CommandFailed("name a DATABASE, or set DATABASE_URL", USAGE)
    if "postgres" in database.partition("://")[0] and find_spec("psycopg") is None:
        _fail_for_missing_extra("postgres")
    from holdfast_cluster.programs.sources.outbox.reader import OutboxReader
    from holdfast_cluster.programs.sources.outbox.table import table_of

    try:
        table = table_of(database)
    except Unreadable as error:
        raise CommandFailed(str(error), USAGE) from None
    run_source(address, metrics, log_level, lambda cluster: OutboxReader(table, cluster))

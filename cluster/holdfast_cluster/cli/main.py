"""``holdfast``: the commands by name.

A command's module is imported when it is used; its line in the help stands here.
"""

from __future__ import annotations

import errno
import io
import os
import sys
import traceback
from difflib import get_close_matches
from importlib import import_module
from typing import Any, NamedTuple

import click

from holdfast_cluster.cli.common.failure import AS_JSON, USAGE, CommandFailed
from holdfast_cluster.cli.common.options import refuse_empty_values


class Entry(NamedTuple):
    module: str
    """The module under `holdfast_cluster.cli` that defines the command."""
    summary: str
    """The command's line in ``holdfast --help``."""


COMMANDS = {
    "dev": Entry("dev.commands", "Run a node and your app for development; reloads on change."),
    "server": Entry("node.server", "Run a node."),
    "call": Entry("invocations.call", "Call a handler and wait for its result."),
    "send": Entry("invocations.call", "Start an invocation without waiting for its result."),
    "invocations": Entry("invocations.commands", "List, inspect, pause, resume, restart and end invocations."),
    "schedules": Entry("invocations.schedules", "Run handlers on a schedule: a cron expression or an interval."),
    "limits": Entry("services.limits", "Manage concurrency and rate limits."),
    "services": Entry("services.commands", "List, describe and configure services."),
    "deployments": Entry("services.deployments", "Register, list, describe, move and remove deployments."),
    "state": Entry("data.state", "Read and edit the state of virtual objects and workflows."),
    "sql": Entry("data.sql", "Query the cluster with SQL."),
    "awakeables": Entry("invocations.awakeables", "Complete awakeables that handlers wait for."),
    "kafka": Entry("sources.readers", "Start an invocation for each Kafka record."),
    "outbox": Entry("sources.readers", "Start an invocation for each outbox row in an app's database."),
    "sources": Entry("sources.status", "Show the Kafka subscriptions and outbox tables that feed the cluster."),
    "log": Entry("data.log", "Append to and read public logs."),
    "status": Entry("cluster.status", "Show the node and its partitions."),
    "cluster": Entry("cluster.commands", "Inspect and change the cluster; run one on this machine."),
    "nodes": Entry("cluster.nodes", "List the nodes of the cluster."),
    "partitions": Entry("cluster.nodes", "List the partitions, their leaders and replicas."),
    "top": Entry("cluster.top", "Watch nodes and partitions, the busiest first."),
    "config": Entry("node.config", "List the settings of a node."),
    "token": Entry("node.token", "Create a token for a client or an operator."),
    "identity": Entry("node.identity", "Create the key that signs requests to HTTP endpoints."),
    "simulate": Entry("dev.simulate", "Run nodes in a simulated world of faults."),
}

WITH_A_LOG = ("server", "simulate", "kafka", "outbox")
"""What they did not expect belongs there with its traceback. Others speak to somebody who has typed something."""

EPILOG = """\b
Exit codes: 0 done, 1 the operation failed, 2 wrong usage, 3 not found,
4 the node can't be reached or is not ready.

\b
Examples:
  holdfast dev app.py
  holdfast call greeter/greet '"Ada"'
  holdfast invocations list --status running
"""


class LazyCommands(click.Group):
    def list_commands(self, ctx: click.Context) -> list[str]:
        return list(COMMANDS)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        if cmd_name not in COMMANDS:
            return None
        command = getattr(import_module(f"holdfast_cluster.cli.{COMMANDS[cmd_name].module}"), cmd_name)
        assert isinstance(command, click.Command), cmd_name
        refuse_empty_values(command)
        return command

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        with formatter.section("Commands"):
            formatter.write_dl([(name, entry.summary) for name, entry in COMMANDS.items()])

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        ctx.meta[AS_JSON] = "--json" in args
        return super().parse_args(ctx, args)

    def invoke(self, ctx: click.Context) -> Any:
        try:
            return super().invoke(ctx)
        except click.UsageError as error:
            if isinstance(error, click.NoSuchOption) and error.option_name[1:].isdecimal():
                words = f"{error.format_message()} If it is a negative number, put -- before it."
                error = click.UsageError(words, error.ctx)
            if not ctx.meta[AS_JSON]:
                raise error from None
            with error.ctx or ctx:
                raise CommandFailed(error.format_message(), USAGE) from None
        except (click.ClickException, click.Abort, click.exceptions.Exit):
            raise
        except Exception as error:
            closed_pipe = isinstance(error, OSError) and error.errno == errno.EPIPE  # which click deals with
            if closed_pipe or ctx.invoked_subcommand in WITH_A_LOG:
                raise
            if isinstance(error, UnicodeEncodeError):  # of what was typed: `main` sees to what is printed
                words = f"{error.object!a} is not UTF-8: let the terminal, and LANG, say which characters are typed"
                raise CommandFailed(words, USAGE) from None
            place = traceback.extract_tb(error.__traceback__)[-1]
            where = f"{os.path.basename(place.filename)}:{place.lineno}"
            raise CommandFailed(f"the command itself failed, in {where}; please report it: {error}") from error

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        name = args[0]
        if name not in COMMANDS and not name.startswith("-"):
            close = get_close_matches(name, COMMANDS, n=2)
            ctx.fail(f"there is no command {name!r}" + (f"; did you mean {' or '.join(close)}?" if close else ""))
        return super().resolve_command(ctx, args)


@click.group(
    cls=LazyCommands, epilog=EPILOG, context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 100}
)
@click.version_option(package_name="holdfast", prog_name="holdfast", message="%(prog)s %(version)s")
def cli() -> None:
    """Durable execution for ordinary Python functions.

    Commands that contact a node take --address (or HOLDFAST_ADDRESS; default 127.0.0.1:8081, the node's gRPC port) and
    --json, which prints one JSON document on stdout.
    """


def main(arguments: list[str] | None = None) -> Any:
    """Entry point of the ``holdfast`` script. Never returns."""
    # Otherwise gRPC writes a line of its own for each failed TLS handshake, also amid JSON, and without an address.
    os.environ.setdefault("GRPC_VERBOSITY", "ERROR")
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper):
            stream.reconfigure(errors="backslashreplace")  # names hold more characters than some terminals have
    return cli.main(args=arguments, prog_name="holdfast")

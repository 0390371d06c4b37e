"""``holdfast dev``"""

from __future__ import annotations

import errno
import os
from collections.abc import Collection

import click

from holdfast_cluster.cli.common.failure import USAGE, CommandFailed
from holdfast_cluster.cli.common.options import MAY_BE_EMPTY, node_settings

DATA_DIR = ".holdfast"
STOP_GRACE = "500ms"
"""A short grace period, so that Ctrl-C is fast. Waiting clients receive an error that asks them to retry."""


@click.command()
@click.argument("app")
@click.argument("arguments", nargs=-1, type=MAY_BE_EMPTY)
@click.option("--data-dir", metavar="DIRECTORY", help=f"Where the node stores its data.  [default: {DATA_DIR}]")
@click.option("--ephemeral", is_flag=True, help="Keep the data in a temporary directory that is removed at the end.")
@node_settings
def dev(
    app: str,
    arguments: tuple[str, ...],
    data_dir: str | None,
    ephemeral: bool,
    config_file: str | None,
    port_base: int | None,
    log_level: str | None,
    settings: tuple[str, ...],
) -> None:
    """Run a node and your app together, for development.

    APP is the program that production runs, which calls serve([...]) or starts an Endpoint: a file, a module as for
    python -m, or a command. Put -- before APP if its ARGUMENTS include options. It serves the local node, whatever
    address, cluster or certificate it names. APP may also be FILE:ATTRIBUTE or MODULE:ATTRIBUTE, where the attribute
    holds a service or a list of services; they are served without interceptors or a codec. For Restate's Node.js SDK,
    APP is a TypeScript or JavaScript file, or a package.json with a "dev" or "start" script, that serves on the port in
    PORT (9080).

    The app runs in its own process, is registered automatically, and is restarted when one of its files changes or it
    crashes while serving. Invocations survive that, and a restart of this command. breakpoint() opens the debugger in
    this terminal, and the node waits for it; a step's own timeout still applies.

    A file .env in the current directory adds variables for the node and the app; those that are set already win.
    ${NAME} in a value is expanded, except in single quotes. The command's errors name a variable instead of its value,
    but it does show the addresses, folders and namespace that it uses.

    \b
    Examples:
      holdfast dev app.py
      holdfast dev shop.app
      holdfast dev -- python -m shop.app --verbose
      holdfast dev shop.services:all_services --port-base 9000
      holdfast dev src/app.ts
      holdfast dev app.py --ephemeral
    """
    from contextlib import ExitStack
    from pathlib import Path
    from tempfile import TemporaryDirectory

    from holdfast_cluster.cli.common.failure import USAGE, CommandFailed
    from holdfast_cluster.cli.dev.app_process import AppTarget
    from holdfast_cluster.cli.dev.env_file import hiding_values, load_env_file

    if ephemeral and data_dir is not None:
        raise CommandFailed("--ephemeral and --data-dir can't be used together", USAGE)
    added = load_env_file(Path(".env"))
    with hiding_values(added), ExitStack() as stack:
        target = AppTarget.of(app, arguments)
        if ephemeral:
            data_dir = stack.enter_context(TemporaryDirectory(prefix="holdfast-dev-", ignore_cleanup_errors=True))
        _run(
            target,
            data_dir,
            config_file=config_file,
            port_base=port_base,
            log_level=log_level,
            settings=settings,
            secret_variables=added,
        )


def _run(
    target: object,
    data_dir: str | None,
    config_file: str | None,
    port_base: int | None,
    log_level: str | None,
    settings: tuple[str, ...],
    secret_variables: Collection[str],
) -> None:
    from holdfast_cluster.cli.dev.app_process import FORK_SUPPORT, AppTarget

    os.environ.setdefault(FORK_SUPPORT, "0")  # gRPC reads this variable when the next line imports it.
    from holdfast_cluster.cli.dev import session
    from holdfast_cluster.cli.node.config import load_config
    from holdfast_cluster.node.processes.layout import needs_supervisor

    assert isinstance(target, AppTarget)
    defaults = {
        "node.data_dir": DATA_DIR,
        "node.stop_grace": STOP_GRACE,
        "logging.level": "warning",
        "upgrade.finish_after": "0s",
    }
    config = load_config(
        config_file,
        port_base,
        log_level=log_level,
        settings=settings,
        flags={"node.data_dir": data_dir},
        defaults=defaults,
        secret_variables=secret_variables,
    )
    if needs_supervisor(config):
        raise CommandFailed(
            "`holdfast dev` runs one process, but node.processes or the data directory has several; use "
            "`holdfast server`, which can also reduce the directory to one process", USAGE,
        )  # fmt: skip
    session.main(config, target, _report)


def _report(text: str) -> None:
    try:
        click.echo(f"▸ {text}", err=True)
    except OSError as error:
        if error.errno != errno.EIO:  # The terminal is closed, and the app and the node must still stop in order.
            raise

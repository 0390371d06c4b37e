"""``holdfast server``"""

from __future__ import annotations

import gc
import sys

import click

from holdfast_cluster.cli.common.options import node_settings


@click.command()
@node_settings
@click.option("--data-dir", metavar="DIRECTORY", help="Where the node stores its data (node.data_dir).")
@click.option("--processes", metavar="N", help="Run N processes, to use N cores (node.processes).")
def server(
    config_file: str | None,
    port_base: int | None,
    log_level: str | None,
    settings: tuple[str, ...],
    data_dir: str | None,
    processes: str | None,
) -> None:
    """Run a node until it is stopped (SIGTERM, Ctrl-C).

    `holdfast config` lists the settings, and where they can be given. Exit codes: 0 stopped on request, 1 failed while
    running, 2 did not start.

    With --processes, commands, /ready and /metrics cover the whole server, but limits such as ingress.connections_max
    apply to each process. The servers of a cluster may have different numbers of processes.

    The server restarts a process that crashes, or that hangs for a minute. The partitions of that process are
    unavailable meanwhile, unless other machines have replicas. If a process fails five times without a healthy minute
    in between, the whole server exits.

    \b
    Examples:
      holdfast server --data-dir /var/lib/holdfast
      holdfast server --config /etc/holdfast.toml --port-base 8100
      holdfast server --processes 4 --set node.partitions=16
      holdfast server --set node.partitions=8 --set services.journal_retention=7d
    """
    gc.disable()  # Imports are faster without collections; the node enables them again.
    from holdfast_cluster.cli.node.config import load_config
    from holdfast_cluster.node.processes.layout import needs_supervisor

    flags = {"node.data_dir": data_dir, "node.processes": processes}
    config = load_config(config_file, port_base, log_level, settings, flags)
    if needs_supervisor(config):
        from holdfast_cluster.node.processes import supervisor

        gc.enable()
        sys.exit(supervisor.main(config))
    from holdfast_cluster.node.server import main

    sys.exit(main(config))

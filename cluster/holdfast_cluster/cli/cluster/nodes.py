"""``holdfast nodes`` and ``holdfast partitions``"""

from __future__ import annotations

import click

from holdfast_cluster.admin.documents import document_of
from holdfast_cluster.cli.cluster.tables import PARTITION_COLUMNS, partition_row, print_nodes
from holdfast_cluster.cli.common.connection import connect
from holdfast_cluster.cli.common.options import client_options
from holdfast_cluster.cli.common.output import print_json, print_table

_list = click.argument("verb", type=click.Choice(["list"]), required=False, expose_value=False)
"""An optional "list" argument, for consistency with the other commands that list things."""


@click.command()
@_list
@client_options
def nodes(address: str, as_json: bool) -> None:
    """List the nodes of the cluster.

    A node's release is unknown while the node does not answer.

    \b
    Examples:
      holdfast nodes
      holdfast nodes --json --address 10.0.0.2:8081
    """
    with connect(address) as node:
        status = node.cluster_status(with_releases=True)
    if as_json:
        print_json([document_of(each) for each in status.nodes])
    else:
        print_nodes(status)


@click.command()
@_list
@client_options
def partitions(address: str, as_json: bool) -> None:
    """List the partitions of the cluster, with their leaders and replicas.

    \b
    Examples:
      holdfast partitions
      holdfast partitions --json --address 10.0.0.2:8081
    """
    with connect(address) as node:
        found = node.cluster_status().partitions
    if as_json:
        print_json([document_of(each) for each in found])
    else:
        print_table(PARTITION_COLUMNS, [partition_row(each) for each in found], empty="no partitions")

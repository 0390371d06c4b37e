"""The files that keep a cluster from running again after a recovery has replaced it with another one.

The new cluster has a new name, so the two never exchange a message. That alone would let a majority of the old members
continue on their own, and run every handler a second time. So the recovered node names its predecessors in each
`Hello`, and an old member that receives one stops and marks its directory. The recovery marks the surviving directories
itself. An old majority that can't reach the recovered node can't be stopped in this way, or in any other.
"""

from __future__ import annotations

from collections.abc import Iterable

from holdfast_log.runtime.files import Disk, read_file, write_file
from holdfast_log.types import WrongDirectory

PREDECESSORS = "replaces"
"""The file with the names of the clusters that this directory was recovered from, one per line."""
SUCCESSOR = "replaced-by"
"""The file with the name of the cluster that has replaced this directory's cluster."""


class ClusterReplaced(WrongDirectory):
    def __init__(self, directory: str, successor: str) -> None:
        super().__init__(
            f"{directory} belongs to a cluster that `holdfast cluster recover` has replaced with cluster "
            f"{successor!r}. To join that cluster, start this node on an empty data directory with "
            f"node.cluster={successor}. To abandon the recovery instead, stop that cluster and delete "
            f"{directory}/{SUCCESSOR}"
        )


def read_predecessors(disk: Disk, directory: str) -> tuple[str, ...]:
    return tuple(_read(disk, f"{directory}/{PREDECESSORS}").splitlines())


def write_predecessors(disk: Disk, directory: str, clusters: Iterable[str]) -> None:
    write_file(disk, f"{directory}/{PREDECESSORS}", "".join(f"{name}\n" for name in clusters).encode())


def read_successor(disk: Disk, directory: str) -> str:
    """Return the name of the cluster that has replaced this directory's cluster; empty if none has."""
    return _read(disk, f"{directory}/{SUCCESSOR}").strip() if SUCCESSOR in disk.list_directory(directory) else ""


def write_successor(disk: Disk, directory: str, cluster: str) -> None:
    write_file(disk, f"{directory}/{SUCCESSOR}", f"{cluster}\n".encode())


def _read(disk: Disk, path: str) -> str:
    try:
        return read_file(disk, path).decode(errors="replace")
    except (FileNotFoundError, NotADirectoryError):
        return ""

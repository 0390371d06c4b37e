"""The names of scratch folders, which hold temporary blobs in an app's store::

    scratch/CLUSTER/HISTORY/NAMESPACE/INVOCATION-RUN

Several clusters may share a store, and a restored copy has its original's id, so the name has the id and the history.
It ends with the invocation that first claims it, so that a sweep also finds a claim that is not durable yet.
"""

from __future__ import annotations

import re
from hashlib import blake2b
from typing import NamedTuple

from holdfast_proto.names.identifiers import decode_invocation_id
from holdfast_proto.names.namespaces import display_name, parse_namespace

STORE_VARIABLE = "HOLDFAST_BLOBS"
DEFAULT_STORE = "blobs"
"""The folder in the data directory of a node that runs beside its app."""
SCRATCH = "scratch"
LOOKED_UP_MAX = 1_000
"""The folders in one request for their claims, which a node reads on its event loop."""
_FOLDER = re.compile(rf"{SCRATCH}/([0-9a-f]{{16}})/(0|[1-9][0-9]{{0,18}})/([^/]+)/([^/]{{1,80}})-[0-9a-f]{{8}}")


class ScratchFolder(NamedTuple):
    cluster_id: int
    history: int
    namespace: str
    origin: bytes
    """The id of the invocation that has named it."""


def cluster_prefix(cluster_id: int) -> str:
    return f"{SCRATCH}/{cluster_id:016x}"


def folder_name(*, cluster_id: int, history: int, namespace: str, invocation_id: str, run: str) -> str:
    """``run`` tells apart the invocations that use one id after each other."""
    digest = blake2b(f"{invocation_id} {run}".encode(), digest_size=4).hexdigest()
    return f"{cluster_prefix(cluster_id)}/{history}/{display_name(namespace)}/{invocation_id}-{digest}"


def parse_folder(name: str) -> ScratchFolder | None:
    """Return None unless the name has the form that `folder_name` gives."""
    if (found := _FOLDER.fullmatch(name)) is None:
        return None
    try:
        return ScratchFolder(
            int(found[1], 16), int(found[2]), parse_namespace(found[3]), decode_invocation_id(found[4])
        )
    except ValueError:
        return None

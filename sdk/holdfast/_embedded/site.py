"""The node of ``serve(data_dir=...)``, which lets a small site run with one background command.

::

    the command ─┬─ the node and the outbox readers ◀── a Unix socket ── web processes, the CLI
                 └─ worker processes, if it supervises any; otherwise it is the worker itself

The handlers are ordinary workers of that node. So all options of a worker apply, and changed code takes over an
invocation only if it can replay its journal.
"""

from __future__ import annotations

import asyncio
import atexit
import os
from collections.abc import Coroutine, Iterable
from contextlib import ExitStack
from pathlib import Path

from holdfast._blobs import location
from holdfast._sdk_logger import SdkLogger
from holdfast.errors import DefinitionError, FolderInUse
from holdfast_proto.installation import require_server
from holdfast_proto.names.namespaces import NAMESPACE_VARIABLE
from holdfast_proto.names.scratch import DEFAULT_STORE
from holdfast_proto.system.platforms import refusal_of_node

logger = SdkLogger()

PathName = str | os.PathLike[str]
CLUSTER_VARIABLES = "HOLDFAST_CONNECT", "HOLDFAST_REGISTER", NAMESPACE_VARIABLE
"""They would send the handlers elsewhere, and leave the folder's work undone."""
PORT_MAX = 65_535


def require_node(feature: str) -> None:
    """Raise DefinitionError where no node can run, and ImportError without holdfast-server."""
    if refusal := refusal_of_node(feature):
        raise DefinitionError(refusal)
    require_server(feature)


def site_of(
    data_dir: PathName | None,
    outbox: PathName | Iterable[PathName] | None,
    *,
    is_dev: bool,
    ui_port: int | None = None,
    **cluster_options: object,
) -> Site | None:
    """Return None unless `serve` must run a node. Raises DefinitionError, ImportError and OSError."""
    if data_dir is None:
        if outbox is not None:
            raise DefinitionError("outbox needs data_dir; with a separate server, run `holdfast outbox` instead")
        if ui_port is not None:
            raise DefinitionError("ui_port needs data_dir; a separate server serves the web UI on its admin port")
        return None
    if ui_port is not None and (type(ui_port) is not int or not 0 <= ui_port <= PORT_MAX):
        raise DefinitionError(f"ui_port must be an int from 0 to {PORT_MAX}, such as 9070, got {ui_port!r}")
    if not os.fspath(data_dir):
        raise DefinitionError("data_dir is empty; name the directory in which the node keeps its data")
    given = [name for name, value in cluster_options.items() if value]
    if given := given + [name for name in CLUSTER_VARIABLES if os.environ.get(name)]:
        raise DefinitionError(f"data_dir runs a node of its own on a Unix socket, so remove {' and '.join(given)}")
    if is_dev:
        advice = "; run `holdfast outbox` to read the outbox" if outbox else ""
        unused = "data_dir is" if ui_port is None else "data_dir and ui_port are"
        logger.warning("`holdfast dev` has its own node, so %s not used%s", unused, advice)
        return None
    os.environ.pop("HOLDFAST_CONNECT", None)  # An empty one would keep the handlers from connecting.
    outboxes = [outbox] if isinstance(outbox, str | os.PathLike) else outbox or ()
    databases = tuple(dict.fromkeys(os.fspath(each) for each in outboxes))
    return Site(Path(data_dir).expanduser().resolve(), databases, ui_port)


class Site:
    """Each worker process creates one for its `address`, but only the first process calls `run`."""

    def __init__(self, path: Path, outboxes: tuple[str, ...], ui_port: int | None) -> None:
        require_node("serve(data_dir=...)")
        from holdfast_cluster.embedding import node_address_in

        self._path = path
        self._outboxes = outboxes
        self._ui_port = ui_port
        location.DEFAULTS.append(location.default_store(path))
        until_exit = ExitStack()
        atexit.register(until_exit.close)
        self.address = node_address_in(path, until_exit)

    async def run(self, serving: Coroutine[object, None, int]) -> int:
        """Run the node for as long as ``serving`` lasts, and return its result.

        Raises FolderInUse, OSError, and DefinitionError for a setting or a database's address."""
        from holdfast_cluster import embedding

        with ExitStack() as cleanup:
            cleanup.callback(serving.close)
            try:
                folder = await embedding.Folder.acquire(self._path)
                cleanup.callback(folder.close)
                (folder.path / DEFAULT_STORE).mkdir(exist_ok=True)  # Web processes may use it before any step does.
                options = embedding.SiteOptions(self._outboxes, os.getcwd(), self._ui_port)
                node = embedding.NodeProcess(folder, {}, has_ui=False, on_notice=lambda _: None, site=options)
                cleanup.callback(node.kill)
                await node.serve()
            except embedding.FolderLocked as error:
                raise FolderInUse(str(error)) from None
            except ValueError as error:
                raise DefinitionError(str(error)) from None
            logger.info("the node is ready; clients and commands need HOLDFAST_ADDRESS=%s", folder.public_address)
            if folder.ui_link_file.exists():
                logger.info("the link that signs in to the web UI is in %s", folder.ui_link_file)
            # `serving` installs its signal handlers before it first waits.
            asyncio.get_running_loop().call_soon(embedding.announce_stop_on_sigterm)
            try:
                return await serving
            finally:
                folder.announce_stop()
                await node.stop()

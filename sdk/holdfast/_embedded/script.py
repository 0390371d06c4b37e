"""A *script* is an `Embedded` block of the user's own program. It is started again to continue its work, perhaps
after an edit. A web app is not: its equal calls come from different people, and nobody watches its releases.
"""

from __future__ import annotations

import asyncio
import os
import sys
import sysconfig
from collections.abc import Callable, Sequence
from hashlib import sha256
from pathlib import Path
from threading import get_ident

from holdfast._client.connection import Connection
from holdfast._embedded.advice import describe_second_run
from holdfast._embedded.connection import ScriptConnection
from holdfast._embedded.fingerprints import Fingerprint, fingerprint_of
from holdfast._embedded.journal import EditedSteps
from holdfast._embedded.notes import Notes
from holdfast._embedded.open_calls import OpenCall, OpenCalls
from holdfast._embedded.unnoted_calls import find_unnoted_calls, sample_unnoted_work
from holdfast._registration import ServiceBase
from holdfast._sdk_logger import SdkLogger
from holdfast._serving.worker.version import source_hash
from holdfast.codec import PLAINTEXT, Codec
from holdfast.errors import DefinitionError
from holdfast.handler import HandlerType
from holdfast_proto import ingress_pb2 as pb
from holdfast_proto.system.asyncio_internals import running_loop

logger = SdkLogger()

NOTES_DIRECTORY = "script"
EDITION_BYTES = 6
_PACKAGE_DIRECTORIES = frozenset(("site-packages", "dist-packages"))

Flow = tuple[int, object]
"""A thread, and its running task if it has one."""


def current_flow() -> Flow:
    return get_ident(), None if running_loop() is None else asyncio.current_task()


def is_script(embedded: type) -> bool:
    """Return whether the main file is the user's own, or ``__main__`` has imported this class or its package.

    The latter covers a notebook, and a script in a place for installed programs. A web server has imported neither."""
    main, package = vars(sys.modules["__main__"]), sys.modules["holdfast"]
    if (file := main.get("__file__")) and not _is_installed(Path(file)):
        return True
    return any(each is embedded or each is package for each in list(main.values()))


def _is_installed(file: Path) -> bool:
    """Return whether this is a launcher such as ``bin/gunicorn``, or a module that ``python -m`` has found."""
    return any(
        (path.parent.name == "bin" and path.suffix != ".py")
        or not _PACKAGE_DIRECTORIES.isdisjoint(path.parts)
        or path.is_relative_to(sysconfig.get_path("stdlib"))
        for path in (file.absolute(), file.resolve())
    )


class Script:
    """What one start of a script knows of the earlier ones. Raises OSError."""

    connection: ScriptConnection
    """That of the block's client, which sets it."""

    def __init__(
        self, flow: Flow, services: Sequence[ServiceBase], folder: Path, codec: Codec | None, began_ms: int
    ) -> None:
        self._flow = flow
        self._codec = codec or PLAINTEXT
        self._began_ms = began_ms
        self._searched = folder / NOTES_DIRECTORY / "searched"
        self._unfinished: dict[bytes, str] = {}  # By digest: ids of keyless work of earlier starts, until a warning.
        self._handlers = {(s.name, h.name): h.type for s in services for h in s.handlers.values()}
        self.calls = OpenCalls(Notes(folder / NOTES_DIRECTORY / "calls", codec), began_ms)
        self.steps = EditedSteps(_edition_of(services), Notes(folder / NOTES_DIRECTORY / "steps", codec))

    async def review_calls(self, connection: Connection) -> None:
        """Bring the open calls up to date, once the node runs. Raises IngressError."""
        if not self._searched.exists():
            async for call in find_unnoted_calls(connection, self._codec, self._began_ms):
                self.calls.adopt(call)
            self._searched.touch()
        await self.calls.forget_old(connection)
        self._unfinished = await sample_unnoted_work(connection, self._codec, self._began_ms) | self.calls.earlier_ids()

    async def take_earlier(self, fingerprint: Fingerprint) -> OpenCall | None:
        """Like `OpenCalls.take_earlier`. No later request doubles work that the script has continued."""
        if (call := await self.calls.take_earlier(fingerprint, self.connection)) is not None:
            for digest in call.fingerprint.digests:
                self._unfinished.pop(digest, None)
        return call

    def warn_if_doubled(self, request: pb.InvokeRequest, serialize: Callable[[], bytes]) -> None:
        """Take a request that starts a new invocation. Warn once if it has no key, and equals interrupted work."""
        target = request.target
        if not self._unfinished or request.HasField("idempotency_key") or not self.takes_idempotency_key(target):
            return
        digests = fingerprint_of(request, serialize).digests
        if earlier_id := next(filter(None, map(self._unfinished.get, digests)), None):
            self._unfinished = {}
            logger.warning("%s", describe_second_run(f"{target.service}/{target.handler}", earlier_id))

    @property
    def is_calling(self) -> bool:
        """Whether the running code is the script's own, rather than a step or a web server's request."""
        return current_flow() == self._flow

    @property
    def is_async(self) -> bool:
        """Whether the running coroutine is on the script's own thread, and not on that of a `SyncClient`."""
        return get_ident() == self._flow[0]

    def takes_idempotency_key(self, target: pb.Target) -> bool:
        """A workflow's run takes none, and a handler that is not served here may be one."""
        kind = self._handlers.get((target.service, target.handler), HandlerType.WORKFLOW_RUN)
        return not target.HasField("key") or kind is not HandlerType.WORKFLOW_RUN


def _edition_of(services: Sequence[ServiceBase]) -> bytes:
    """Return what changes with an edit of the program, or of its command line."""
    functions = [handler.function for service in services for handler in service.handlers.values()]
    try:
        main = Path(getattr(sys.modules["__main__"], "__file__", None) or "").read_bytes()
        return sha256(ascii((source_hash(functions, services), main, sys.argv[1:])).encode()).digest()[:EDITION_BYTES]
    except (DefinitionError, OSError) as error:  # For example, it is a notebook.
        logger.debug("each block counts as an edit, because the program's source is not available: %s", error)
        return os.urandom(EDITION_BYTES)

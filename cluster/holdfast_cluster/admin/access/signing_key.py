"""The secret with which all nodes sign and verify the URLs of streams.

The leader of partition 0 creates it on first use and stores it as a document, a named byte string in its replicated
tables. So it needs no setting, and outlives restarts. No operation or SQL table shows it.
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Mapping

from holdfast_cluster.admin.commands import submit_command
from holdfast_cluster.admin.node_methods import BYTES, NOTHING, MethodTable, NodeMethod
from holdfast_cluster.core.routing.router import Router
from holdfast_partition_processor.leader.processor import PartitionProcessor
from holdfast_partition_processor.machine.deployments import CATALOG_PARTITION
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.command import PutDocument

SIGNING_KEY = NodeMethod("SigningKey", NOTHING, BYTES)
"""The internal method that returns the key."""
DOCUMENT = "security/signing-key"
KEY_BYTES = 32
FETCH_SECONDS_MAX = 5.0


class SigningKey:
    def __init__(self, router: Router, processors: Mapping[int, PartitionProcessor], methods: MethodTable) -> None:
        self._router = router
        self._processors = processors
        self._key: bytes | None = None
        self._creating = asyncio.Lock()
        methods.serve(SIGNING_KEY, self.serve)

    async def get(self) -> bytes:
        """Return the key. It never changes, so a node fetches it only once. Raises AdminError."""
        if self._key is None:
            self._key = await SIGNING_KEY.at_leader(
                self._router, CATALOG_PARTITION, request=None, seconds_max=FETCH_SECONDS_MAX
            )
        return self._key

    async def serve(self, _: None) -> bytes:
        """Return the key as the leader of partition 0. Raises AdminError."""
        async with self._creating:
            if (key := self._stored()) is None:
                # An earlier request may have given up on a key that is still on its way through the log. The reply to
                # any later command shows that it has been applied.
                await self._put(f"{DOCUMENT}/barrier", None)
                if (key := self._stored()) is None:
                    key = secrets.token_bytes(KEY_BYTES)
                    await self._put(DOCUMENT, key)
            return key

    def _stored(self) -> bytes | None:
        return self._processors[CATALOG_PARTITION].storage.get(t.DOCUMENTS, b"", DOCUMENT.encode())

    async def _put(self, name: str, content: bytes | None) -> None:
        processor = self._processors[CATALOG_PARTITION]
        await submit_command(processor, lambda number: PutDocument(name, content, number))

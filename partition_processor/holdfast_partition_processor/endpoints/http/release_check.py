"""Holds back the requests to an HTTP app that an old release of Holdfast's SDK has registered, until it is upgraded.

HTTP has no handshake, and the response to an attempt names no release. The registration is no proof either, since an
app can be upgraded in place. So the node asks for the manifest before its first request. While that shows an old SDK,
the app counts as unreachable: its work waits, and uses up no attempts.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from google.protobuf.message import DecodeError

from holdfast_partition_processor.endpoints.http.client import Connections, FetchedResponse, HttpFailed, LinkUser
from holdfast_partition_processor.endpoints.sdk_release import old_sdk_refusal
from holdfast_proto import endpoint_pb2 as ep
from holdfast_proto.features.http_binding import MANIFEST_TYPE

RECHECK_SECONDS = 1.0
"""The pause between two requests for the manifest. All attempts that arrive meanwhile share the next one."""


class ReleaseCheck:
    """The `Connections` of one such deployment. ``discover`` requests its manifest, and raises HttpFailed."""

    def __init__(
        self, address: str, connections: Connections, discover: Callable[[], Awaitable[FetchedResponse]]
    ) -> None:
        self._address = address
        self._connections = connections
        self._discover = discover
        self._loop = asyncio.get_running_loop()
        self._is_upgraded = False
        self._waiting: dict[LinkUser, None] = {}
        self._checking: asyncio.Task[None] | None = None
        self._not_before = 0.0  # The loop time of the next request.

    def connect(self, user: LinkUser) -> None:
        if self._is_upgraded:
            self._connections.connect(user)
            return
        self._waiting[user] = None
        if self._checking is None:
            self._checking = self._loop.create_task(self._check())

    def withdraw(self, user: LinkUser) -> None:
        self._waiting.pop(user, None)
        self._connections.withdraw(user)

    def close(self) -> None:
        if self._checking is not None:
            self._checking.cancel()

    async def _check(self) -> None:
        await asyncio.sleep(max(0.0, self._not_before - self._loop.time()))
        problem = await self._find_problem()
        self._is_upgraded, self._checking = problem is None, None
        self._not_before = self._loop.time() + RECHECK_SECONDS
        for user in list(self._waiting):
            if user not in self._waiting:
                continue  # The callback of an earlier one has withdrawn it.
            del self._waiting[user]
            if problem is None:
                self._connections.connect(user)
            else:
                user.unreachable(problem)

    async def _find_problem(self) -> str | None:
        """Return why the app must get no request now, or None if it runs a release that nodes talk to."""
        unknown = f"{self._address} was registered by an old SDK, and does not show which one it runs now"
        try:
            response = await self._discover()
            if response.head.status != 200 or response.content_type != MANIFEST_TYPE:
                return f"{unknown}: GET /discover has HTTP status {response.head.status}, and no manifest of Holdfast"
            return old_sdk_refusal(f"the app at {self._address}", ep.DiscoverResponse.FromString(response.body).sdk)
        except (HttpFailed, DecodeError) as error:
            return f"{unknown}: {error}"

"""Administration on any node: what concerns one partition is done where its leader is, whichever node was asked.

The rpc travels as it is, and is tried again at the next leader when the first one vanished. Only what would be done
twice then is not: the operator is told that it may have happened.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

import grpc

from holdfast_cluster.routing import admin_error
from holdfast_cluster.routing.admin_error import AdminError, Unavailable
from holdfast_cluster.routing.messages import Administer, Administered, Answer, Refused
from holdfast_cluster.routing.request import Request
from holdfast_cluster.routing.router import Router
from holdfast_log.types import LogError

SECONDS_MAX = 30.0
"""An endpoint may take its time to say what it runs, and a partition to find its next leader."""

_STATUSES: dict[int, grpc.StatusCode] = {status.value[0]: status for status in grpc.StatusCode}
_ERRORS: dict[grpc.StatusCode, type[AdminError]] = {
    kind.status: kind
    for kind in (admin_error.InvalidRequest, admin_error.NotFound, admin_error.Refused, admin_error.NoRoom, Unavailable)
}

UNKNOWN_METHOD = "this release does not know the method"
"""How a node, of whatever release, begins its refusal of what came after it."""

Work = Callable[[str, bytes], Awaitable[bytes]]
"""Does what an rpc says, of a partition that this node leads. Raises AdminError."""


class EarlierRelease(admin_error.Refused):
    """The leader does not know the method."""

    def __init__(self, partition: int) -> None:
        super().__init__(
            f"not yet: the leader of partition {partition} runs an earlier release; this needs every node of the"
            " cluster on the present one"
        )


class NoLeader(Unavailable):
    """Too few of the nodes that keep the partition reach each other."""

    def __init__(self, partition: int) -> None:
        super().__init__(
            f"partition {partition} has no leader: most of the nodes that keep it have to reach each other; "
            "`holdfast cluster status` says more"
        )


def refused_there(refused: Refused) -> AdminError:
    """The same error as if it had happened here."""
    status = _STATUSES.get(refused.code, grpc.StatusCode.UNAVAILABLE)
    error = _ERRORS.get(status, AdminError)(refused.message)
    error.status, error.http_status = status, refused.http_status
    return error


async def at_leader(
    router: Router,
    partition: int,
    method: str,
    request: bytes,
    *,
    repeatable: bool = True,
    seconds_max: float = SECONDS_MAX,
) -> bytes:
    """Raises AdminError."""
    asked = _Asked(router, repeatable)
    asked.partition, asked.question = partition, Administer(method, request)
    try:
        async with asyncio.timeout(seconds_max):
            router.ask(asked)
            answer = await asked.answer
    except TimeoutError:
        if not router.is_led(partition):
            raise NoLeader(partition) from None
        raise Unavailable(f"the leader of partition {partition} did not answer within {seconds_max:g} s") from None
    finally:
        asked.withdraw()
    if isinstance(answer, Refused):
        if answer.message.startswith(UNKNOWN_METHOD):
            raise EarlierRelease(partition)
        raise refused_there(answer)
    assert isinstance(answer, Administered), answer
    return answer.response


class _Asked(Request):
    def __init__(self, router: Router, repeatable: bool) -> None:
        super().__init__()
        self.answer: asyncio.Future[Answer] = asyncio.get_running_loop().create_future()
        self._router = router
        self._repeatable = repeatable

    def answered(self, answer: Answer) -> None:
        if not self.answer.done():
            self.answer.set_result(answer)

    def moved(self, error: LogError, taken: bool) -> None:
        if self.answer.done():
            return
        if taken and not self._repeatable:
            self.answer.set_exception(Unavailable(f"{error}; it may have been done all the same"))
        else:
            self._router.ask_again(self)

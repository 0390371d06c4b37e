"""Puts the questions of one request to the partitions' leaders, and notes whether any answer is missing."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Iterable
from typing import Protocol, TypeVar, get_type_hints

import msgspec

from holdfast_cluster.admin.leader_requests import EarlierRelease, NoLeader, at_leader
from holdfast_cluster.admin.node_methods import BYTES, NodeMethod, as_msgpack
from holdfast_cluster.admin.node_requests import AdminNode, check_started
from holdfast_cluster.admin.waits.questions import AnyQuestion, CausesOf, Replicas
from holdfast_cluster.core.routing.admin_error import NotFound, Unavailable
from holdfast_cluster.core.routing.router import Router
from holdfast_partition_processor.model.ids import partition_of_id
from holdfast_proto import admin_pb2 as pb
from holdfast_proto.identifiers import decode_invocation_id, encode_invocation_id

T = TypeVar("T")
T_co = TypeVar("T_co", covariant=True)

EXPLAIN = "ExplainInvocation"
"""The rpc that earlier releases forward to an invocation's leader."""
ELECTION_SECONDS_MAX = 5.0
"""How long a request waits for a leader, before a local replica answers with what it has."""
SECONDS_MAX = 15.0
"""After this time a request responds with what it has found. The web UI waits for 20 s."""


class Question(Protocol[T_co]):
    async def answer(self, replicas: Replicas, partition: int) -> T_co: ...


def _replicas_of(node: AdminNode) -> Replicas:
    return Replicas(node.processors, node.invokers, node.movers, node.router.partitions)


def inquiry_at(node: AdminNode) -> Inquiry:
    """Raises Unavailable."""
    if not node.router.alone:
        return Inquiry(_replicas_of(node), node.router)
    check_started(node)
    return Inquiry(_replicas_of(node))


async def serve_question(node: AdminNode, request: tuple[int, AnyQuestion]) -> bytes:
    partition, question = request
    return msgspec.msgpack.encode(await question.answer(_replicas_of(node), partition))


ASK_ABOUT_WAITS = NodeMethod("AskAboutWaits", as_msgpack(tuple[int, AnyQuestion]), BYTES)
"""The internal method that carries a question. The type of the encoded response depends on the question."""


class Inquiry:
    """The questions of one request. Without a router, all partitions are on this node."""

    def __init__(self, replicas: Replicas, router: Router | None = None) -> None:
        self._replicas = replicas
        self._router = router
        self._started = time.monotonic()
        self.lacks_answers = False

    def partition_of(self, key: bytes) -> int:
        return partition_of_id(key, self._replicas.count)

    async def ask(self, partition: int, question: Question[T]) -> T:
        """Raises Unavailable and EarlierRelease."""
        router, elapsed = self._router, time.monotonic() - self._started
        if elapsed >= SECONDS_MAX:
            raise Unavailable(f"the partitions did not answer within {SECONDS_MAX:g} s")
        if router is None:
            return await question.answer(self._replicas, partition)
        seconds = max(0, (SECONDS_MAX if router.is_led(partition) else ELECTION_SECONDS_MAX) - elapsed)
        request = msgspec.msgpack.encode((partition, question))
        try:
            response = await at_leader(router, partition, ASK_ABOUT_WAITS.name, request, seconds_max=seconds)
        except NoLeader:
            if not router.hosts(partition):
                raise
            return await question.answer(self._replicas, partition)
        answer: T = msgspec.msgpack.decode(response, type=get_type_hints(question.answer)["return"])
        return answer

    async def causes_of(self, partition: int, ids: list[bytes]) -> list[bytes | None]:
        """Ask `CausesOf`. A leader of an earlier release explains one invocation, and its causes have only text."""
        try:
            return await self.ask(partition, CausesOf(ids))
        except EarlierRelease:
            assert self._router is not None
        request = pb.InvocationRequest(id=encode_invocation_id(ids[0])).SerializeToString()
        try:
            response = await at_leader(self._router, partition, EXPLAIN, request, seconds_max=SECONDS_MAX)
        except NotFound:
            return [None]
        return [pb.Explanation.FromString(response).invocations[0].SerializeToString()]

    async def available(self, asked: Iterable[Awaitable[T]]) -> list[T]:
        """Return the answers that arrive, and set ``lacks_answers`` if any does not."""
        answers = []
        for answer in await asyncio.gather(*asked, return_exceptions=True):
            if isinstance(answer, Unavailable | EarlierRelease):
                self.lacks_answers = True
            elif isinstance(answer, BaseException):
                raise answer
            else:
                answers.append(answer)
        return answers

    async def ask_all(self, question: Question[list[T]]) -> list[T]:
        answers = await self.available(self.ask(each, question) for each in range(self._replicas.count))
        return [item for answer in answers for item in answer]

    async def ask_about(self, ids: Iterable[str], question: Callable[[list[bytes]], Question[T]]) -> list[T]:
        """Ask each partition about its share of the invocations."""
        return await self.available(self.ask(each, question(own)) for each, own in self.by_partition(ids).items())

    def by_partition(self, ids: Iterable[str]) -> dict[int, list[bytes]]:
        shares: dict[int, list[bytes]] = {}
        for invocation_id in map(decode_invocation_id, ids):
            shares.setdefault(self.partition_of(invocation_id), []).append(invocation_id)
        return shares

"""Checks the service of an invocation that a client names by id: its token may be limited, or it may lack a codec.

An id does not reveal its service, so the ingress first asks the partition's leader for it.
The answer can't go stale: an id that is reused is a hash of, among other things, its service.

An invocation of another service is reported exactly like one that does not exist.
"""

from __future__ import annotations

from collections.abc import Callable

import grpc

from holdfast_cluster.core.routing import ingress_error
from holdfast_cluster.core.routing.ingress_error import IngressError
from holdfast_cluster.core.routing.local_leader import refusal
from holdfast_cluster.core.routing.messages import Administer, Administered, Answer, Refused
from holdfast_cluster.core.routing.request import Request, RequestHolder
from holdfast_cluster.core.routing.router import Router
from holdfast_cluster.core.security.caller import Caller
from holdfast_log.types import LogError
from holdfast_proto import admin_pb2 as pb
from holdfast_proto.names.identifiers import encode_invocation_id

BEYOND_THE_JOURNAL = 2**32 - 1
"""With this ``journal_from``, GetInvocation returns no entries, events or logs."""


class _Holder(RequestHolder):
    """Withdraws the check when the request that it holds is withdrawn."""

    def __init__(self, check: Request) -> None:
        self._check = check

    def drop(self, request: Request) -> None:
        self._check.withdraw()


class ServiceCheck(Request):
    """Holds a client's request until its invocation is known to belong to one of the caller's services."""

    def __init__(
        self, router: Router, held: Request, caller: Caller, check: Callable[[str], None] | None = None
    ) -> None:
        """``check`` gets the name of the service, and may raise IngressError."""
        self._check = check
        self._router = router
        self._held = held
        self._caller = caller
        message = pb.GetInvocationRequest(id=encode_invocation_id(held.id), journal_from=BEYOND_THE_JOURNAL)
        self.partition, self.question = held.partition, Administer("GetInvocation", message.SerializeToString())

    def start(self) -> None:
        self._held.holder = _Holder(self)
        self._router.ask(self)

    @property
    def _is_holding(self) -> bool:
        return isinstance(self._held.holder, _Holder)

    def answered(self, answer: Answer) -> None:
        if isinstance(answer, Refused) and answer.code != grpc.StatusCode.NOT_FOUND.value[0]:
            self._refuse(ingress_error.from_log(LogError(answer.message)))
            return
        service = _service(answer) if isinstance(answer, Administered) else None
        try:
            if self._caller.services is not None and (service is None or not self._caller.covers(service)):
                raise ingress_error.not_found(self._held.id)
            if service is not None and self._check is not None:
                self._check(service)
        except IngressError as error:
            self._refuse(error)
        if self._is_holding:
            self._held.holder = None
            self._router.ask(self._held)

    def on_leader_unavailable(self, error: LogError, maybe_accepted: bool) -> None:
        if self._router.alone:
            self._refuse(ingress_error.from_log(error))
        elif self._is_holding:
            self._router.resend(self)

    def on_route_lost(self) -> None:
        self._held.on_route_lost()

    def on_leader_overdue(self, maybe_accepted: bool) -> None:
        self._held.on_leader_overdue(maybe_accepted=False)

    def _refuse(self, error: IngressError) -> None:
        if self._is_holding:
            self._held.holder = None
            self._held.answered(refusal(error))


def _service(answer: Administered) -> str:
    return pb.InvocationDetail.FromString(answer.response).invocation.service

"""What an invoker needs of its partition and of the node's sessions."""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol

from holdfast_partition_processor.invoker.attempt_opening import OpeningHost
from holdfast_partition_processor.invoker.pipeline import PipelineHost
from holdfast_partition_processor.model.command import FromInvoker
from holdfast_partition_processor.model.invocation import Invocation
from holdfast_proto.session import Session, StreamUser


class InvokerHost(OpeningHost, PipelineHost, Protocol):
    """What an invoker may ask of its partition."""

    def submit(self, command: FromInvoker, applied: Callable[[], None] | None = None) -> None:
        """``applied`` is called when it is. Raises NotLeader, Overloaded, LogFull: then nothing was taken."""

    def is_frozen(self, invocation_id: bytes) -> bool: ...

    def has_other_limits(self, invocation: Invocation) -> bool:
        """Return whether the partition's rules put the invocation under other limits than its row names."""

    def is_stopped(self, invocation: Invocation) -> bool:
        """Return whether the partition's rules set one of the invocation's limits to 0."""

    def read_journal(self, invocation_id: bytes, entries: int) -> bytes | None:
        """The first so many frames; None when there are fewer."""


class Sessions(Protocol):
    """What an invoker needs of `EndpointSessions`."""

    def open(self, address: str, user: StreamUser) -> None: ...
    def withdraw(self, address: str, user: StreamUser) -> None: ...
    def broadcast(
        self, address: str, call: Callable[[Session], None], seconds: float, skip: Session | None
    ) -> None: ...

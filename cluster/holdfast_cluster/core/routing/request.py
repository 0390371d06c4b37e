"""The life cycle of a request to a partition's leader.

::

    Router.ask ─▶ parked, while no leader is known ─▶ LocalLeader, when this node leads ─▶ answered, once
                        ▲                        └──▶ RemoteNode, when another does ─────┘
                        └───────────── retry: that node is not the leader ────────────────┘

When this node leads, the request itself is registered with the processor as a `Waiter`.
"""

from __future__ import annotations

import asyncio

import msgspec

from holdfast_cluster.core.routing.messages import Answer, Question
from holdfast_log.types import LogError, LogFull
from holdfast_partition_processor.model.action import InvocationCompleted, Reply

HandlerRef = tuple[str, str, str]
"""The deployment, service and handler of an invocation."""


class LeaderState(msgspec.Struct, frozen=True):
    """What the local leader remembers about a waiting request.

    Each wait for a callback gets a new instance, whose identity reveals whether the request was resent meanwhile.
    """

    joined: bool = False
    """Whether an earlier request started the invocation that this one asked to start."""
    ran: HandlerRef | None = None
    """Set if the request only named the invocation."""
    task: asyncio.Task[None] | None = None
    """Runs the request's admin operation."""


class RequestHolder:
    """The component that currently holds a request: the router, the local leader or a remote node."""

    def drop(self, request: Request) -> None:
        """Forget a request whose answer is no longer needed. Its question may still take effect."""
        raise NotImplementedError

    def replied(self, request: Request, reply: Reply) -> None:
        """Receive the reply that applying the request's command produced."""
        raise AssertionError("only the local leader receives replies")

    def completed(self, request: Request, result: InvocationCompleted) -> None:
        """Receive the result of the invocation that the request waits for."""
        raise AssertionError("only the local leader receives results")

    def on_stream_items(self, request: Request) -> None:
        """Learn that the stream that the request reads has new items."""
        raise AssertionError("only the local leader is notified of stream items")


class Request:
    """One request to a partition's leader: the operation (`question`), and callbacks for its outcome that subclasses
    override.

    One object serves the whole path, without a future. Requests are numerous, so common values are class attributes.
    """

    question: Question
    """Retained for as long as the request may have to be sent to another leader."""
    partition: int
    id = b""
    """Id of the invocation that the request concerns, if any."""
    holder: RequestHolder | None = None
    number: int
    """The number by which `holder` identifies the request."""
    state: LeaderState | None = None
    """None for a call that started its invocation, so that the hot path allocates nothing."""

    def answered(self, answer: Answer) -> None:
        """Receive the answer. This may be called from inside `Router.ask`."""
        raise NotImplementedError

    def on_leader_unavailable(self, error: LogError, maybe_accepted: bool) -> None:
        """Handle a node that is not the leader, or whose disk is full (LogFull) so that it will soon step down.

        ``maybe_accepted`` means that the question may have taken effect anyway.
        """
        raise NotImplementedError

    def on_route_lost(self) -> None:
        """Learn, after `on_leader_unavailable`, that its cause was a broken connection and not a change of leader."""

    def may_resend(self) -> bool:
        """Return whether to resend a question that may have taken effect. False means that the request has given up."""
        return True

    def on_leader_overdue(self, maybe_accepted: bool) -> None:
        """Handle a partition that has had no reachable leader for so long that another node may serve the client
        better.

        ``maybe_accepted`` means that the previous leader may have executed the question.
        """

    def on_submitted(self) -> None:
        """Note that the local leader has the question, so `question` is needed only to retry at a later leader."""

    def withdraw(self) -> None:
        """Remove the request from its holder, so that it receives no answer."""
        holder, self.holder = self.holder, None
        if holder is not None:
            holder.drop(self)

    # ------------------------------------------------------------ Waiter

    def replied(self, reply: Reply) -> None:
        assert self.holder is not None, "the processor forgets withdrawn requests"
        self.holder.replied(self, reply)

    def completed(self, result: InvocationCompleted) -> None:
        assert self.holder is not None, "the processor forgets withdrawn requests"
        self.holder.completed(self, result)

    def on_stream_items(self) -> None:
        assert self.holder is not None, "the processor forgets withdrawn requests"
        self.holder.on_stream_items(self)

    def lost(self, error: LogError) -> None:
        """Handle an error that ends the wait at the local leader, usually the loss of its leadership."""
        self.holder = None
        self.on_leader_unavailable(error, maybe_accepted=not isinstance(error, LogFull))

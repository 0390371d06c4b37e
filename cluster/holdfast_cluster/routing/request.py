"""A request: somebody who asks the leader of a partition, from the question until there is an answer.

::

    Router.ask ─▶ parked, while no leader is known ─▶ LocalLeader, when this node leads ─▶ answered, once
                        ▲                        └──▶ RemoteNode, when another does ─────┘
                        └──────────── moved: that node does not lead (any more) ──────────┘

When this node leads, the request itself stands at the processor (`Waiter`).
"""

from __future__ import annotations

from holdfast_cluster.routing.messages import Answer, Question
from holdfast_log.types import LogError, LogFull
from holdfast_partition_processor.model.action import InvocationCompleted, Reply


class Place:
    """Where a request is."""

    def drop(self, request: Request) -> None:
        """Nobody waits for the answer any more. What was asked may still happen."""
        raise NotImplementedError

    def replied(self, request: Request, reply: Reply) -> None:
        raise AssertionError("only a leader on this node hears of replies")

    def completed(self, request: Request, result: InvocationCompleted) -> None:
        raise AssertionError("only a leader on this node hears of results")

    def grew(self, request: Request) -> None:
        raise AssertionError("only a leader on this node hears of streams")


class Request:
    """One object for all of the way, without a future. There are many: what nearly all have in common is said by the
    class."""

    question: Question
    """Until nobody else can be asked."""
    partition: int
    id = b""
    """Of the invocation that it is about, if it is about one."""
    place: Place | None = None
    number: int
    """What `place` knows it by."""
    state: object = None
    """What `place` remembers of it."""

    def answered(self, answer: Answer) -> None:
        """Perhaps from inside `Router.ask`."""
        raise NotImplementedError

    def moved(self, error: LogError, taken: bool) -> None:
        """The node that was asked does not lead (any more), or has no room (LogFull) and will soon leave leading to
        another. ``taken``: it may all the same have done what was asked."""
        raise NotImplementedError

    def may_ask_again(self) -> bool:
        """Before it is asked of the next leader, when the last one may have done it. False: it was given up."""
        return True

    def stranded(self, asked: bool) -> None:
        """It has waited for a leader, and there has been none for so long that another node may be a better place to
        ask. ``asked``: the last one may have done it."""

    def handed_over(self) -> None:
        """The leader is this node, and has all that it needs: `question` is for the next one, if there can be one."""

    def let_go(self) -> None:
        place, self.place = self.place, None
        if place is not None:
            place.drop(self)

    # ------------------------------------------------------------ Waiter

    def replied(self, reply: Reply) -> None:
        assert self.place is not None, "who lets go is forgotten by the processor"
        self.place.replied(self, reply)

    def completed(self, result: InvocationCompleted) -> None:
        assert self.place is not None, "who lets go is forgotten by the processor"
        self.place.completed(self, result)

    def grew(self) -> None:
        assert self.place is not None, "who lets go is forgotten by the processor"
        self.place.grew(self)

    def lost(self, error: LogError) -> None:
        self.place = None
        self.moved(error, taken=not isinstance(error, LogFull))

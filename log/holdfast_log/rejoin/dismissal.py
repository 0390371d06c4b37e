"""How a node learns that it was removed from a group, and may delete the group's data.

A removed member is not sent the entry that removes it, because a leader replicates only to members. It may even have
been down while all other members were replaced. So it asks every node that it can reach. Only a leader replies, and
only after a quorum has confirmed its leadership. The reply is void if any leader has contacted the node since it asked:
the node was then added again, and must retain what it has acknowledged since.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator

from holdfast_log.network.messages import AskDismissal, Dismissal
from holdfast_log.raft.raft import Raft
from holdfast_log.raft.reads import ReadDone
from holdfast_log.types import LogError


class DismissalProtocol:
    """Both sides of the dismissal protocol for one replica."""

    def __init__(
        self,
        raft: Raft,
        send: Callable[[AskDismissal | Dismissal], None],
        confirm_read: Callable[[ReadDone], None],
        request_ids: Iterator[int],
    ) -> None:
        """``request_ids`` numbers the requests; see `request_numbers`."""
        self.asked = 0
        """The number of the pending request, or 0 if there is none."""
        self.dismissed = False
        self._raft = raft
        self._send = send
        self._confirm_read = confirm_read
        self._request_ids = request_ids

    def ask(self, peers: Iterable[str]) -> None:
        """Ask ``peers`` whether this node was removed. Repeat periodically: messages get lost and leaders change."""
        raft = self._raft
        self.asked = self.asked or next(self._request_ids)
        for peer in peers:
            self._send(AskDismissal(raft.node, peer, raft.term, self.asked))

    def leader_contacted(self) -> None:
        """Void the pending request and any reply, because a leader contacts only members."""
        self.asked, self.dismissed = 0, False

    def handle_dismissal(self, answer: Dismissal) -> None:
        if answer.context == self.asked:
            self.dismissed = True

    def handle_request(self, question: AskDismissal) -> None:
        """As leader, confirm to the sender that it was removed, if it was."""
        raft, peer = self._raft, question.sender

        def confirmed(error: LogError | None) -> None:
            if error is None and self._is_removed(peer):
                self._send(Dismissal(raft.node, peer, raft.term, question.context))

        if self._is_removed(peer):
            try:
                self._confirm_read(confirmed)
            except LogError:
                return  # the sender will ask again

    def _is_removed(self, peer: str) -> bool:
        """Return whether the latest membership is committed and excludes ``peer``."""
        settled = self._raft.log.settled_configuration
        return self._raft.serves and settled is not None and peer not in settled.members

"""What a replica does about trust: it asks its peers, answers them, and as leader takes back who has lost its disk."""

from __future__ import annotations

import logging
from collections.abc import Callable

from holdfast_log.network.hello import Hello
from holdfast_log.network.messages import Content, Standing, Verdict
from holdfast_log.raft.membership import ConfigChange, Configuration, MembershipRefused
from holdfast_log.raft.raft import Raft
from holdfast_log.raft.reads import ReadDone
from holdfast_log.rejoin.trust import Trust
from holdfast_log.types import LogError, group_name

logger = logging.getLogger(__name__)

ASK_AGAIN_TICKS = 10
"""Messages may be lost, members may be away, and the membership may be changing just now."""

COMPLAIN_TICKS = 200


class Readmission:
    def __init__(
        self, raft: Raft, trust: Trust, send: Callable[[Content], None], confirm_read: Callable[[ReadDone], None]
    ) -> None:
        """``confirm_read``: see `Replica.confirm_read`."""
        self._raft = raft
        self._trust = trust
        raft.distrusted = trust.distrusted  # the same set: whatever becomes known counts from then on
        self._send = send
        self._confirm_read = confirm_read
        self._asks_who_votes = False
        self._returning = False  # it is acquitted, and no voter yet
        self._ticks = 0
        self._group = group_name(raft.partition)
        self._fields = {"partition": raft.partition}  # of log lines

    def begin(self) -> None:
        """The process has started."""
        voters = self._raft.configuration.voters.all()
        if self._raft.node in voters:
            self._trust.await_verdicts(voters - {self._raft.node})
        self._apply()

    @property
    def busy(self) -> bool:
        """Ticks are needed."""
        trust, returning = self._trust, self._raft.configuration.returning
        asks = trust.flagged or trust.awaited or trust.unanswered or self._learns
        return bool(asks or trust.unsaved or trust.distrusted or returning)

    @property
    def _learns(self) -> bool:
        """The leader has to know of a learner whether it may be a voter, and it may be another leader each time."""
        return self._raft.node in self._raft.configuration.learners

    @property
    def _settled(self) -> Configuration:
        """The membership that is committed, as far as is known here."""
        return self._raft.configuration_at(self._raft.commit_index)

    # ------------------------------------------------------------ what comes in

    def connected(self, peer: Hello) -> None:
        self._trust.connected(peer)
        self._send(self._trust.standing(self._raft.node, peer.node))

    def hear_standing(self, hello: Hello, standing: Standing) -> None:
        before = hello.node in self._trust.distrusted
        raft, settled = self._raft, self._settled
        trusted = self._trust.judge(hello, standing, settled, raft.configuration)
        if not trusted and not before:
            logger.critical("%s: the disk of node %s has lost what the node had promised; its votes don't count until "
                            "it has caught up", self._group, hello.node, extra=self._fields)  # fmt: skip
        stranger = raft.commit_index > 0 and hello.node not in settled.members | raft.configuration.members
        self._send(Verdict(raft.node, hello.node, raft.term, trusted, stranger))

    def hear_verdict(self, verdict: Verdict) -> None:
        self._trust.unanswered.discard(verdict.sender)
        if verdict.sender not in self._raft.configuration.voters.all() | self._settled.voters.all():
            return  # what it knows is of another time, and those who decide now know better
        if not self._trust.verdict(verdict, at_work=self._raft.commit_index > 0):
            pass
        elif verdict.stranger:
            logger.warning("%s: the group is at work without this node, which was to found it; it waits to be taken in",
                           self._group, extra=self._fields)  # fmt: skip
        else:
            what = "it was replaced, or is an older copy. This node does not vote until it has caught up"
            logger.critical("%s: node %s remembers more than this disk holds: %s", self._group, verdict.sender, what,
                            extra=self._fields)  # fmt: skip
        may_vote = self._raft.vote_allowed
        self._apply()
        if self._raft.vote_allowed and not may_vote:
            self._raft.found()

    def _apply(self) -> None:
        self._raft.vote_allowed, self._raft.forgetful = self._trust.allowed, self._trust.forgetful

    def committed(self, configuration: Configuration) -> None:
        """The entry that says so is handed over, or a snapshot that holds it is installed."""
        node = self._raft.node
        self._trust.settle(node, configuration)
        if self._returning and node in configuration.voters.incoming and not configuration.joint:
            self._returning = False
            logger.info("%s: this node has caught up and is a voter", self._group, extra=self._fields)
        self._apply()

    # ------------------------------------------------------------ time

    def tick(self) -> None:
        trust = self._trust
        trust.tick()
        if not self.busy:
            self._apply()
            return
        self._ticks += 1
        if self._ticks % ASK_AGAIN_TICKS == 0:
            self._ask_again()
        if self._ticks % COMPLAIN_TICKS == 0 and trust.awaited:
            missing = ", ".join(trust.awaited)
            logger.warning("%s is new on this node, which waits to hear from %s whether it was ever here before: all "
                           "first members of a group have to be there once", self._group, missing,
                           extra=self._fields)  # fmt: skip
        self._apply()

    def _ask_again(self) -> None:
        trust, raft = self._trust, self._raft
        trust.unanswered &= raft.configuration.members  # others may not have the group any more
        for peer in sorted({*trust.awaited, *trust.unanswered}):
            self._send(trust.standing(raft.node, peer))
        if raft.leader is not None and raft.leader != raft.node and (trust.flagged or self._learns):
            self._send(trust.standing(raft.node, raft.leader))
        if trust.flagged:
            self._ask_who_votes()
        if raft.is_leader and trust.flagged:
            self._give_up_leadership()
        elif raft.is_leader and not raft.configuration.joint:
            self._change_membership()

    def _ask_who_votes(self) -> None:
        """What stands in this node's log may be from before the loss, and what one leader says may be outdated."""
        if self._asks_who_votes:
            return

        def known(error: LogError | None) -> None:
            self._asks_who_votes = False
            raft, settled = self._raft, self._settled
            if error is None and not settled.leans_on(raft.node):
                logger.info("%s: nobody relies on what this disk may have forgotten", self._group, extra=self._fields)
                self._trust.acquit()
                self._returning = raft.node not in settled.voters
                for voter in raft.configuration.voters.all():  # whoever leads next
                    self._send(self._trust.standing(raft.node, voter))
                self._apply()

        try:
            self._confirm_read(known)
            self._asks_who_votes = True
        except LogError as error:
            logger.info("%s: who votes is not known yet: %s", self._group, error)

    def _give_up_leadership(self) -> None:
        """It was elected before anybody could tell what its disk had lost."""
        leadership = self._raft.leadership
        to = leadership.replication.successor() if leadership is not None else None
        if to is not None and not self._raft.transferring:
            self._raft.transfer_leadership(to)

    def _change_membership(self) -> None:
        """One step towards trusted voters."""
        now = self._raft.configuration
        voters, learners, returning = now.voters.incoming, now.learners, now.returning
        lost, ready = self._trust.distrusted & voters, self._trust.ready & returning
        if lost and voters - lost:
            self._try(ConfigChange(voters - lost, learners | lost, returning | lost))
        elif ready:
            self._try(ConfigChange(voters | ready, learners - ready, returning - ready))

    def _try(self, change: ConfigChange) -> None:
        try:
            self._raft.change_membership(change)
        except MembershipRefused as refusal:
            logger.info("%s", refusal)  # not yet; it is tried again

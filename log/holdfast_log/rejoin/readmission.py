"""Runs the protocol of `trust` for one replica: exchanges standings and verdicts, and readmits nodes that lost data.

A node's *standing* reports what its disk held at startup, and a peer's *verdict* replies whether that lacks anything
that the peer remembers of it. A node that has lost data is flagged on its own disk and *distrusted* by its peers. The
leader demotes it to a returning learner, and promotes it again once it has caught up.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Set

from holdfast_log.network.hello import Hello
from holdfast_log.network.messages import Content, Standing, Verdict
from holdfast_log.raft.membership import ConfigChange, Configuration, MembershipRefused
from holdfast_log.raft.message import Message
from holdfast_log.raft.raft import Raft
from holdfast_log.raft.reads import ReadDone
from holdfast_log.rejoin.trust import Trust, counts_towards_quorum
from holdfast_log.types import LogError, group_name

logger = logging.getLogger(__name__)

RETRY_TICKS = 10
"""Interval between retries. Messages may be lost, members may be down, and the membership may be changing."""

WARN_TICKS = 200


class Readmission:
    """Connects a replica's `Trust` to its consensus core and its peers."""

    def __init__(
        self, raft: Raft, trust: Trust, send: Callable[[Content], None], confirm_read: Callable[[ReadDone], None]
    ) -> None:
        """``confirm_read`` is `Replica.confirm_read`."""
        self.judged: set[str] = set()
        """Peers that this replica has judged on their current connection. Other peers' messages must pass `admits`."""
        self.judged_by: set[str] = set()
        """Peers that have sent a verdict on their current connection. The others get the standing with each promise."""
        self._raft = raft
        self._trust = trust
        raft.distrusted = trust.distrusted  # shared, so that the core sees every change immediately
        self._send = send
        self._confirm_read = confirm_read
        self._membership_read_pending = False
        self._logged_obstacle = ""  # why the last membership read could not start
        self._returning = False  # the flag is cleared, but this node is not a voter yet
        self._ticks = 0
        self._group = group_name(raft.partition)
        self._fields = {"partition": raft.partition}  # structured fields for log lines

    def start(self) -> None:
        """Start waiting for the other voters' verdicts. Called when the replica starts."""
        voters = self._raft.configuration.voters.all()
        if self._raft.node in voters or self._raft.last_index:  # a copy of a learner's disk may predate its promotion
            self._trust.await_verdicts(voters - {self._raft.node})
        self._update_voting_rights()

    @property
    def busy(self) -> bool:
        """Whether anything is pending that needs ticks."""
        trust, returning = self._trust, self._raft.configuration.returning
        waits = trust.flagged or trust.awaited or trust.unanswered or self._is_learner
        return bool(waits or trust.unsaved or trust.distrusted or returning)

    @property
    def recovered(self) -> bool:
        """Whether this node's vote counts. During its promotion, the old voters still need a majority without it."""
        members = self._raft.configuration
        is_being_promoted = self._returning and members.joint
        return self._trust.allowed and self._raft.node not in members.returning and not is_being_promoted

    @property
    def _is_learner(self) -> bool:
        """Whether this node is a learner. It then repeats its standing, which each new leader needs to promote it."""
        return self._raft.node in self._raft.configuration.learners

    @property
    def _settled(self) -> Configuration:
        """The latest membership that this node knows to be committed."""
        return self._raft.configuration_at(self._raft.commit_index)

    def standing_for(self, peer: str) -> Standing:
        return self._trust.standing(self._raft.node, peer, wants_standing=peer not in self.judged)

    def _send_standing(self, peers: Set[str]) -> None:
        for peer in sorted(peers - {self._raft.node}):
            self._send(self.standing_for(peer))

    # ------------------------------------------------------------ inputs

    def forget_connection(self, peer: str) -> None:
        """Require new standings in both directions, because ``peer`` has a new connection and may have a new disk."""
        self.judged.discard(peer)
        self.judged_by.discard(peer)

    def connected(self, peer: Hello) -> None:
        self._trust.connected(peer)
        self._send_standing({peer.node})

    def admits(self, message: Message) -> bool:
        """Return whether the core may process a message from a peer that is not `judged`."""
        if not counts_towards_quorum(message):
            return True
        self._send_standing({message.sender})  # The peer's standing was lost, and this asks for it.
        return False

    def check_own_disk(self, message: Message) -> None:
        """Flag this node if ``message`` shows that the group which it waits to found is running already."""
        if self._trust.shows_own_loss(message):
            logger.warning("%s: node %s has joined the group, of which this disk holds nothing. This node does not "
                           "vote until it has caught up", self._group, message.sender, extra=self._fields)  # fmt: skip
            self._trust.lost()
            self._announce_flag()
            self._update_voting_rights()

    def _announce_flag(self) -> None:
        """Send the changed standing to the members, and to every other peer that may have judged the previous one."""
        self._send_standing(self._raft.configuration.members | self.judged | self.judged_by)
        self.judged_by.clear()

    def _record_judgement(self, peer: str, *, was_distrusted: bool) -> None:
        self.judged.add(peer)
        if peer in self._trust.distrusted and not was_distrusted:
            logger.critical("%s: the disk of node %s has lost acknowledged data; its votes don't count until "
                            "it has caught up", self._group, peer, extra=self._fields)  # fmt: skip

    def handle_standing(self, hello: Hello, standing: Standing) -> None:
        was_distrusted = hello.node in self._trust.distrusted
        raft, settled = self._raft, self._settled
        trusted = self._trust.evaluate(hello, standing, settled, raft.configuration)
        self._record_judgement(hello.node, was_distrusted=was_distrusted)
        if standing.wants_standing:
            self.judged_by.discard(hello.node)
            if not self._trust.forgetful:  # otherwise it goes with the first promise, after `check_own_disk`
                self._send_standing({hello.node})
        stranger = raft.commit_index > 0 and hello.node not in settled.members | raft.configuration.members
        self._send(Verdict(raft.node, hello.node, raft.term, trusted, stranger, raft.log.last_committed))

    def handle_verdict(self, verdict: Verdict) -> None:
        raft = self._raft
        self._trust.unanswered.discard(verdict.sender)
        self.judged_by.add(verdict.sender)
        is_voter = verdict.sender in raft.configuration.voters.all() | self._settled.voters.all()
        is_ahead = verdict.committed > (raft.log.last_term, raft.last_index)  # it may have become a voter since
        if not is_voter and not is_ahead:
            return  # a former voter's knowledge is outdated; the current voters decide
        if verdict.sender not in self._trust.distrusted:  # one that lost its disk may have founded a group of its own
            raft.committed_elsewhere = max(raft.committed_elsewhere, verdict.committed)
            raft.observe_term(verdict.committed[0])  # the leaders of earlier terms are deposed
        if self._trust.verdict(verdict, has_committed=raft.commit_index > 0):
            self._log_flag(verdict)
            self._announce_flag()
        may_vote = self._raft.vote_allowed
        self._update_voting_rights()
        if self._raft.vote_allowed and not may_vote:
            self._raft.schedule_first_election()

    def _log_flag(self, verdict: Verdict) -> None:
        if verdict.stranger:
            logger.warning("%s: the group is already running without this node, which was configured to found it; "
                           "waiting to be added", self._group, extra=self._fields)  # fmt: skip
        else:
            detail = "it was replaced, or is an older copy. This node does not vote until it has caught up"
            logger.critical("%s: node %s remembers more than this disk holds: %s", self._group, verdict.sender, detail,
                            extra=self._fields)  # fmt: skip

    def _update_voting_rights(self) -> None:
        self._raft.vote_allowed, self._raft.forgetful = self._trust.allowed, self._trust.forgetful
        self._raft.may_acknowledge = self._trust.may_acknowledge

    def committed(self, configuration: Configuration) -> None:
        """Handle a committed membership, from a delivered entry or an installed snapshot."""
        node = self._raft.node
        self._trust.settle(node, configuration)
        if self._returning and node in configuration.voters.incoming and not configuration.joint:
            self._returning = False
            logger.info("%s: this node has caught up and is a voter", self._group, extra=self._fields)
        self._update_voting_rights()

    # ------------------------------------------------------------ time

    def tick(self) -> None:
        trust = self._trust
        trust.tick()
        if not self.busy:
            self._update_voting_rights()
            return
        self._ticks += 1
        if self._ticks % RETRY_TICKS == 0:
            self._retry()
        if self._ticks % WARN_TICKS == 0 and trust.awaited:
            missing = ", ".join(trust.awaited)
            logger.warning("%s is new on this node, which is waiting for %s to confirm that it lost no data: all "
                           "initial members of a group must be up at the same time once", self._group, missing,
                           extra=self._fields)  # fmt: skip
        self._update_voting_rights()

    def _retry(self) -> None:
        trust, raft = self._trust, self._raft
        trust.unanswered &= raft.configuration.members  # former members may no longer host the group
        self._send_standing({*trust.awaited, *trust.unanswered})
        if raft.leader is not None and (trust.flagged or self._is_learner):
            self._send_standing({raft.leader})
        if trust.flagged:
            self._read_membership()
        if raft.is_leader and trust.flagged:
            self._give_up_leadership()
        elif raft.is_leader and not raft.configuration.joint:
            self._change_membership()

    def _read_membership(self) -> None:
        """Learn the current membership by a linearizable read, and clear the flag if it doesn't rely on this node.

        This node's own log may predate the loss, and an unconfirmed leader may be deposed.
        """
        if self._membership_read_pending:
            return

        def known(error: LogError | None) -> None:
            self._membership_read_pending = False
            raft, settled = self._raft, self._settled
            if error is None and not settled.relies_on(raft.node):
                logger.info("%s: the group no longer relies on what this disk lost", self._group, extra=self._fields)
                self._trust.clear_flag()
                self._returning = raft.node not in settled.voters
                self._announce_flag()
                self._update_voting_rights()

        try:
            self._confirm_read(known)
            self._membership_read_pending = True
        except LogError as error:
            if str(error) != self._logged_obstacle:
                self._logged_obstacle = str(error)
                logger.info("%s: the current voters are not known yet: %s", self._group, error)

    def _give_up_leadership(self) -> None:
        """Transfer leadership away, because this node was elected before its data loss was detected."""
        leadership = self._raft.leadership
        to = leadership.replication.successor() if leadership is not None else None
        if to is not None and not self._raft.transferring:
            self._raft.transfer_leadership(to)

    def _change_membership(self) -> None:
        """Demote the distrusted voters, or else promote the returning learners that are ready."""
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
            logger.info("%s", refusal)  # retried after RETRY_TICKS

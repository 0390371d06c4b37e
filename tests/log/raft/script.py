"""The interpreter of the command language in tests/transcripts/raft.

In a transcript, lines that start with ``#`` are comments, lines that start with ``>`` are commands, and the lines under
a command are its output. Writes are durable immediately unless the disk is held. Messages wait in the mail until they
are delivered. Every step is also checked against the invariants of consensus.

    > nodes a b c [learners d]      the initial group; ``options name=value …`` may precede it
    > add d                         a node with an empty disk and no membership
    > elect a [b c]                 a wins an election among the named nodes; only the outcome is shown
    > campaign a · transfer a b · propose a text … · read a 7 · tick a [count] · beat a (up to the next heartbeat)
    > membership a voters a b c [learners d]
    > deliver [first|last] [a->b] [Kind]  deliver the current mail; one side of the arrow may be omitted
    > repeat … · drop …             the same, but the message stays in the mail, or is lost
    > stabilize [a b]               deliver until idle; with names, only among them, and drop all other messages
    > hold a · sync a · release a   stall the disk of a; complete one write; resume
    > crash a · restart a [no-vote] a crash loses the writes that are not durable
    > trim a 5 · install a · fail-install a · snapshot-gone a b
    > disconnect a b · connect a b · unreachable a b · disk-failed a · allow-vote a
    > status · log [a] · mail
"""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import Any

from holdfast_log.raft.membership import ConfigChange, Configuration, SnapshotMeta, decode_configuration
from holdfast_log.raft.message import (
    Append,
    AppendReply,
    Heartbeat,
    HeartbeatReply,
    InstallSnapshot,
    Message,
    PreVote,
    PreVoteReply,
    ReadIndex,
    ReadIndexReply,
    RequestVote,
    SnapshotReply,
    TimeoutNow,
    VoteReply,
)
from holdfast_log.raft.options import RaftOptions
from holdfast_log.raft.ready import Ready
from holdfast_log.types import Entry, EntryKind, LogError
from tests.log.raft.oracle import Oracle, WatchedHost
from tests.log.raft.world import Image

ROUNDS_MAX = 200


def entry_text(entry: Entry) -> str:
    if entry.kind is EntryKind.CONFIG:
        return f"{entry.index}@{entry.term} {decode_configuration(entry.payload)}"
    return f"{entry.index}@{entry.term} {entry.payload.decode() or 'empty'}"


def message_text(message: Message) -> str:
    return f"{message.sender} -> {message.to} {type(message).__name__} term {message.term}{_details(message)}"


def _details(message: Message) -> str:
    match message:
        case PreVote() | RequestVote():
            transfer = ", asked by the leader" if isinstance(message, RequestVote) and message.transfer else ""
            return f", log ends {message.last_index}@{message.last_term}{transfer}"
        case PreVoteReply() | VoteReply():
            return ", granted" if message.granted else ", refused"
        case Append():
            entries = ", ".join(entry_text(entry) for entry in message.entries) or "nothing"
            return f", after {message.prev_index}@{message.prev_term}: {entries}; commit {message.commit}"
        case AppendReply(reject=True):
            return f", refused {message.index}, may agree at {message.hint_index}@{message.hint_term}"
        case AppendReply():
            return f", has {message.index}"
        case Heartbeat():
            quiesce = ", quiesce" if message.quiesce else ""
            return f", commit {message.commit}, round {message.round}{quiesce}"
        case HeartbeatReply():
            return f", round {message.round}{', behind' * message.behind}{', quiesced' * message.quiesced}"
        case InstallSnapshot():
            meta = message.meta
            return f", {meta.index}@{meta.term} of {meta.configuration}"
        case SnapshotReply():
            return f", {message.index} {'installed' if message.ok else 'failed'}"
        case ReadIndexReply():
            return f", read {message.context} at {message.index}"
        case ReadIndex():
            return f", read {message.context}"
        case TimeoutNow():
            return ""
    raise AssertionError(message)


class ScriptHost(WatchedHost):
    held = False
    offer: SnapshotMeta | None = None


class Script:
    """Executes commands, and collects the output of the current one in ``lines``."""

    def __init__(self) -> None:
        self.lines: list[str] = []
        self.mail: list[Message] = []
        self.options: dict[str, int] = {}
        self.images: dict[str, Image] = {}
        self.hosts: dict[str, ScriptHost] = {}
        self.oracle = Oracle(self.images)
        self._seen: dict[str, str] = {}

    def execute(self, command: str) -> list[str]:
        name, *words = command.split()
        self.lines = []
        act: Callable[..., None] = getattr(self, "do_" + name.replace("-", "_"))
        try:
            act(*words)
        except LogError as error:
            self.lines.append(f"{type(error).__name__}: {error}")
        self._settle()
        return self.lines

    # ------------------------------------------------------------ members

    def do_options(self, *pairs: str) -> None:
        for pair in pairs:
            name, _, value = pair.partition("=")
            self.options[name] = int(value)

    def do_nodes(self, *words: str) -> None:
        voters, learners = _voters_and_learners(words)
        configuration = Configuration.of(voters, learners)
        for name in (*voters, *learners):
            self.images[name] = Image(configuration)
            self._start(name)

    def do_add(self, name: str, *words: str) -> None:
        self.images[name] = Image(Configuration.of(()))
        self._start(name, vote_allowed="no-vote" not in words)

    def _start(self, name: str, *, vote_allowed: bool = True) -> None:
        options: dict[str, Any] = {"election_ticks_min": 10, "heartbeat_ticks": 2, **self.options}
        host = ScriptHost(
            name,
            self.images[name],
            lambda message: self._sent(name, message),
            rng=random.Random(name),
            options=RaftOptions(**options),
            vote_allowed=vote_allowed,
        )
        host.oracle = self.oracle
        self.hosts[name] = host
        self.oracle.restarted(host)
        self._seen[name] = self._role(host)

    def do_crash(self, name: str) -> None:
        lost = [entry_text(entry) for ready in self.hosts[name].writes for entry in ready.entries]
        del self.hosts[name]
        if lost:
            self.lines.append(f"{name} loses {', '.join(lost)}")

    def do_restart(self, name: str, *words: str) -> None:
        self._start(name, vote_allowed="no-vote" not in words)
        self.lines.append(self._role(self.hosts[name]))

    # ------------------------------------------------------------ inputs to members

    def do_campaign(self, name: str) -> None:
        self.hosts[name].raft.campaign()

    def do_elect(self, name: str, *among: str) -> None:
        """Run a whole election and one heartbeat, and show only the resulting roles."""
        for other in among or tuple(self.hosts):
            self.hosts[other].raft.peer_disconnected(self.hosts[other].raft.leader or "")
        self.do_campaign(name)
        self.do_stabilize(*among)
        self.do_beat(name)
        self.do_stabilize(*among)
        self.lines = [self._role(self.hosts[other]) for other in among or sorted(self.hosts)]

    def do_propose(self, name: str, *words: str) -> None:
        for word in words:
            self.hosts[name].raft.propose(word.encode())

    def do_transfer(self, name: str, to: str) -> None:
        self.hosts[name].raft.transfer_leadership(to)

    def do_membership(self, name: str, *words: str) -> None:
        assert words[0] == "voters"
        voters, learners = _voters_and_learners(words[1:])
        self.hosts[name].raft.change_membership(ConfigChange(frozenset(voters), frozenset(learners)))

    def do_read(self, name: str, context: str) -> None:
        self.hosts[name].raft.read_index(int(context))

    def do_tick(self, name: str, count: str = "1") -> None:
        for _ in range(int(count)):
            self.hosts[name].raft.tick()
            self._settle()

    def do_beat(self, name: str) -> None:
        self.do_tick(name, str(self.hosts[name].raft._options.heartbeat_ticks))

    def do_disconnect(self, name: str, peer: str) -> None:
        self.hosts[name].raft.peer_disconnected(peer)

    def do_connect(self, name: str, peer: str) -> None:
        self.hosts[name].raft.peer_connected(peer)

    def do_unreachable(self, name: str, peer: str) -> None:
        self.hosts[name].raft.report_unreachable(peer)

    def do_disk_failed(self, name: str) -> None:
        self.hosts[name].writes.clear()
        self.hosts[name].raft.disk_failed()

    def do_allow_vote(self, name: str) -> None:
        self.hosts[name].raft.vote_allowed = True

    # ------------------------------------------------------------ disks and snapshots

    def do_hold(self, name: str) -> None:
        self.hosts[name].held = True

    def do_release(self, name: str) -> None:
        self.hosts[name].held = False

    def do_sync(self, name: str) -> None:
        self._sync(self.hosts[name])

    def do_trim(self, name: str, index: str) -> None:
        assert int(index) <= self.hosts[name].raft.applied_index
        self.images[name].trim(int(index))

    def do_install(self, name: str) -> None:
        host = self.hosts[name]
        meta, host.offer = host.offer, None
        assert meta is not None, "nothing was offered"
        if host.raft.start_install(meta):
            host.raft.snapshot_installed(meta)
        else:
            self.lines.append(f"{name} does not need it any more")

    def do_fail_install(self, name: str) -> None:
        host = self.hosts[name]
        meta, host.offer = host.offer, None
        assert meta is not None, "nothing was offered"
        host.raft.snapshot_failed(meta)

    def do_snapshot_gone(self, name: str, peer: str) -> None:
        self.hosts[name].raft.report_snapshot(peer, ok=False)

    # ------------------------------------------------------------ the network

    def _sent(self, name: str, message: Message) -> None:
        self.oracle.sent(self.hosts[name], message)
        self.mail.append(message)
        self.lines.append("  " + message_text(message))

    def do_deliver(self, *words: str) -> None:
        for message in self._chosen(words):
            self.mail.remove(message)
            self._step(message)

    def do_repeat(self, *words: str) -> None:
        for message in self._chosen(words):
            self._step(message)

    def do_drop(self, *words: str) -> None:
        for message in self._chosen(words):
            self.mail.remove(message)

    def do_stabilize(self, *names: str) -> None:
        for _ in range(ROUNDS_MAX):
            self._settle()
            if names:
                self.mail = [m for m in self.mail if m.sender in names and m.to in names]
            if not self.mail:
                return
            self.do_deliver()
        raise AssertionError("the members never stop sending messages")

    def _chosen(self, words: tuple[str, ...]) -> list[Message]:
        sender = to = "*"
        kinds = []
        for word in words:
            if "->" in word:
                sender, to = (name or "*" for name in word.split("->"))
            elif word not in ("first", "last"):
                kinds.append(word)
        chosen = [
            message
            for message in self.mail
            if sender in ("*", message.sender)
            and to in ("*", message.to)
            and (not kinds or type(message).__name__ in kinds)
        ]
        if "last" in words:
            return chosen[-1:]
        return chosen[:1] if "first" in words else chosen

    def _step(self, message: Message) -> None:
        host = self.hosts.get(message.to)
        if host is not None:
            host.raft.step(message)
            self._check(host)

    # ------------------------------------------------------------ driving the hosts

    def _settle(self) -> None:
        for host in list(self.hosts.values()):
            for _ in range(ROUNDS_MAX):
                self._check(host)
                if not host.raft.has_ready() and (host.held or not host.writes):
                    break
                self._take(host)
                if not host.held:
                    self._sync(host)
            else:
                raise AssertionError(f"{host.name} is never done")

    def _take(self, host: ScriptHost) -> None:
        before = len(host.applied)
        ready = host.take()
        if ready.committed or ready.catch_up:
            applied = ", ".join(entry_text(entry) for entry in host.applied[before:])
            self.lines.append(f"{host.name} applies {applied}")
        self._handle_infrequent_work(host, ready)
        self._check(host)

    def _handle_infrequent_work(self, host: ScriptHost, ready: Ready) -> None:
        if ready.entries_wanted:
            wanted = ", ".join(f"{w.start} to {w.end - 1} for {w.peer}" for w in ready.entries_wanted)
            self.lines.append(f"{host.name} reads entries {wanted} from its WAL")
        for peer in ready.snapshots_wanted:
            host.raft.offer_snapshot(peer, host.snapshot())
        if ready.snapshot_offer is not None:
            host.offer = ready.snapshot_offer.meta
        for read in ready.reads_confirmed:
            self.lines.append(f"{host.name} may answer read {read.context} once {read.index} is applied")
        for context in ready.reads_lost:
            self.lines.append(f"{host.name} must ask again for read {context}")

    def _sync(self, host: ScriptHost) -> None:
        if not host.writes:
            return
        ready = host.writes[0]
        host.sync()
        parts = []
        if ready.snapshot is not None:
            parts.append(f"the log restarts after {ready.snapshot.index}@{ready.snapshot.term}")
        parts += [entry_text(entry) for entry in ready.entries]
        if ready.hard_state is not None:
            state = ready.hard_state
            parts.append(f"(term {state.term}, vote {state.vote or '-'}, commit {state.commit})")
        self.lines.append(f"{host.name} disk: {', '.join(parts)}")
        self._check(host)

    def _check(self, host: ScriptHost) -> None:
        self.oracle.check(host)
        role = self._role(host)
        if self._seen.get(host.name) != role:
            self._seen[host.name] = role
            self.lines.append(role)

    def _role(self, host: ScriptHost) -> str:
        raft = host.raft
        leader = f" of {raft.leader}" if raft.leader and not raft.is_leader else ""
        quiescent = ", quiescent" if raft.quiescent else ""
        return f"{host.name} is {raft.role.value}{leader} in term {raft.term}{quiescent}"

    # ------------------------------------------------------------ inspection

    def do_status(self, *names: str) -> None:
        for name in names or sorted(self.hosts):
            host = self.hosts[name]
            raft = host.raft
            line = f"commit {raft.commit_index}, applied {raft.applied_index}, last {raft.last_index}"
            self.lines.append(f"{self._role(host)}; {line}; {raft.configuration}")
            if raft.leadership is not None:
                for peer, p in raft.leadership.replication.progress.items():
                    paused = ", paused" * p.paused + f", {len(p.inflight)} in flight" * bool(p.inflight)
                    self.lines.append(f"  {peer}: {p.state.value}, match {p.match}, next {p.next}{paused}")

    def do_log(self, *names: str) -> None:
        for name in names or self.images:
            image = self.images[name]
            trimmed = f"(trimmed up to {image.first_index - 1}) " if image.first_index > 1 else ""
            entries = ", ".join(entry_text(entry) for entry in image.entries)
            self.lines.append(f"{name}: {trimmed}{entries}".rstrip())

    def do_mail(self) -> None:
        self.lines += ["  " + message_text(message) for message in self.mail]


def _voters_and_learners(words: tuple[str, ...]) -> tuple[list[str], list[str]]:
    if "learners" in words:
        position = words.index("learners")
        return list(words[:position]), list(words[position + 1 :])
    return list(words), []


def play(text: str) -> str:
    """Return the transcript with the current output under each of its commands."""
    script, out = Script(), list[str]()
    for line in text.splitlines():
        if line.startswith(">"):
            out += [line, *script.execute(line[1:].strip())]
        elif line.startswith("#") or not line:
            out.append(line)
    return "\n".join(out).rstrip() + "\n"

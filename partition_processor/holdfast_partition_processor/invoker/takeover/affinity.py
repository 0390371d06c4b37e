"""Sends an attempt to the process that has asked for its invocation; see `SessionFlush.affinity`.

This is only a preference. A full process hands the attempt back, and it then goes to whichever process invites it.
"""

from __future__ import annotations

from holdfast_partition_processor.invoker.attempt.attempt import Attempt
from holdfast_partition_processor.invoker.attempt.host import Sessions
from holdfast_proto.names.identifiers import encode_invocation_id


def open_with_affinity(sessions: Sessions, address: str, attempt: Attempt) -> None:
    """Do the same as `Sessions.open`, unless a responsive process has asked for the invocation."""
    if asking := [each for each in sessions.connected(address)[0] if each.peer_affinity]:
        invocation_id = encode_invocation_id(attempt.invocation.id)
        for session in asking:
            is_unwell = session.peer_is_draining or session.is_stalled or session.is_delayed or session.violations
            if invocation_id in session.peer_affinity and session.has_capacity and not is_unwell:
                session.open(attempt)
                return
    sessions.open(address, attempt)

"""Makes a process's slow transfers give way to one that is starving.

On a narrow link with a short queue, one TCP connection can keep the others from sending anything, until the kernel ends
them. Only the app sees all of its sessions. It can pause both directions, by holding back fragments and receipts.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection

from holdfast_proto.sessions.session import Session

REVIEW_SECONDS = 0.2


class LinkSharing:
    def __init__(self, sessions: Collection[Session]) -> None:
        """``sessions`` is a live view of the process's sessions."""
        self._sessions = sessions
        self._is_reviewing = False

    def watch(self) -> None:
        """Review the sessions for as long as any has a slow transfer. Call this periodically."""
        if not self._is_reviewing:
            self._review()

    def _review(self) -> None:
        slow = [each for each in self._sessions if each.is_yielding or each.is_backed_up]
        starving = [each for each in slow if each.is_starving]
        for session in slow:
            session.set_yielding(bool(starving) and session not in starving)
        self._is_reviewing = bool(slow)
        if slow:
            asyncio.get_running_loop().call_later(REVIEW_SECONDS, self._review)

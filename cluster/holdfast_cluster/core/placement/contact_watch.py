"""Feeds `Contacts` from a node's connections, and tells the router whether clients are better off elsewhere."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from holdfast_cluster.core.coordination.metadata import Metadata
from holdfast_cluster.core.placement.contacts import Contact, Contacts
from holdfast_cluster.core.routing.links import Links
from holdfast_cluster.core.routing.router import Router
from holdfast_log.node.log_node import LogNode
from holdfast_log.types import server_of

POLL_SECONDS = 0.5
"""A shorter break is noticed too, by the number of the new connection."""


def present_contacts(log: LogNode, links: Links) -> dict[str, Contact]:
    return {
        name: Contact(boot, number, links.openings[name])
        for name, (boot, number) in log.connections().items()
        if name in links.connected
    }


class ContactWatch:
    """Observes the ``present`` contacts from `start` until `close`."""

    def __init__(
        self, contacts: Contacts, present: Callable[[], dict[str, Contact]], metadata: Metadata, router: Router
    ) -> None:
        self._contacts = contacts
        self._present = present
        self._metadata = metadata
        self._router = router
        self._verdicts: dict[str, bool] = {}  # The latest `Router.is_flapping` of each peer; it outlasts a connection.
        self._timer: asyncio.TimerHandle | None = None

    def start(self) -> None:
        loop = asyncio.get_running_loop()
        self._timer = loop.call_later(POLL_SECONDS, self.start)
        self.check(loop.time())

    def close(self) -> None:
        if self._timer is not None:
            self._timer.cancel()

    def check(self, now: float) -> None:
        view, router = self._metadata.view, self._router
        # A founder or an added node has no address for clients until its first start.
        silent = [name for name, row in view.nodes.items() if not row.alive and row.addresses.grpc]
        self._contacts.observe(self._present(), silent, now)
        self._verdicts |= {
            name: peer.is_flapping for name, peer in router.peers.items() if peer.is_flapping is not None
        }
        flapping = self._contacts.flapping(now)
        is_flapping = bool(flapping) and view.is_majority(flapping)
        no_better = {server_of(name) for name in flapping if self._verdicts.get(name)}
        router.set_flapping(is_flapping, are_others_better=any(server_of(name) not in no_better for name in flapping))

"""The identity of a request's sender, and what its token restricts beyond the permissions of its role."""

from __future__ import annotations

from collections.abc import Container

import msgspec

from holdfast_proto.workers import covers

ANONYMOUS = "anonymous"
"""The caller's name on a node that requires no tokens."""
HIDDEN = "(hidden)"
"""What a caller gets instead of a value that it may not see."""


class Caller(msgspec.Struct, frozen=True):
    """The sender of a request whose token has been accepted."""

    name: str = ANONYMOUS
    """The name of the token."""
    services: tuple[str, ...] | None = None
    """The services to which the caller is restricted: names, or prefixes that end in ``*``. None means all."""
    payloads: bool = True
    """Whether the caller may see inputs, results, state and the other values that handlers work with."""

    @property
    def is_restricted(self) -> bool:
        return self.services is not None or not self.payloads

    def covers(self, service: str) -> bool:
        return self.services is None or covers(self.services, service)

    def owns(self, name: str, registered: Container[str]) -> bool:
        """Return whether the caller may use a name that the whole cluster shares, such as a limit's or a producer's.

        The names ``SERVICE`` and ``SERVICE/…`` belong to that service, and all others to none.
        """
        service = name.partition("/")[0]
        return self.services is None or (service in registered and self.covers(service))

    def not_covered(self, service: str) -> str:
        """Return the refusal for a service that the caller has named. It does not reveal whether the service exists."""
        return f"{self._restriction()}, and may not use {service[:80]!r}"

    def needs_all_services(self, what: str) -> str:
        """Return the refusal for something that does not belong to one service."""
        return f"{self._restriction()}; {what} needs a token for all services"

    def needs_payloads(self, what: str) -> str:
        return f"{what} is hidden from the token {self.name!r}, whose role sees no payloads"

    def _restriction(self) -> str:
        return f"the token {self.name!r} is limited to {', '.join(self.services or ())[:200]}"


ANYONE = Caller()
"""The caller on a node that requires no tokens."""

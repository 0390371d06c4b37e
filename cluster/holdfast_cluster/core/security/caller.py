"""The identity of a request's sender, and what its token restricts beyond the permissions of its role."""

from __future__ import annotations

from collections.abc import Container
from typing import Protocol

import msgspec

from holdfast_proto.features.workers import covers
from holdfast_proto.names.namespaces import (
    DEFAULT,
    NAMESPACE_HEADER,
    NAMESPACE_VARIABLE,
    BadNamespace,
    display_name,
    local_name,
    namespace_of,
    parse_namespace,
    quoted,
)

ANONYMOUS = "anonymous"
"""The caller's name on a node that requires no tokens."""
CLI_AGENT = "holdfast-cli"
"""The user agent of the command line, whose calls and approvals are audited."""
HIDDEN = "(hidden)"
"""What a caller gets instead of a value that it may not see."""
HOW_TO_CHOOSE = f"--namespace, {NAMESPACE_VARIABLE} or the header {NAMESPACE_HEADER}"


class ForbiddenNamespace(Exception):
    """A request names a namespace that its token does not allow."""


class Reach(Protocol):
    """Where the grants of a user give the permission that a request needs; see `rights`."""

    @property
    def namespaces(self) -> tuple[str, ...]:
        """Those that a grant names. A grant for all namespaces adds no others to this list."""

    @property
    def must_choose(self) -> bool:
        """Whether a request that names no namespace could mean several."""

    def caller_in(self, namespace: str) -> Caller | None:
        """Return the caller with the rights that apply there. Its own ``namespace`` may be another."""


class Caller(msgspec.Struct, frozen=True):
    """The sender of a request whose token has been accepted."""

    name: str = ANONYMOUS
    """The name of the token."""
    services: tuple[str, ...] | None = None
    """The services to which the caller is restricted: local names, or prefixes that end in ``*``. None means all."""
    payloads: bool = True
    """Whether the caller may see inputs, results, state and the other values that handlers work with."""
    namespace: str = DEFAULT
    """The one namespace in which the request acts; see `choose`."""
    namespaces: tuple[str, ...] | None = None
    """The namespaces that the token allows. None means all."""
    is_tenant: bool = False
    """Whether the token lists its namespaces, which excludes it from what belongs to the whole cluster."""
    reference: str = ""
    """Stands for the token in signed URLs; see `Tokens.resolve`."""
    is_namespace_named: bool = False
    """Whether the request has named the default namespace or another one, rather than none."""
    label: str = ""
    """A readable name for a user whose ``name`` is a provider's subject. Users may choose it, so it grants nothing."""
    reach: Reach | None = None
    """Set for a user with several grants, whose other fields hold only in ``namespace``."""
    payload_part: Caller | None = None
    """Set if ``payloads`` is false, but some of the user's grants show them; see `with_payloads`."""
    callable_services: tuple[str, ...] | None = None
    """The part of ``services`` that the caller may call, if it may only send to the others; see `for_calls`."""

    def choose(self, named: str | None) -> Caller:
        """Return the caller of a request that has this namespace header. Raises BadNamespace or ForbiddenNamespace."""
        if named is None:
            if len(self.namespaces or ()) > 1 if self.reach is None else self.reach.must_choose:
                raise BadNamespace(f"{self._allowed_namespaces()}; choose one with {HOW_TO_CHOOSE}")
            return self
        namespace = parse_namespace(named)
        if (chosen := self.rights_in(namespace)) is None:
            raise ForbiddenNamespace(f"{self._allowed_namespaces()}, and may not use {named!r}")
        return msgspec.structs.replace(chosen, namespace=namespace, is_namespace_named=True)

    def rights_in(self, namespace: str) -> Caller | None:
        """Return the caller whose limits apply in a namespace, or None if the request is not allowed there."""
        if self.reach is not None:
            return self.reach.caller_in(namespace)
        return self if self.namespaces is None or namespace in self.namespaces else None

    def moved_to(self, namespace: str) -> Caller:
        """Return the caller as it acts in another of its namespaces, for an overview of them all.

        It is returned unchanged if it has no rights there, or if its request has named a namespace.
        """
        moved = None if self.is_namespace_named else self.rights_in(namespace)
        return self if moved is None else msgspec.structs.replace(moved, namespace=namespace)

    def with_payloads(self) -> Caller | None:
        """Return the caller as far as it may see payloads, or None if it sees none."""
        if self.payloads or self.payload_part is None:
            return self if self.payloads else None
        part = self.payload_part
        return msgspec.structs.replace(part, namespace=self.namespace, is_namespace_named=self.is_namespace_named)

    def for_calls(self) -> Caller | None:
        """Return a caller that was admitted to send as far as it may also call, or None if it may call nothing."""
        if self.callable_services is None:
            return self
        return msgspec.structs.replace(self, services=self.callable_services) if self.callable_services else None

    @property
    def audit_name(self) -> str:
        return f"{self.name} ({self.label})" if self.label else self.name

    @property
    def reaches_cluster(self) -> bool:
        """Whether the caller may use what belongs to the whole cluster, such as nodes, metrics and public logs."""
        return self.services is None and not self.is_tenant

    @property
    def is_restricted(self) -> bool:
        return self.services is not None or not self.payloads

    def covers(self, service: str) -> bool:
        """Return whether the service with this stored name is in the request's namespace, and allowed by the token."""
        if namespace_of(service) != self.namespace:
            return False
        return self.services is None or covers(self.services, local_name(service))

    def owns(self, name: str, registered: Container[str]) -> bool:
        """Return whether the caller may use a stored name that a namespace shares, such as a limit's or a producer's.

        The names ``SERVICE`` and ``SERVICE/…`` belong to that service, and all others to none.
        """
        service = name.partition("/")[0]
        return self.covers(service) and (self.services is None or service in registered)

    def not_covered(self, service: str) -> str:
        """Return the refusal for a service that the caller has named. It does not reveal whether the service exists."""
        return f"{self._restriction()}, and may not use {quoted(local_name(service)[:80])}"

    def needs_all_services(self, what: str) -> str:
        """Return the refusal for something that does not belong to one service."""
        return f"{self._restriction()}; {what} needs a token for all services"

    def needs_cluster(self, what: str) -> str:
        """Return the refusal for something that belongs to the whole cluster."""
        if not self.is_tenant:
            return self.needs_all_services(what)
        return f"{self._allowed_namespaces()}; {what} belongs to the whole cluster"

    def needs_no_namespace(self, what: str) -> str:
        return f"{what} applies to the whole cluster, not only to {self.namespace!r}; name no namespace, or default"

    def needs_payloads(self, what: str) -> str:
        return f"{what} is hidden from the token {self.name!r}, whose role sees no payloads"

    def _allowed_namespaces(self) -> str:
        names = [display_name(each) for each in (self.reach or self).namespaces or ()]
        return f"the token {self.name!r} is limited to the namespace{'s' * (len(names) > 1)} {', '.join(names)[:200]}"

    def _restriction(self) -> str:
        return f"the token {self.name!r} is limited to {', '.join(self.services or ())[:200]}"


ANYONE = Caller()
"""The caller on a node that requires no tokens."""

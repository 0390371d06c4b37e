"""Combines the grants that a user matches into the `Caller` of one request.

A request needs one permission in one namespace. Only the grants that give this permission there contribute their
services, so a role never reaches the services or namespaces of another grant. If grants don't add up, only the first
grant for the namespace counts, whatever its role.

Nodes check a request where they receive it, and forward no grants. So other nodes need not know how they combine.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from holdfast_cluster.core.security.caller import Caller
from holdfast_cluster.core.security.permissions import ROLES, Permission
from holdfast_proto.names.namespaces import DEFAULT


class Right(NamedTuple):
    """The role of one grant, and the caller of a user who has only this grant."""

    role: str
    caller: Caller

    def applies_in(self, namespace: str) -> bool:
        return self.caller.namespaces is None or namespace in self.caller.namespaces


class Rights:
    """The grants of one user, in the order of their file. Namespaces are stored names."""

    def __init__(self, rights: Sequence[Right], *, add_up: bool) -> None:
        self._rights = rights
        self._add_up = add_up
        self.listed = tuple(dict.fromkeys(each for right in rights for each in right.caller.namespaces or ()))
        """The namespaces that the grants name. All others are alike."""
        self.has_all_namespaces = any(right.caller.namespaces is None for right in rights)
        self._reaches = {needed: _Reach(self, needed) for needed in Permission}

    @property
    def home(self) -> str | None:
        """The namespace of a request that names none, or None if the user must choose."""
        if self.has_all_namespaces or (self._add_up and not all(right.caller.is_tenant for right in self._rights)):
            return DEFAULT
        return self.listed[0] if len(self.listed) == 1 else None

    def in_force(self, namespace: str) -> list[Right]:
        applying = [right for right in self._rights if right.applies_in(namespace)]
        return applying if self._add_up else applying[:1]

    def caller_in(self, namespace: str, needed: Permission) -> Caller | None:
        """Return None if no grant gives the permission there. Equal arguments give the same object."""
        return self._reaches[needed].caller_in(namespace)

    def any_caller(self, needed: Permission) -> Caller | None:
        """Return the caller in the first namespace that has the permission, starting with the default one."""
        found = (self.caller_in(namespace, needed) for namespace in (DEFAULT, *self.listed))
        return next((each for each in found if each is not None), None)


class _Reach:
    """Implements `caller.Reach` for one permission."""

    def __init__(self, rights: Rights, needed: Permission) -> None:
        self._rights = rights
        self._needed = needed
        self._callers: dict[str | None, Caller | None] = {}
        """By namespace. Those that no grant names share the key None, so requests can't make this grow."""

    @property
    def namespaces(self) -> tuple[str, ...]:
        return tuple(each for each in self._rights.listed if self.caller_in(each) is not None)

    @property
    def must_choose(self) -> bool:
        home = self._rights.home
        return (home is None or self.caller_in(home) is None) and len(self.namespaces) > 1

    def caller_in(self, namespace: str) -> Caller | None:
        key = namespace if namespace in self._rights.listed else None
        if key not in self._callers:
            callers = [each.caller for each in self._rights.in_force(namespace) if self._needed in ROLES[each.role]]
            self._callers[key] = self._combined(callers, DEFAULT if key is None else key) if callers else None
        return self._callers[key]

    def _combined(self, callers: Sequence[Caller], namespace: str) -> Caller:
        whole = replace(_union(callers), namespace=namespace, reach=self)
        if not (with_payloads := [each for each in callers if each.payloads]):
            return replace(whole, payloads=False)
        part = replace(_union(with_payloads), reach=self)
        if _extent(part) == _extent(whole):
            return replace(whole, payloads=True)
        return replace(whole, payloads=False, payload_part=part)


def _extent(caller: Caller) -> tuple[object, ...]:
    return caller.services, caller.reaches_cluster, caller.services is None and caller.namespaces is None


def _union(callers: Sequence[Caller]) -> Caller:
    """Return a caller with the services of all these, which reaches the cluster only if one of them does."""
    unlimited = [each for each in callers if each.services is None]
    widest = unlimited or callers  # A grant for some services must not lend its namespaces to one for all services.
    calling = [each for each in callers if each.callable_services is None]
    return replace(
        widest[0],
        callable_services=None if len(calling) == len(callers) else _joined(each.services for each in calling),
        services=_joined(each.services for each in widest),
        namespaces=_joined(each.namespaces for each in widest),
        is_tenant=all(each.is_tenant for each in widest),
    )


def _joined(lists: Iterable[tuple[str, ...] | None]) -> tuple[str, ...] | None:
    """Return the union of lists, of which None stands for everything."""
    joined: set[str] = set()
    for each in lists:
        if each is None:
            return None
        joined.update(each)
    return tuple(sorted(joined))

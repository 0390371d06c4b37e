"""Permissions, the roles that grant them, and the permission that each gRPC method of clients requires.

Admin operations declare their permission with their implementation; see `admin.operations`.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from enum import Enum, auto
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from google.protobuf.descriptor import ServiceDescriptor


class Permission(Enum):
    CALL = auto()
    """Call services, complete awakeables, send signals, read and append to public logs."""
    SEND = auto()
    """Start invocations without learning their results. A route that also takes calls uses `Caller.for_calls`."""
    READ = auto()
    """View services, invocations and metrics; for most roles also inputs, results and state."""
    OPERATE = auto()
    """Control invocations, register, move and remove deployments, take snapshots, trim logs."""
    DESCRIBE = auto()
    """List the gRPC methods (reflection)."""
    SERVE = auto()
    """Connect as a worker: register a version, and run its invocations."""
    ADMINISTER = auto()
    """Edit state, override settings of services, change the cluster."""


ROLES: dict[str, frozenset[Permission]] = {
    "admin": frozenset(Permission),
    "operator": frozenset(
        {Permission.CALL, Permission.SEND, Permission.READ, Permission.OPERATE, Permission.SERVE, Permission.DESCRIBE}
    ),
    "ingress": frozenset({Permission.CALL, Permission.SEND, Permission.DESCRIBE}),
    "read-only": frozenset({Permission.READ, Permission.DESCRIBE}),
    "status-only": frozenset({Permission.READ, Permission.DESCRIBE}),
    "worker": frozenset({Permission.SERVE, Permission.SEND}),
}
ROLES_THAT_NAME_SERVICES = frozenset({"worker"})
"""The roles whose tokens must list their services. For the other roles, the list is optional."""
ROLES_WITHOUT_PAYLOADS = frozenset({"status-only"})

INGRESS_PERMISSIONS: Mapping[str, Permission] = {
    "Invoke": Permission.CALL,
    "InvokeStream": Permission.SEND,
    "Send": Permission.SEND,
    "Ingest": Permission.CALL,
    "Attach": Permission.CALL,
    "GetOutput": Permission.CALL,
    "Stream": Permission.CALL,
    "SignStreamUrl": Permission.CALL,
    "ResolveAwakeable": Permission.CALL,
    "RejectAwakeable": Permission.CALL,
    "Signal": Permission.CALL,
    "Publish": Permission.CALL,
    "Cancel": Permission.OPERATE,
}
INGRESS_CHECKS_SERVICES = frozenset(
    {
        *("Invoke", "InvokeStream", "Send", "Ingest", "Publish"),
        *("Attach", "GetOutput", "Stream", "SignStreamUrl", "ResolveAwakeable", "RejectAwakeable", "Signal", "Cancel"),
    }
)
"""The methods that check the services of a token that is limited to some. Any other method refuses such a token."""
LOG_PERMISSIONS: Mapping[str, Permission] = {
    "Append": Permission.CALL,
    "AppendStream": Permission.CALL,
    "Read": Permission.CALL,
    "Tail": Permission.CALL,
    "FindTail": Permission.CALL,
    "Trim": Permission.OPERATE,
}
WORKERS_PERMISSIONS: Mapping[str, Permission] = dict.fromkeys(("Register", "ListNodes", "Session"), Permission.SERVE)


def roles_with(permission: Permission) -> list[str]:
    return [role for role, granted in ROLES.items() if permission in granted]


def strictest(permissions: Iterable[Permission]) -> Permission:
    """Return the one of ``permissions`` whose holders also hold all the others."""
    required = set(permissions)
    sufficient = [each for each in required if all(required <= ROLES[role] for role in roles_with(each))]
    assert sufficient, f"none of {required} implies the others"
    return sufficient[0]


def check_complete(service: ServiceDescriptor, declared: Collection[str]) -> None:
    """Assert that ``declared`` names exactly the methods of a gRPC service."""
    different = set(service.methods_by_name) ^ set(declared)
    assert not different, f"{service.file.name} and its declarations differ in {', '.join(sorted(different))}"

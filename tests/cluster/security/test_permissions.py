"""The permissions that are derived from the declarations of operations and routes."""

from pathlib import Path

import pytest

from holdfast_cluster.admin.operations import Audit
from holdfast_cluster.admin.rest.dispatch import ROUTES
from holdfast_cluster.admin.rest.routes import Routes
from holdfast_cluster.admin.servicer import OPERATIONS
from holdfast_cluster.admin.servicer import AdminServicer as Admin
from holdfast_cluster.core.security.guards import GrpcGuard
from holdfast_cluster.core.security.permissions import INGRESS_PERMISSIONS, LOG_PERMISSIONS, Permission, strictest


def test_existing_methods_and_routes_keep_their_permissions():
    """New operations need no line in the file."""
    declared = {
        *(
            f"Admin/{name} {each.permission.name}{'' if each.audit is Audit.NONE else ' audited'}"
            for name, each in OPERATIONS.items()
        ),
        *(f"Ingress/{name} {permission.name}" for name, permission in INGRESS_PERMISSIONS.items()),
        *(f"Log/{name} {permission.name}" for name, permission in LOG_PERMISSIONS.items()),
        *(f"{route.method} {route.path} {route.permission.name}" for route in ROUTES),
    }
    _comment, *recorded = Path(__file__).with_name("permissions.txt").read_text().splitlines()
    assert [line for line in recorded if line not in declared] == []


def test_no_route_is_shadowed_by_an_earlier_one():
    for route in ROUTES:
        assert ROUTES.find(route.method, route.path)[0] is route


def test_health_is_open_reflection_needs_a_token_and_undeclared_methods_need_an_admin():
    guard = GrpcGuard(None, {"/holdfast.log.v1.Log/Read": Permission.CALL})
    assert guard.permission_for("/grpc.health.v1.Health/Check") is None
    assert guard.permission_for("/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo") is Permission.DESCRIBE
    assert guard.permission_for("/holdfast.log.v1.Log/Read") is Permission.CALL
    assert guard.permission_for("/holdfast.log.v1.Log/ReadEverything") is Permission.ADMINISTER


def test_a_route_needs_the_strictest_permission_of_its_operations():
    assert strictest([Permission.READ, Permission.ADMINISTER, Permission.OPERATE]) is Permission.ADMINISTER
    with pytest.raises(AssertionError):
        strictest([Permission.READ, Permission.CALL])


@pytest.mark.parametrize(
    ("method", "operations", "redacted"),
    [("GET", [Admin.KillInvocation], False), ("POST", [], False), ("POST", [Admin.ChangeKafkaPlan], True)],
)
def test_a_route_that_would_let_readers_change_something_cannot_be_declared(method, operations, redacted):
    with pytest.raises(AssertionError):
        Routes().add(method, "/things", *operations, redacted=redacted)

"""The routes under ``/services/{service}/settings``, with the names and values of `holdfast services configure`."""

from __future__ import annotations

from typing import Annotated, TypedDict

import msgspec

from holdfast_cluster.admin.deployments import settings
from holdfast_cluster.admin.rest.routes import Query, Reply, RestRequest, Routes
from holdfast_cluster.admin.servicer import AdminServicer as Admin
from holdfast_cluster.core.routing.admin_error import InvalidRequest, NotFound
from holdfast_proto import admin_pb2 as pb
from holdfast_proto.notation.quantity import parse_duration

ROUTES = Routes()


class Overrides(msgspec.Struct, forbid_unknown_fields=True):
    """Texts of the form NAME=VALUE; NAME= removes an override. Without a handler, they apply to the whole service."""

    settings: list[str]
    handler: str | None = None


class Setting(TypedDict):
    handler: str
    name: str
    value: str
    set_by: str
    is_overridden: bool


class Settings(TypedDict):
    settings: list[Setting]


class SettingChange(TypedDict):
    handler: str
    name: str
    old: str
    new: str


class SettingChanges(Settings):
    """The requested changes, and the settings that are in effect afterwards."""

    changes: list[SettingChange]


@ROUTES.add("GET", "/services/{service}/settings", Admin.GetService, strict_query=True)
async def get_settings(request: RestRequest, service: str) -> Reply[Settings]:
    """Return the effective settings of each handler, and who set them."""
    found = await request.execute(Admin.GetService, pb.GetServiceRequest(name=service))
    return Reply(Settings(settings=_effective(found, "")))


@ROUTES.add("PATCH", "/services/{service}/settings", Admin.GetService, Admin.ConfigureService, strict_query=True)
async def override_settings(
    request: RestRequest, service: str, body: Overrides, dry_run: Annotated[bool, Query("Change nothing.")] = False
) -> Reply[SettingChanges]:
    """Override the settings in the code, for a service or one of its handlers."""
    if not body.settings:
        raise InvalidRequest("settings is empty; give at least one NAME=VALUE")
    try:
        given, reset = settings.parse(body.settings, parse_duration)
    except settings.BadSetting as error:
        raise InvalidRequest(str(error)) from None
    found = await request.execute(Admin.GetService, pb.GetServiceRequest(name=service))
    if body.handler is not None and all(each.handler != body.handler for each in found.settings):
        raise NotFound(f"service {service!r} has no handler {body.handler[:80]!r}")
    handler = body.handler or ""
    changes = [
        SettingChange(handler=each, name=name, old=old, new=new)
        for each, name, old, new in settings.changes(found, handler, given, reset)
    ]
    if not dry_run:
        message = pb.ConfigureServiceRequest(service=service, handler=handler, set=given, reset=reset)
        found = await request.execute(Admin.ConfigureService, message)
    return Reply(SettingChanges(settings=_effective(found, handler), changes=changes))


def _effective(service: pb.Service, handler: str) -> list[Setting]:
    return [
        Setting(handler=each, name=name, value=value, set_by=source, is_overridden=is_overridden)
        for each, name, value, source, is_overridden in settings.effective(service, handler)
    ]

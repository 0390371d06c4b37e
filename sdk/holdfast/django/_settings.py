"""Reads the Django settings HOLDFAST_CODEC and HOLDFAST_INTERCEPTORS, which hold objects or their dotted paths."""

from __future__ import annotations

from typing import Any

from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.utils.module_loading import import_string

from holdfast.codec import Codec
from holdfast.interceptor import Interceptor


def configured_codec() -> Codec | None:
    """Return the project's codec. Raises ImproperlyConfigured."""
    codec: Codec | None = _instance(getattr(settings, "HOLDFAST_CODEC", None), "HOLDFAST_CODEC")
    return codec


def send_tasks_with_codec() -> None:
    """Give the project's codec to `Task.send`. A project without one is spared the import of the clients."""
    if getattr(settings, "HOLDFAST_CODEC", None) is not None:
        from holdfast._client.task_sends import FROM_ENVIRONMENT
        from holdfast.sync_client import SyncClient

        FROM_ENVIRONMENT.create = lambda: SyncClient(codec=configured_codec())


def configured_interceptors() -> list[Interceptor]:
    """Return the project's interceptors, outermost first. Raises ImproperlyConfigured."""
    given = getattr(settings, "HOLDFAST_INTERCEPTORS", [])
    if not isinstance(given, list | tuple):
        raise ImproperlyConfigured(f"HOLDFAST_INTERCEPTORS must be a list, got {given!r}")
    return [_instance(each, "HOLDFAST_INTERCEPTORS") for each in given]


def _instance(value: Any, setting: str) -> Any:
    """Import a dotted path, and instantiate a class."""
    try:
        found = import_string(value) if isinstance(value, str) else value
    except ImportError as error:
        raise ImproperlyConfigured(f"{setting}: can't import {value!r}: {error}") from error
    return found() if isinstance(found, type) else found

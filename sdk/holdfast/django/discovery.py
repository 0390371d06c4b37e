"""Finds the services of a Django project, and computes the default version of its workers."""

from __future__ import annotations

import hashlib
import os
import pkgutil
from collections.abc import Iterator, Sequence
from importlib import import_module
from pathlib import Path
from types import ModuleType

from django.apps import apps
from django.conf import settings
from django.utils.module_loading import module_has_submodule

from holdfast._registration import ServiceBase
from holdfast._serving.worker.version import LIBRARY_FOLDERS, VERSION_DIGITS, source_hash, version_of
from holdfast._values.order import sorting_dicts
from holdfast.discovery import manifest

MODULE = "services"
"""The module or package of an app that defines its services."""


def find_services(group: str | None = None, *, with_stores: bool = False) -> list[ServiceBase]:
    """Return the services in the installed apps' ``services`` modules, and one for each Holdfast backend in TASKS.

    A worker group serves nothing but the tasks of its queues. For ``with_stores``, see `task_services`.
    """
    modules = _modules() if group is None else ()
    found = [value for module in modules for value in vars(module).values() if issubclass(type(value), ServiceBase)]
    if _has_task_backend():
        from holdfast.django.tasks import task_services  # Django 5.2 has no tasks unless the backport is installed.

        found += task_services(group, with_stores=with_stores)
    return list(dict.fromkeys(found))


def task_databases() -> list[str]:
    """Return the aliases of the databases into whose outboxes tasks are enqueued."""
    if not _has_task_backend():
        return []
    from holdfast.django.tasks import Backend
    from holdfast.django.tasks._api import task_backends

    return [backend.database for backend in task_backends.all() if isinstance(backend, Backend)]


def project_version(services: Sequence[ServiceBase]) -> str:
    """Return a hash of the services and of the project's apps. Raises DefinitionError.

    A worker's usual version follows import statements, but Django loads models, tasks and signal receivers by name.
    """
    functions = [handler.function for service in services for handler in service.handlers.values()]
    own_functions = [function for function in functions if not function.__module__.startswith(f"{__package__}.")]
    digests = sorted({hashlib.sha256(path.read_bytes().replace(b"\r\n", b"\n")).digest() for path in _app_sources()})
    with sorting_dicts():  # The order of a schedule's input may differ between processes.
        imported = version_of(manifest(services), source_hash(own_functions, services))
    return hashlib.sha256(b"".join([imported.encode(), *digests])).hexdigest()[:VERSION_DIGITS]


def _has_task_backend() -> bool:
    """Return whether TASKS names a backend other than those of Django, which may be ours or a subclass of it."""
    tasks = getattr(settings, "TASKS", None)  # Before Django 6.0, a project may use this name for something else.
    backends = [each for each in tasks.values() if isinstance(each, dict)] if isinstance(tasks, dict) else []
    return any(not backend.get("BACKEND", "django.").startswith("django.") for backend in backends)


def _modules() -> Iterator[ModuleType]:
    for app in apps.get_app_configs():
        if module_has_submodule(app.module, MODULE):
            yield from _with_submodules(f"{app.name}.{MODULE}")


def _with_submodules(name: str) -> Iterator[ModuleType]:
    module = import_module(name)
    yield module
    for found in pkgutil.iter_modules(getattr(module, "__path__", ())):
        yield from _with_submodules(f"{name}.{found.name}")


def _app_sources() -> Iterator[Path]:
    """Yield the Python files of the installed apps that are not libraries."""
    for app in apps.get_app_configs():
        if app.name != __package__ and LIBRARY_FOLDERS.isdisjoint(Path(app.path).parts):
            for folder, subfolders, files in os.walk(app.path):
                subfolders[:] = [name for name in subfolders if name.isidentifier()]
                yield from (Path(folder, name) for name in files if name.endswith(".py") and name[0] != ".")

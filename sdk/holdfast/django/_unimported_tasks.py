"""Warns of an app's ``tasks`` module that would add to a worker's services, but that nothing has imported.

The modules are only parsed. Importing them could stop a worker, or start a schedule that has never run.
"""

from __future__ import annotations

import ast
import logging
import sys
import warnings
from collections.abc import Iterator, Sequence
from importlib.util import resolve_name
from pathlib import Path
from types import FunctionType, MethodType, ModuleType
from typing import cast

from django.apps import apps

from holdfast._registration import ServiceBase
from holdfast._values.syntax import parse
from holdfast.django.discovery import MODULE

logger = logging.getLogger("holdfast.django")

TASKS_MODULE = "tasks"
"""The module or package of an app in which Celery and Huey look for tasks."""


def warn_of_unimported_tasks(services: Sequence[ServiceBase]) -> None:
    """Log a warning for each such module that uses one of these services."""
    sources = _Sources()
    for module, package, path in _task_modules():
        if module in sys.modules:
            continue
        try:
            used = sources.services_used(module, package, path)
        except Exception as error:  # noqa: BLE001 - a module that nothing imports must not stop the worker
            logger.debug("%s is not checked for tasks: %s", module, type(error).__name__)
            continue
        if names := [service.name for service in services if service in used]:
            # Without `as`, the advised import would replace a service whose variable is named like its app.
            logger.warning(
                "%s uses %s, but nothing has imported it, so this worker lacks its tasks and schedules; "
                "add `import %s as _tasks` at the end of the app's %s.py",
                module,
                ", ".join(names),
                module,
                MODULE,
            )


def _task_modules() -> Iterator[tuple[str, str, Path]]:
    """Yield the name, package and file of each ``tasks`` module and its submodules. A package precedes its modules."""
    for app in apps.get_app_configs():
        root = Path(app.path)
        paths = [*root.glob(f"{TASKS_MODULE}.py"), *root.glob(f"{TASKS_MODULE}/**/*.py")]
        for path in sorted(paths, key=lambda each: (each.parent, each.stem != "__init__", each.stem)):
            *folders, name = path.relative_to(root).with_suffix("").parts
            if all(part.isidentifier() for part in (*folders, name)):
                package = ".".join((app.name, *folders))
                yield package if name == "__init__" else f"{package}.{name}", package, path


class _Sources:
    """Resolves the names that unimported modules import. It runs no code, not even that of Django's lazy objects."""

    def __init__(self) -> None:
        self._parsed: dict[str, dict[str, object]] = {}  # By module, the values that it would import.

    def services_used(self, module: str, package: str, path: Path) -> list[ServiceBase]:
        """Return the services whose methods the module names, or that it passes to a function."""
        with warnings.catch_warnings(action="ignore"):  # Such as for an invalid escape in a library's string.
            nodes = list(ast.walk(parse(path.read_bytes())))
        imported = (pair for node in nodes for pair in self._imported_by(node, package))
        names = self._parsed[module] = {name: value for name, value in imported if value is not None}
        values = [_value_of(node, names) for node in nodes]
        owners = [each.__self__ for each in values if type(each) is MethodType]
        arguments = [_value_of(each, names) for node in nodes if isinstance(node, ast.Call) for each in node.args]
        return [cast("ServiceBase", each) for each in (*owners, *arguments) if issubclass(type(each), ServiceBase)]

    def _imported_by(self, node: ast.AST, package: str) -> Iterator[tuple[str, object]]:
        if isinstance(node, ast.Import):
            for alias in node.names:
                module = alias.name if alias.asname else alias.name.partition(".")[0]
                yield alias.asname or module, sys.modules.get(module)
        elif isinstance(node, ast.ImportFrom):
            module = resolve_name("." * node.level + (node.module or ""), package)
            members = self._parsed.get(module) or _members(sys.modules.get(module))
            for alias in node.names:
                if alias.name == "*":
                    yield from members.items()
                else:
                    yield alias.asname or alias.name, members.get(alias.name)


def _value_of(node: ast.AST, names: dict[str, object]) -> object:
    """Return what an expression such as ``services.jobs.task`` stands for, or None if that is not known."""
    if isinstance(node, ast.Name):
        return names.get(node.id)
    if not isinstance(node, ast.Attribute):
        return None
    owner = _value_of(node.value, names)
    if issubclass(type(owner), ServiceBase):
        method = getattr(type(owner), node.attr, None)
        return MethodType(method, owner) if isinstance(method, FunctionType) else None
    return _members(owner).get(node.attr)


def _members(module: object) -> dict[str, object]:
    """Return the globals of a plain module. A lazy module has another type, and would load itself."""
    return vars(module) if type(module) is ModuleType else {}

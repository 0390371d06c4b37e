"""Django's task API: ``django.tasks`` from Django 6.0 on, and its backport ``django_tasks`` before that."""

from importlib import import_module
from importlib.util import find_spec
from typing import Any

import django

_IS_BUILT_IN = django.VERSION >= (6, 0)
_PACKAGE = "django.tasks" if _IS_BUILT_IN else "django_tasks"
if find_spec(_PACKAGE) is None:
    raise ImportError("tasks need Django 6.0 or newer, or their backport: run pip install django-tasks")

base: Any = import_module(f"{_PACKAGE}.base")
exceptions: Any = import_module(f"{_PACKAGE}.exceptions")
signals: Any = import_module(f"{_PACKAGE}.signals")
task_backends: Any = import_module(_PACKAGE).task_backends
BaseTaskBackend: Any = import_module(f"{_PACKAGE}.backends.base").BaseTaskBackend
normalize_json: Any = import_module("django.utils.json" if _IS_BUILT_IN else "django_tasks.utils").normalize_json
Status: Any = base.TaskResultStatus

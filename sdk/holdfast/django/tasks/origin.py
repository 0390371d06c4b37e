"""What the process that enqueues a task tells the worker about itself, in the invocation's headers.

A worker that can't run a task must know whether another worker could. The record alone does not say so: a missing
record may have been deleted or be in another project's database, and arguments that don't fit may be a mistake or
belong to another release.
"""

from __future__ import annotations

import inspect
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.utils.crypto import salted_hmac

_PROJECT_HEADER = "x-django-project"
_ARGUMENTS_HEADER = "x-django-arguments-fit"
_PROJECT_DIGITS = 16


@dataclass(frozen=True)
class Origin:
    project: str
    """The enqueuer's `project_id`; empty if it ran an earlier release of Holdfast."""
    arguments_fit: bool
    """Whether the task's function accepts the arguments in the enqueuer's code."""

    @classmethod
    def of_headers(cls, headers: Mapping[str, str]) -> Origin:
        return cls(headers.get(_PROJECT_HEADER, ""), headers.get(_ARGUMENTS_HEADER) == "1")

    def headers(self) -> dict[str, str]:
        return {_PROJECT_HEADER: self.project, _ARGUMENTS_HEADER: str(int(self.arguments_fit))}


def project_id(backend: str, database: str) -> str:
    """Return a hash of the settings that say where a backend's records are, keyed with the project's secret key.

    Ids are compared only when a record is missing. So processes of one project whose ids differ, as when one of them
    uses a pooler, still run each other's tasks.
    """
    place = [backend, *(str(settings.DATABASES[database].get(name) or "") for name in ("NAME", "HOST", "PORT"))]
    try:
        secret = settings.SECRET_KEY
    except ImproperlyConfigured:  # Django needs no key until something is signed.
        secret = ""
    return str(salted_hmac(_PROJECT_HEADER, repr(place), secret, algorithm="sha256").hexdigest()[:_PROJECT_DIGITS])


def accepts(task: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> bool:
    """Return whether the signature of the task's function allows these arguments."""
    context = [None] if task.takes_context else []
    try:
        inspect.signature(task.func).bind(*context, *args, **kwargs)
    except (TypeError, ValueError):
        return False
    return True

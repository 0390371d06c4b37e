"""Notices the tasks that Django's ``ImmediateBackend`` runs, so that they can call transaction steps.

That backend never repeats a task. Other backends may, and a transaction step could not keep its promise there.
"""

from __future__ import annotations

from contextvars import ContextVar
from importlib import import_module
from importlib.util import find_spec
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:  # Each Django process loads this module, and most of them never need the handlers' runtime.
    from holdfast._transactions.unrecorded import UnrecordedCalls

_PACKAGES = "django.tasks", "django_tasks"
_TASKS: ContextVar[tuple[UnrecordedCalls, ...]] = ContextVar("holdfast_immediate_tasks", default=())
"""The calls of each running task. A task that another one has enqueued comes after it."""


def watch_immediate_tasks() -> None:
    for package in filter(find_spec, _PACKAGES):
        signals: Any = find_spec(f"{package}.signals") and import_module(f"{package}.signals")
        if hasattr(signals, "task_started"):  # Early releases of the backport lack it.
            signals.task_started.connect(_started)
            signals.task_finished.connect(_finished)


def calls_of_immediate_task() -> UnrecordedCalls | None:
    """Return None outside such a task, and in a serving process: a step's own thread may have enqueued the task there,
    and would do so again in the step's retry."""
    from holdfast._serving.runtime import is_serving

    tasks = _TASKS.get()
    return tasks[-1] if tasks and not is_serving() else None


def _is_immediate(backend: object) -> bool:
    modules = {each.__module__ for each in getattr(backend, "__mro__", ())}
    return any(f"{package}.backends.immediate" in modules for package in _PACKAGES)


def _started(sender: object, **_: object) -> None:
    if _is_immediate(sender):
        from holdfast._transactions.unrecorded import UnrecordedCalls

        _TASKS.set((*_TASKS.get(), UnrecordedCalls()))


def _finished(sender: object, **_: object) -> None:
    if _is_immediate(sender):
        _TASKS.set(_TASKS.get()[:-1])

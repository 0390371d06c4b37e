"""The configuration of the Django app."""

from django.apps import AppConfig
from django.conf import settings
from django.core import checks

from holdfast.django._immediate import watch_immediate_tasks
from holdfast.django._settings import send_tasks_with_codec
from holdfast.django._sqlite import check_options

TASK_BACKEND = "holdfast.django.tasks.Backend"


class HoldfastConfig(AppConfig):
    name = "holdfast.django"
    label = "holdfast"
    verbose_name = "Holdfast"

    def ready(self) -> None:
        """Raise ImproperlyConfigured for a task backend's invalid options now, rather than at its first use."""
        watch_immediate_tasks()
        checks.register(check_options)
        send_tasks_with_codec()
        tasks = getattr(settings, "TASKS", None)  # Before Django 6.0, a project may use this name for something else.
        for alias, params in tasks.items() if isinstance(tasks, dict) else ():
            if isinstance(params, dict) and params.get("BACKEND") == TASK_BACKEND:
                from holdfast.django.tasks import Backend  # Django 5.2 has no tasks unless the backport is installed.

                Backend(alias, params)

"""Validates the ``OPTIONS`` of a task backend."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from datetime import timedelta
from typing import Any

from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.db import DEFAULT_DB_ALIAS

from holdfast.handler import check_service_name
from holdfast.retry_policy import RetryPolicy, to_ms


@dataclass(frozen=True, slots=True)
class BackendOptions:
    service: str
    database: str
    concurrency: int
    retry: RetryPolicy
    retention: timedelta


def parse_options(alias: str, given: Mapping[str, Any]) -> BackendOptions:
    """Return the options of the backend ``alias``, with their defaults. Raises ImproperlyConfigured."""
    defaults: dict[str, Any] = {
        "SERVICE": f"django-tasks.{alias}",
        "DATABASE": DEFAULT_DB_ALIAS,
        "CONCURRENCY": 16,
        "RETRY": RetryPolicy(max_attempts=1),
        "RETENTION": "7d",
    }
    options = {**defaults, **given}
    try:
        if unknown := [name for name in given if name not in defaults]:
            raise ValueError(f"unknown option {unknown[0]!r}; the options are {', '.join(defaults)}")
        if options["DATABASE"] not in settings.DATABASES:
            raise ValueError(f"DATABASE is {options['DATABASE']!r}, which is not in DATABASES")
        if type(options["CONCURRENCY"]) is not int or options["CONCURRENCY"] < 1:
            raise ValueError(f"CONCURRENCY must be a positive integer, got {options['CONCURRENCY']!r}")
        if not isinstance(options["RETRY"], RetryPolicy):
            raise TypeError(f"RETRY must be a holdfast.RetryPolicy, got {options['RETRY']!r}")
        return BackendOptions(
            service=check_service_name(options["SERVICE"]),
            database=options["DATABASE"],
            concurrency=options["CONCURRENCY"],
            retry=options["RETRY"],
            retention=timedelta(milliseconds=to_ms(options["RETENTION"], "RETENTION")),
        )
    except (TypeError, ValueError) as error:
        raise ImproperlyConfigured(f"TASKS[{alias!r}]['OPTIONS']: {error}") from None

"""Validates the ``OPTIONS`` of a task backend."""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from datetime import timedelta
from typing import Any

from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.db import DEFAULT_DB_ALIAS

from holdfast.handler import check_service_name
from holdfast.retry_policy import RetryPolicy, to_ms

_GROUP_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9_-]{0,31}")


@dataclass(frozen=True, slots=True)
class BackendOptions:
    service: str
    database: str
    concurrency: int
    retry: RetryPolicy
    timeout_seconds: float | None
    retention: timedelta
    group_of_queue: Mapping[str, str]
    """The worker group that serves a queue. The ordinary workers serve the queues that are not listed."""
    former_services: tuple[str, ...]
    """Earlier values of `service`, under which tasks may still wait."""

    @property
    def groups(self) -> list[str]:
        return sorted(set(self.group_of_queue.values()))

    def service_of(self, group: str | None) -> str:
        """Return the name of the service that a worker group serves. Nodes choose workers by the service."""
        return self.service if group is None else f"{self.service}.{group}"


def parse_options(alias: str, given: Mapping[str, Any], queues: Collection[str]) -> BackendOptions:
    """Return the options of the backend ``alias``, with their defaults. Empty ``queues`` allow any name.

    Raises ImproperlyConfigured.
    """
    defaults: dict[str, Any] = {
        "SERVICE": f"django-tasks.{alias}",
        "FORMER_SERVICES": (),
        "DATABASE": DEFAULT_DB_ALIAS,
        "CONCURRENCY": 16,
        "RETRY": RetryPolicy(max_attempts=1),
        "TIMEOUT": None,
        "RETENTION": "7d",
        "WORKER_GROUPS": {},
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
        timeout_ms = None if options["TIMEOUT"] is None else to_ms(options["TIMEOUT"], "TIMEOUT")
        if timeout_ms == 0:
            raise ValueError("TIMEOUT must be longer than 0, or None for no time limit")
        former = options["FORMER_SERVICES"]
        if not isinstance(former, list | tuple) or options["SERVICE"] in former:
            raise ValueError(f"FORMER_SERVICES must be a list of names other than SERVICE, got {former!r}")
        parsed = BackendOptions(
            service=check_service_name(options["SERVICE"]),
            database=options["DATABASE"],
            concurrency=options["CONCURRENCY"],
            retry=options["RETRY"],
            timeout_seconds=None if timeout_ms is None else timeout_ms / 1000,
            retention=timedelta(milliseconds=to_ms(options["RETENTION"], "RETENTION")),
            group_of_queue=_group_of_queue(options["WORKER_GROUPS"], queues),
            former_services=tuple(dict.fromkeys(map(check_service_name, former))),
        )
        for group in parsed.groups:
            check_service_name(parsed.service_of(group))
    except (TypeError, ValueError) as error:
        raise ImproperlyConfigured(f"TASKS[{alias!r}]['OPTIONS']: {error}") from None
    return parsed


def _group_of_queue(groups: object, queues: Collection[str]) -> dict[str, str]:
    """Invert the option WORKER_GROUPS. Raises TypeError, ValueError."""
    if not isinstance(groups, Mapping):
        raise TypeError(f"WORKER_GROUPS must be a dict such as {{'gpu': ['render']}}, got {groups!r}")
    found: dict[str, str] = {}
    for group, members in groups.items():
        if not isinstance(group, str) or not _GROUP_NAME.fullmatch(group):
            raise ValueError(f"the name of a worker group has up to 32 letters, digits, _ and -, got {group!r}")
        if not isinstance(members, list | tuple | set | frozenset) or not members:
            raise TypeError(f"WORKER_GROUPS[{group!r}] must be a list of queues, got {members!r}")
        for queue in members:
            if not isinstance(queue, str) or (queues and queue not in queues):
                raise ValueError(f"WORKER_GROUPS[{group!r}] names the queue {queue!r}, which is not in QUEUES")
            if found.setdefault(queue, group) != group:
                raise ValueError(f"the queue {queue!r} is in two worker groups, {found[queue]!r} and {group!r}")
    return found

"""Advises a site on the options that SQLite needs when several threads write.

By default, Django's transactions take the write lock only at their first write. If one has read before, and another
holds the lock, SQLite fails it at once. Holdfast never sets the options itself: with them, a long transaction that only
reads locks out the site's writes.
"""

from __future__ import annotations

import logging
from functools import cache
from typing import Any

from django.conf import settings
from django.core import checks
from django.core.exceptions import ImproperlyConfigured
from django.db import connections

logger = logging.getLogger("holdfast.django")

CHECK_ID = "holdfast.I001"
_PROBLEM = "Tasks and steps that write to SQLite at the same time can fail, because they don't wait for its lock."
_SQLITE_BUSY = 5


class _Advice(checks.Info):
    """A message that fails ``check`` at no ``--fail-level``, because a site can be correct without the options."""

    def is_serious(self, level: int = checks.ERROR) -> bool:
        return False


def check_options(**arguments: Any) -> list[Any]:
    """The system check."""
    return [_Advice(_PROBLEM, hint=advice, id=CHECK_ID)] if (advice := _advice()) else []


def warn_of_options() -> None:
    """Log the check's finding once in a process, unless the site has silenced the check."""
    if settings.configured and CHECK_ID not in settings.SILENCED_SYSTEM_CHECKS and (advice := _advice()):
        _warn_once(advice)


def advice_on(error: BaseException) -> str:
    """Return the advice if a locked database has caused the error and options are missing, or else an empty string."""
    seen: set[int] = set()
    cause: BaseException | None = error
    while cause is not None and id(cause) not in seen:
        code = vars(cause).get("sqlite_errorcode")
        if isinstance(code, int) and code & 0xFF == _SQLITE_BUSY:  # The higher bits hold the extended code.
            return _advice()
        seen.add(id(cause))
        cause = cause.__cause__ or cause.__context__
    return ""


@cache
def _warn_once(advice: str) -> None:
    logger.warning("%s %s", _PROBLEM, advice)


def _advice() -> str:
    places = " and ".join(f'DATABASES["{alias}"]["OPTIONS"]' for alias in connections if _lacks_options(alias))
    return f'Set "transaction_mode": "IMMEDIATE" and "timeout": 20 in {places}.' if places else ""


def _lacks_options(alias: str) -> bool:
    try:
        connection = connections[alias]
    except (ImproperlyConfigured, ImportError) as error:  # A process needs no driver for a database that it never uses.
        logger.debug("the options of the database %r are not checked: %s", alias, error)
        return False
    name, options = str(connection.settings_dict["NAME"]), connection.settings_dict["OPTIONS"]
    if connection.vendor != "sqlite" or connection.creation.is_in_memory_db(name) or "mode=ro" in name:
        return False
    locks_at_start = str(options.get("transaction_mode")).upper() in ("IMMEDIATE", "EXCLUSIVE")
    has_timeout = "timeout" in options or "busy_timeout" in str(options.get("init_command")).lower()
    return not (locks_at_start and has_timeout)

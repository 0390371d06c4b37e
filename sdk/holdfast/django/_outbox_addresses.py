"""Turns entries of the setting DATABASES into the addresses that an outbox reader takes."""

from __future__ import annotations

import os
from collections.abc import Iterable
from typing import Any
from urllib.parse import quote, urlencode

from django.core.exceptions import ImproperlyConfigured
from django.db import DEFAULT_DB_ALIAS, connections

from holdfast.django.discovery import task_databases
from holdfast.outbox import DATABASES
from holdfast_proto.installation import missing_extra

_FILE_PARAMETERS = "passfile", "sslcert", "sslkey", "sslrootcert", "sslcrl", "sslcrldir"


def outbox_addresses(further_aliases: Iterable[str]) -> list[str]:
    """Return those of the default database, of the tasks' databases and of further ones. Raises ImproperlyConfigured.

    Other databases are left alone, since they may be replicas, or hold the outbox of another project."""
    default = [DEFAULT_DB_ALIAS] if connections[DEFAULT_DB_ALIAS].vendor in DATABASES else []
    return [_address_of(alias) for alias in dict.fromkeys([*default, *task_databases(), *further_aliases])]


def _address_of(alias: str) -> str:
    if alias not in connections:
        raise ImproperlyConfigured(f"DATABASES has no entry {alias!r}")
    connection = connections[alias]
    if connection.vendor == "postgresql":
        return _postgres_url(connection)
    if connection.vendor != "sqlite" or connection.is_in_memory_db():
        raise ImproperlyConfigured(f"the outbox of the database {alias!r} must be in PostgreSQL or in a file of SQLite")
    name = str(connection.settings_dict["NAME"])
    return f"sqlite:///{name.removeprefix('file:') if name.startswith('file:') else quote(name)}"


def _postgres_url(connection: Any) -> str:
    try:
        from psycopg import pq
    except ImportError as error:
        raise ImproperlyConfigured(str(missing_extra("an outbox in PostgreSQL", "postgres"))) from error

    known = {each.keyword.decode() for each in pq.Conninfo.get_defaults()}  # The other parameters are psycopg's own.
    given = connection.get_connection_params()
    parameters = {name: str(value) for name, value in given.items() if name in known and value is not None}
    for name in _FILE_PARAMETERS:
        if os.path.exists(parameters.get(name, "")):  # The reader has another working directory.
            parameters[name] = os.path.abspath(parameters[name])
    if role := connection.settings_dict["OPTIONS"].get("assume_role"):
        escaped = role.replace("\\", "\\\\").replace(" ", "\\ ")
        parameters["options"] = f"{parameters.get('options', '')} -c role={escaped}"
    return f"postgresql://?{urlencode(parameters, quote_via=quote)}"

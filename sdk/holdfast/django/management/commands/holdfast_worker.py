"""The command ``manage.py holdfast_worker``."""

from __future__ import annotations

import hashlib
import os
from argparse import ArgumentParser
from typing import Any

from django.core.exceptions import ImproperlyConfigured
from django.core.management.base import BaseCommand, CommandError
from django.db import connections

from holdfast._registration import ServiceBase
from holdfast._serving.worker.version import VERSION_DIGITS
from holdfast.discovery import check_services
from holdfast.django._outbox_addresses import outbox_addresses
from holdfast.django._settings import configured_codec, configured_interceptors
from holdfast.django._unimported_tasks import warn_of_unimported_tasks
from holdfast.django.connections import DatabaseConnections
from holdfast.django.discovery import MODULE, find_services, project_version
from holdfast.endpoint import HANDLER_THREADS_MAX, STEP_THREADS_MAX, serve
from holdfast.errors import DefinitionError, FolderInUse
from holdfast.retry_policy import to_ms
from holdfast_proto.notation.text import strip_input
from holdfast_proto.system.platforms import refusal_of_node

DEFAULT_NODE = "127.0.0.1:8081"
LISTED_CHARACTERS_MAX = 40
"""A longer list of services appears in the version as a hash, because the length of a version is limited."""


class Command(BaseCommand):
    help = "Run the Holdfast services and the tasks of the installed apps, as a worker that connects to the cluster."

    def add_arguments(self, parser: ArgumentParser) -> None:
        parser.add_argument(
            "--connect",
            metavar="HOST:PORT",
            help=f"gRPC addresses of nodes, separated by commas (default: HOLDFAST_CONNECT, or {DEFAULT_NODE})",
        )
        parser.add_argument(
            "--data-dir",
            metavar="FOLDER",
            help="also run a node on this folder, and read the outboxes of the default database and of the tasks",
        )
        parser.add_argument(
            "--outbox",
            metavar="ALIAS",
            action="append",
            default=[],
            help="with --data-dir, also read the outbox of this entry of DATABASES; may be repeated",
        )
        parser.add_argument(
            "--ui-port",
            type=int,
            metavar="PORT",
            help="with --data-dir, serve the web UI on this loopback port; its link is in FOLDER/sockets/ui.url",
        )
        parser.add_argument(
            "--service",
            metavar="NAME",
            action="append",
            default=[],
            help="serve only this service; may be repeated (default: all services of the installed apps)",
        )
        parser.add_argument(
            "--group",
            metavar="NAME",
            help="run only the tasks of this group's queues, which the option WORKER_GROUPS in TASKS lists",
        )
        parser.add_argument(
            "--step-threads",
            type=int,
            default=STEP_THREADS_MAX,
            help="most plain def steps and tasks at once; each may hold a database connection (default: %(default)s)",
        )
        parser.add_argument(
            "--handler-threads",
            type=int,
            default=HANDLER_THREADS_MAX,
            help="most plain def handlers in memory (default: %(default)s)",
        )
        parser.add_argument("--concurrency", type=int, help="most handlers and tasks that work at once in a process")
        parser.add_argument("--processes", type=int, help="number of worker processes (default: this one alone)")
        parser.add_argument("--memory-max", metavar="SIZE", help="replace a process that occupies more, as in 2GiB")
        parser.add_argument("--calls-max", type=int, help="replace a process that has completed this many calls")
        parser.add_argument(
            "--replace-hung-after",
            type=duration,
            metavar="DURATION",
            help="replace a process whose task or step outlives its timeout or cancellation by this time, as in 10s",
        )
        parser.add_argument(
            "--shutdown-deadline",
            type=duration,
            metavar="DURATION",
            help="cut off the steps that still run this long after SIGTERM, as in 90s (default: wait for them)",
        )

    def handle(self, *args: Any, **options: Any) -> None:
        has_node = options["data_dir"] is not None
        if has_node and (refusal := refusal_of_node("--data-dir")):
            raise CommandError(refusal)
        if has_node and (options["connect"] or options["group"] is not None):
            raise CommandError(
                "--data-dir runs its own node, so it takes neither --connect nor --group; start a group's worker "
                "beside it, with --connect unix:FOLDER/sockets/node.sock"
            )
        if options["outbox"] and not has_node:
            raise CommandError("--outbox needs --data-dir; with a separate server, run `holdfast outbox` instead")
        if options["ui_port"] is not None and not has_node:
            raise CommandError("--ui-port needs --data-dir; a separate server serves the web UI on its admin port")
        if options["connect"]:
            os.environ["HOLDFAST_CONNECT"] = options["connect"]  # The variable overrides the argument of `serve`.
        try:
            group, names = options["group"], sorted(set(options["service"]))
            services = _services(group, names)
            version = strip_input(os.environ.get("HOLDFAST_VERSION", "")) or project_version(services)
            if suffix := _version_suffix(group, names):  # Child processes inherit the variable with its suffix.
                version = os.environ["HOLDFAST_VERSION"] = version.removesuffix(suffix) + suffix
            connections.close_all()  # Checks and imports may have opened one in this thread, which runs no steps.
            serve(
                services,
                connect=None if has_node else DEFAULT_NODE,
                data_dir=options["data_dir"],
                outbox=outbox_addresses(options["outbox"]) if has_node else None,
                ui_port=options["ui_port"],
                version=version,
                interceptors=[DatabaseConnections(), *configured_interceptors()],
                codec=configured_codec(),
                concurrency=options["concurrency"],
                step_threads=options["step_threads"],
                handler_threads=options["handler_threads"],
                shutdown_deadline=options["shutdown_deadline"],
                processes=options["processes"],
                memory_max=options["memory_max"],
                calls_max=options["calls_max"],
                replace_hung_after=options["replace_hung_after"],
            )
        except (DefinitionError, FolderInUse, ImproperlyConfigured) as error:
            raise CommandError(str(error)) from error


def _services(group: str | None, names: list[str]) -> list[ServiceBase]:
    """Return the checked services that the options select. Raises CommandError or DefinitionError."""
    found = find_services(group, with_stores=True)
    if not found and group is not None:
        raise CommandError(f"no backend in TASKS has the group {group!r} in its OPTIONS['WORKER_GROUPS']")
    if not found:
        raise CommandError(
            f"there is nothing to serve: define a service in {MODULE}.py of an installed app, or set a "
            "BACKEND in TASKS to 'holdfast.django.tasks.Backend'"
        )
    chosen = _named(found, names) if names else found
    warn_of_unimported_tasks(chosen)  # This comes first, because it may explain why a service has no handlers.
    # The others are checked too, since a failure handler takes ``pass_headers`` from the handlers that name it.
    check_services([each for each in found if each.handlers or each in chosen])
    return chosen


def _named(services: list[ServiceBase], names: list[str]) -> list[ServiceBase]:
    """Return the services with these names. That of a task backend brings its FORMER_SERVICES. Raises CommandError."""
    known = sorted(each.name for each in services)
    for name in names:
        if name not in known:
            raise CommandError(f"--service {name!r} is not one of this worker's services: {', '.join(known)}")
    stores = {each.store_id for each in services if each.name in names and each.store_id}
    return [each for each in services if each.name in names or each.store_id in stores]


def _version_suffix(group: str | None, names: list[str]) -> str:
    """Return what tells this kind of worker from the others of its release, since a version has one set of services."""
    listed = "+".join(names)
    if len(listed) > LISTED_CHARACTERS_MAX:
        listed = hashlib.sha256(listed.encode()).hexdigest()[:VERSION_DIGITS]
    return ("" if group is None else f"+{group}") + (f":{listed}" if listed else "")


def duration(text: str) -> float:
    """Parse a duration into seconds. argparse names this function when it raises ValueError."""
    return to_ms(text) / 1000

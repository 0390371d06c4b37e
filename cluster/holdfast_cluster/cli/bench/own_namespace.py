"""The namespace and the worker of the built-in workloads, which exist only while ``holdfast bench`` runs."""

from __future__ import annotations

import secrets
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager

import click

from holdfast_cluster.cli.bench.interrupts import Interrupts
from holdfast_cluster.cli.common.connection import Connection, access_to, connect, is_denial
from holdfast_cluster.cli.common.failure import FAILED, NOT_FOUND, UNAVAILABLE, CommandFailed
from holdfast_cluster.cli.common.options import CA, TOKEN_FILE, credential_environment
from holdfast_cluster.cli.common.output import Progress
from holdfast_cluster.cli.invocations.jobs import check_completed, follow
from holdfast_proto import admin_pb2 as pb
from holdfast_proto.names.namespaces import NAMESPACE_VARIABLE
from holdfast_proto.system.child_processes import wait_or_kill

APP_MODULE = "holdfast_cluster.programs.bench.app"
START_SECONDS_MAX = 60.0
STOP_SECONDS_MAX = 10.0
POLL_SECONDS = 0.1
_OWN_GROUP: int = getattr(subprocess, "CREATE_NEW_PROCESS_GROUP", 0)
"""Takes the place of a new session on Windows."""


def use_new_namespace(address: str) -> str:
    """Make the command's connections name a new namespace, and return it. Fail unless the token may delete it.

    Nothing is created yet: a namespace begins to exist when its first worker registers.
    """
    meta = click.get_current_context().meta
    namespace, meta[NAMESPACE_VARIABLE] = f"bench-{secrets.token_hex(6)}", None
    try:
        with connect(address) as node:
            node.rpc(node.admin.PreviewNamespaceDeletion, pb.NamespaceRequest(name=namespace))
        meta[NAMESPACE_VARIABLE] = namespace
        with connect(address) as node:
            _reached_nodes(node)
    except CommandFailed as error:
        meta[NAMESPACE_VARIABLE] = None
        if not is_denial(error):
            raise
        message = (
            "without TARGET, the benchmark creates and deletes a namespace, which needs an administrator's token for "
            f"all namespaces; use one, or name a handler as TARGET. The node said: {error.message}"
        )
        raise CommandFailed(message, FAILED, "pass an administrator's --token-file, or a TARGET") from None
    return namespace


@contextmanager
def own_worker(address: str, namespace: str, interrupts: Interrupts) -> Iterator[int]:
    """Run the built-in worker, and yield its process id. Afterwards, whatever happened, delete its namespace."""
    with connect(address) as node:
        worker = subprocess.Popen(
            [sys.executable, "-P", "-m", APP_MODULE],
            env=_environment(address),
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            start_new_session=True,  # Ctrl-C must not stop it before the outstanding calls have ended.
            creationflags=_OWN_GROUP,
        )
        try:
            _wait_until_connected(node, worker, interrupts)
            yield worker.pid
        finally:
            _stop(worker)
            _delete(node, namespace, interrupts)


def _environment(address: str) -> dict[str, str]:
    """The user's variables for their own app, such as its codec or its concurrency, don't apply to this one."""
    kept, access = (CA, TOKEN_FILE, NAMESPACE_VARIABLE), access_to(address)
    given = credential_environment().items()
    environment = {name: value for name, value in given if name in kept or not name.startswith("HOLDFAST_")}
    environment["HOLDFAST_CONNECT"] = access.target
    if access.ca == b"":
        environment[CA] = "system"
    if not environment.get(TOKEN_FILE) and (token := access.token()):
        environment["HOLDFAST_TOKEN"] = token
    return environment


def _wait_until_connected(node: Connection, worker: subprocess.Popen[bytes], interrupts: Interrupts) -> None:
    deadline = time.monotonic() + START_SECONDS_MAX
    with Progress() as progress:
        while not interrupts.count:
            progress.show("starting the worker")
            reached = _reached_nodes(node)
            if reached and reached >= {each.leader for each in node.cluster_status().partitions if each.leader}:
                return
            if worker.poll() is not None:
                raise CommandFailed(f"the built-in worker ended with status {worker.returncode}; see its log above")
            if time.monotonic() > deadline:
                message = f"the built-in worker did not reach all nodes within {START_SECONDS_MAX:g} s"
                raise CommandFailed(message, UNAVAILABLE)
            time.sleep(POLL_SECONDS)


def _reached_nodes(node: Connection) -> set[str]:
    """Return the nodes that have a session with a worker of the namespace, which may not exist yet."""
    try:
        versions = node.rpc(node.admin.ListWorkers, pb.ListWorkersRequest()).versions
    except CommandFailed as error:
        if error.exit_code != NOT_FOUND:
            raise
        return set()
    return {name for version in versions for worker in version.workers for name in worker.nodes}


def _stop(worker: subprocess.Popen[bytes]) -> None:
    """The worker has to end before the deletion, or it would register again."""
    assert worker.stdin is not None, "it was started with a pipe"
    worker.stdin.close()  # It takes this as the signal to stop.
    wait_or_kill(worker, STOP_SECONDS_MAX)


def _delete(node: Connection, namespace: str, interrupts: Interrupts) -> None:
    try:
        job = node.rpc(node.admin.DeleteNamespace, pb.NamespaceRequest(name=namespace))
    except CommandFailed as error:
        remedy = f"`holdfast namespaces delete {namespace} --yes` deletes it"
        raise CommandFailed(f"the namespace {namespace} is left: {error.message}; {remedy}", error.exit_code) from None
    interrupts.release()  # The cluster finishes the deletion by itself.
    check_completed(follow(node, job.id))

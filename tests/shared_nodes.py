"""A pytest plugin that fails a test which leaves work or troubles on a node that other tests use too.

A fixture declares its node with ``yield shared(value, address)``. After each test, the node must again have only
what it had before. A test ends its own work, or is marked `discards_work`. Leftovers are removed in any case, so that
no later test fails.

Many troubles appear some seconds after their cause, and so during another test. Therefore the causes count as well:
unfinished invocations, schedules, sources, and deployments, whose apps end with their test.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any, TypeVar

import grpc
import pytest

from holdfast_cluster.core.troubles.kinds import is_of_work
from holdfast_cluster.core.troubles.outcomes import FAILED_MIN
from holdfast_proto import admin_pb2 as pb
from holdfast_proto.admin_pb2_grpc import AdminStub
from holdfast_proto.names.namespaces import NAMESPACE_HEADER
from holdfast_proto.system.wall_clock import wall_clock_ms
from tests.waiting import POLL_SECONDS_MIN, SECONDS_MAX

T = TypeVar("T")

UNFINISHED = sorted(set(pb.InvocationStatus.values()) - {pb.INVOCATION_STATUS_UNSPECIFIED, pb.COMPLETED})
PAGE_SIZE = 1_000
BY_OTHER_WORK = ("service", "schedule")
OF_SEVERAL_TESTS = (pb.Trouble.FAILING, pb.Trouble.MOSTLY_FAILING, pb.Trouble.RELEASE_CRASHING)
"""These add up past failures, so the order and the speed of the tests decide after which one they appear."""
ALREADY_GONE = (grpc.StatusCode.NOT_FOUND, grpc.StatusCode.FAILED_PRECONDITION)
"""How a node refuses to remove what has ended since it was listed."""


@dataclass(frozen=True)
class Item:
    """Something that a test can leave on a node."""

    kind: str
    namespace: str
    name: str
    is_consequence: bool = field(default=False, compare=False)
    """Whether other work causes it, as it does a trouble or a handler's call."""
    remove: Callable[[], object] | None = field(default=None, compare=False)

    def __str__(self) -> str:
        return f"{self.kind} {self.name}" + (f" in namespace {self.namespace}" if self.namespace else "")


class Inspection:
    """Compares what a node holds with what it held when this object was created."""

    def __init__(self, channel: grpc.Channel, token: str | None) -> None:
        self._admin = AdminStub(channel)
        self._metadata = [("authorization", f"Bearer {token}")] if token else []
        self._started_ms = wall_clock_ms()
        self._before = set(self._items())

    def leftovers(self) -> list[Item]:
        """Return what is new. If the fixture has work of its own, that may call handlers and get into trouble."""
        has_work = any(each.kind in ("invocation", "schedule") for each in self._before)
        return [each for each in self._items() if each not in self._before and not (has_work and each.is_consequence)]

    def wait_until_clean(self, seconds: float, *, removes: bool) -> list[Item]:
        """Return nothing as soon as nothing is left, or else the leftovers when the time is up."""
        started = time.monotonic()
        while True:
            waited = time.monotonic() - started  # Read first, so that a stall is followed by one more look.
            if not (left := self.leftovers()) or waited >= seconds:
                return left
            for each in left if removes else ():
                _remove(each)
            time.sleep(POLL_SECONDS_MIN + waited / 10)

    def _items(self) -> Iterator[Item]:
        for namespace in self._call("", "ListNamespaces", pb.ListNamespacesRequest()).namespaces:
            yield from self._work(namespace.name)
        for trouble in self._call("", "ListTroubles", pb.ListTroublesRequest()).troubles:
            if is_of_work(trouble) and (trouble.kind not in OF_SEVERAL_TESTS or self._has_caused_alone(trouble)):
                remove = self._remedy(trouble)
                name = f"{pb.Trouble.Kind.Name(trouble.kind).lower()} of {trouble.subject}"
                yield Item("trouble", trouble.namespace, name, is_consequence=remove is None, remove=remove)

    def _work(self, namespace: str) -> Iterator[Item]:
        """Yield the items in the order in which they can be removed."""
        call = partial(self._call, namespace)
        for page in self._pages(namespace, "ListSchedules", pb.ListSchedulesRequest()):
            for each in page.schedules:
                delete = partial(call, "DeleteSchedule", pb.ScheduleRequest(name=each.schedule.name))
                yield Item("schedule", namespace, each.schedule.name, remove=None if each.in_code else delete)
        for each in self._invocations(namespace, statuses=UNFINISHED):
            kill = partial(call, "KillInvocation", pb.InvocationRequest(id=each.id))
            name, is_consequence = f"{each.id} of {each.service}/{each.handler}", each.invoked_by in BY_OTHER_WORK
            yield Item("invocation", namespace, name, is_consequence=is_consequence, remove=kill)
        for each in call("ListDeployments", pb.ListDeploymentsRequest()).deployments:
            remove = partial(call, "RemoveDeployment", pb.RemoveDeploymentRequest(id=each.id, force=True))
            yield Item("deployment", namespace, each.address, remove=remove)
        for each in call("ListSources", pb.ListSourcesRequest()).sources:
            forget = partial(call, "ForgetSource", pb.ForgetSourceRequest(name=each.name))
            yield Item("source", namespace, each.name, remove=forget)

    def _has_caused_alone(self, trouble: pb.Trouble) -> bool:
        """Return whether this test's failures would have made the trouble an error without those of other tests."""
        if trouble.kind != pb.Trouble.MOSTLY_FAILING or trouble.severity != pb.Finding.ERROR:
            return False
        own = self._invocations(
            trouble.namespace, service=trouble.service, handler=trouble.handler, created_after_ms=self._started_ms
        )
        return sum(each.failed for each in own) >= FAILED_MIN

    def _remedy(self, trouble: pb.Trouble) -> Callable[[], object] | None:
        """Return what ends a pause or a dropped start. Every other trouble ends with its cause."""
        if trouble.kind == pb.Trouble.DROPPED_START:
            holder = pb.InvocationRequest(id=trouble.invocation_id)
            return partial(self._call, trouble.namespace, "PurgeInvocation", holder)
        if trouble.kind == pb.Trouble.CLUSTER_PAUSED:
            return partial(self._call, "", "ResumeCluster", pb.ClusterPauseRequest())
        if trouble.kind == pb.Trouble.SERVICE_PAUSED:
            request = pb.ServicePauseRequest(service=trouble.service)
            return partial(self._call, trouble.namespace, "ResumeService", request)
        return None

    def _invocations(self, namespace: str, **filters: Any) -> Iterator[pb.Invocation]:
        for page in self._pages(namespace, "ListInvocations", pb.ListInvocationsRequest(**filters)):
            yield from page.invocations

    def _pages(self, namespace: str, rpc: str, request: Any) -> Iterator[Any]:
        request.page_size = PAGE_SIZE
        while True:
            yield (page := self._call(namespace, rpc, request))
            if not page.next_page_token:
                return
            request.page_token = page.next_page_token

    def _call(self, namespace: str, rpc: str, request: object) -> Any:
        """Make a request, and wait for a cluster that is electing a leader."""
        metadata = [*self._metadata, *([(NAMESPACE_HEADER, namespace)] if namespace else [])]
        deadline = time.monotonic() + SECONDS_MAX
        while True:
            try:
                return getattr(self._admin, rpc)(request, metadata=metadata, timeout=SECONDS_MAX)
            except grpc.RpcError as error:
                if error.code() != grpc.StatusCode.UNAVAILABLE or time.monotonic() > deadline:
                    raise
            time.sleep(POLL_SECONDS_MIN)


def _remove(item: Item) -> None:
    try:
        if item.remove is not None:
            item.remove()
    except grpc.RpcError as error:
        if error.code() not in ALREADY_GONE:
            raise


@dataclass(frozen=True)
class SharedNode:
    address: str
    token: str | None = None
    ca: str | None = None

    @contextmanager
    def left_clean(self, *, discards: bool, seconds: float = SECONDS_MAX) -> Iterator[None]:
        """Fail if the block leaves something behind. Work that is about to end gets ``seconds`` for that."""
        with self._channel() as channel:
            inspection = Inspection(channel, self.token)
            yield
            if left := inspection.wait_until_clean(seconds, removes=discards):
                if not discards and any(each.remove for each in left):
                    inspection.wait_until_clean(SECONDS_MAX, removes=True)
                listed = "".join(f"\n  {each}" for each in left)
                pytest.fail(f"the test left this on a shared node (see tests/shared_nodes.py):{listed}", pytrace=False)

    def _channel(self) -> grpc.Channel:
        options = [("grpc.max_receive_message_length", -1), ("grpc.use_local_subchannel_pool", 1)]
        if self.ca is None:
            return grpc.insecure_channel(self.address, options)
        return grpc.secure_channel(self.address, grpc.ssl_channel_credentials(Path(self.ca).read_bytes()), options)


_shared: list[tuple[object, SharedNode]] = []


def shared(value: T, address: str, *, token: str | None = None, ca: str | None = None) -> T:
    """Return a fixture's value, and check the node with this gRPC address after each test that uses the fixture."""
    _shared.append((value, SharedNode(address, token, ca)))
    return value


@pytest.fixture(autouse=True)
def _shared_nodes_are_left_clean(request: pytest.FixtureRequest) -> Iterator[None]:
    """pytest sets this up after the fixtures of wider scopes, and before those of the test, which may clean up."""
    used = {id(value) for value in request.node.funcargs.values()}
    with ExitStack() as stack:
        for node in (node for value, node in _shared if id(value) in used):
            stack.enter_context(node.left_clean(discards=bool(request.node.get_closest_marker("discards_work"))))
        yield
        if request.session.exitstatus == pytest.ExitCode.INTERRUPTED:
            stack.pop_all()  # Ctrl-C has reached the nodes too.

"""An app runs in several processes behind one host name, like the replicas of a Kubernetes service."""

from __future__ import annotations

import subprocess
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from uuid import uuid4

import pytest

from benchmarks.harness import processes
from tests.skips import needs_privileges
from tests.system.apps.misbehaving_app import MODULE, release, runs
from tests.system.harness.site import Site, create
from tests.waiting import eventually

pytestmark = pytest.mark.slow

HOSTS = ("127.0.0.1", "127.0.0.2", "127.0.0.3")
NAME = "pool.test"
CALLS = 30


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    """Start three app processes, and a node whose private /etc/hosts resolves one name to all of them."""
    hosts = tmp_path / "hosts"
    hosts.write_text("127.0.0.1 localhost\n" + "".join(f"{host} {NAME}\n" for host in HOSTS))
    wrapper = ["unshare", "--mount", "sh", "-c", 'mount --bind "$0" /etc/hosts && exec "$@"', str(hosts)]
    if subprocess.run([*wrapper, "true"], capture_output=True, check=False).returncode != 0:
        needs_privileges("creating a mount namespace needs root and util-linux")
    with create(tmp_path) as site:
        site.node.command = [*wrapper, *site.node.command]
        port = site.port + processes.PORTS_PER_NODE
        for host in HOSTS:
            replica = processes.app_process(MODULE, tmp_path, port, host=host, SHARED=str(tmp_path))
            replica.log = tmp_path / f"{host}.log"
            site.endpoints.append(replica)
            replica.start()
        site.start_node()
        processes.register(f"127.0.0.1:{site.port + 1}", f"{NAME}:{port}")
        yield site


def calls_by_process(site: Site, meanwhile: Callable[[], None] = lambda: None) -> Counter[int]:
    """Make calls that all run at the same time, call ``meanwhile``, and return how many each process id completed."""
    name = uuid4().hex
    with ThreadPoolExecutor(CALLS) as threads:
        calls = [threads.submit(site.call, "/misbehaving/process_id", name) for _ in range(CALLS)]
        try:
            eventually(lambda: runs(site, name) >= CALLS, "all calls run")
            meanwhile()
        finally:
            release(site, name)
        return Counter(call.result() for call in calls)


def test_calls_are_spread_over_the_processes_that_are_alive(site: Site) -> None:
    eventually(lambda: len(calls_by_process(site)) == len(HOSTS), "all processes are used")
    assert min(calls_by_process(site).values()) >= CALLS // len(HOSTS) - 2
    first, victim, third = site.endpoints
    assert set(calls_by_process(site, victim.kill)) == {first.pid, third.pid}, "the others retry the victim's calls"
    assert set(calls_by_process(site)) == {first.pid, third.pid}
    victim.start()
    eventually(lambda: victim.pid in calls_by_process(site), "the restarted process is used again")


def test_processes_that_are_down_before_the_first_call_are_skipped(site: Site) -> None:
    for process in site.endpoints[1:]:
        process.kill()
    assert set(calls_by_process(site)) == {site.endpoints[0].pid}

"""An app that runs in several processes behind one host name, as replicas in a cluster do."""

from __future__ import annotations

import subprocess
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from examples.demo import processes
from examples.demo.processes import Process
from tests.skips import needs_privileges
from tests.system.site import Site, create
from tests.waiting import eventually

pytestmark = pytest.mark.slow

HOSTS = ("127.0.0.1", "127.0.0.2", "127.0.0.3")
NAME = "pool.test"
CALLS = 30


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    """A node for which the name stands for three addresses: it sees a file of its own as /etc/hosts."""
    hosts = tmp_path / "hosts"
    hosts.write_text("127.0.0.1 localhost\n" + "".join(f"{host} {NAME}\n" for host in HOSTS))
    wrapper = ["unshare", "--mount", "sh", "-c", 'mount --bind "$0" /etc/hosts && exec "$@"', str(hosts)]
    if subprocess.run([*wrapper, "true"], capture_output=True, check=False).returncode != 0:
        needs_privileges("a mount namespace can't be made here (it needs root, and util-linux)")
    with create(tmp_path) as made:
        made.node.command = [*wrapper, *made.node.command]
        (tmp_path / "attempts").mkdir()
        made.start_node()
        for host in HOSTS:
            made.endpoints.append(replica(made, host))
        processes.register(f"127.0.0.1:{made.port + 1}", f"{NAME}:{port(made)}")
        yield made


def port(site: Site) -> int:
    return site.port + processes.PORTS_PER_NODE


def replica(site: Site, host: str) -> Process:
    environment = {"ATTEMPTS": str(site.directory / "attempts"), "HOLDFAST_BIND": f"{host}:{port(site)}"}
    made = processes.app_process("tests.system.misbehaving_app", site.directory, port(site), **environment)
    made.log = site.directory / f"{host}.log"
    made.start()
    return made


def calls(site: Site, seconds: float = 0.3) -> Counter[int]:
    """How many of so many calls at once each process ran."""

    def one(_: int) -> int:
        answer = site.client().request("POST", "/hostile/who_runs", seconds)
        assert answer.status == 200, answer
        return int(answer.body)

    with ThreadPoolExecutor(CALLS) as pool:
        return Counter(pool.map(one, range(CALLS)))


def test_every_process_behind_a_name_has_its_share_also_when_some_die_and_come_back(site: Site) -> None:
    eventually(lambda: len(calls(site)) == len(HOSTS), "all processes are used")
    assert min(calls(site, 1.0).values()) >= CALLS // len(HOSTS) - 2, "and equally so, as all run at the same time"
    dead = site.endpoints[1]
    before = dead.pid
    with ThreadPoolExecutor(1) as beside:
        under_way = beside.submit(calls, site, 1.0)
        dead.kill()
        assert before not in under_way.result(), "what it had was run again by the others"
    assert len(calls(site)) == 2
    dead.start()
    eventually(lambda: dead.pid in calls(site), "it is used again")


def test_a_process_that_is_not_there_from_the_start_is_no_trouble(site: Site) -> None:
    for process in site.endpoints[1:]:
        process.kill()
    assert set(calls(site)) == {site.endpoints[0].pid}

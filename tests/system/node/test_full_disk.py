"""On a full disk the node refuses new work, loses nothing acknowledged, and recovers when space is freed."""

from __future__ import annotations

import http.client
import json
import os
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.skips import needs_privileges
from tests.system.harness.site import Site, create
from tests.waiting import eventually

pytestmark = pytest.mark.slow

DISK_MIB = 320  # enough for two WAL segments of 64 MiB and some tables; a ballast file fills the rest
REQUESTS_MAX = 4_000
PAYLOAD = "x" * 60_000


@pytest.fixture
def small_disk(tmp_path: Path) -> Iterator[Path]:
    if os.geteuid() != 0:
        needs_privileges("mounting a small tmpfs needs root")
    mount = tmp_path / "disk"
    mount.mkdir()
    small_disk = subprocess.run(
        ["mount", "-t", "tmpfs", "-o", f"size={DISK_MIB}m", "tmpfs", str(mount)], capture_output=True, check=False
    )
    if small_disk.returncode != 0:
        needs_privileges(f"a tmpfs can't be mounted here: {small_disk.stderr.decode()}")
    try:
        yield mount
    finally:
        subprocess.run(["umount", "--lazy", str(mount)], check=True)


def test_a_full_disk_refuses_work_loses_nothing_and_recovers(small_disk: Path, tmp_path: Path) -> None:
    with create(small_disk, "--set", "log.segment_size=64MiB") as site:
        site.node.log = tmp_path / "node.log"
        site.start_node()
        site.start_endpoint("tests.app")
        accepted, refusal = fill(site)
        status, message = refusal
        assert status in (429, 503, 507), refusal
        assert "disk" in message.lower() or "full" in message.lower(), refusal

        health = site.client().request("GET", "/restate/health")
        assert health.status == 200, "requests that write nothing are still served"

        (small_disk / "ballast").unlink()
        eventually(lambda: post(site, "other", "again")[0] == 200, "work is accepted again once there is space")

        site.node.kill()
        site.start_node()
        held = site.client().request("GET", "/mailbox/last/text").json()
        assert held == f"{accepted - 1} {PAYLOAD}", "the last acknowledged write is there"


def fill(site: Site) -> tuple[int, tuple[int, str]]:
    """Fill the disk, then write until the node refuses. Return the number of acknowledged writes, and the status and
    message of the refusal.
    """
    assert post(site, "last", f"0 {PAYLOAD}")[0] == 200
    free = os.statvfs(site.directory).f_bavail * os.statvfs(site.directory).f_frsize
    with (site.directory / "ballast").open("wb") as ballast:
        ballast.write(b"\0" * max(0, free - 8 * 1024 * 1024))
    for number in range(1, REQUESTS_MAX):
        status, message = post(site, "last", f"{number} {PAYLOAD}")
        if status != 200:
            return number, (status, message)
    raise AssertionError(f"the full disk accepted {REQUESTS_MAX} writes of {len(PAYLOAD)} bytes")


def post(site: Site, key: str, text: str) -> tuple[int, str]:
    """Write once without retrying, and return the status and body of the response."""
    connection = http.client.HTTPConnection("127.0.0.1", site.port, timeout=60)
    try:
        connection.request("POST", f"/mailbox/{key}/put", json.dumps(text), {"content-type": "application/json"})
        answer = connection.getresponse()
        return answer.status, answer.read().decode()
    finally:
        connection.close()

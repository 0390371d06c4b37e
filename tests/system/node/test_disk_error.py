"""After a permanent disk error the node exits at once, names the file, and acknowledges nothing more."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from tests.system.harness.site import create
from tests.waiting import eventually

pytestmark = pytest.mark.slow

FAILING_NODE = """
import errno, os, sys
from holdfast_cluster.cli.main import main
from holdfast_log.runtime.disk import FileDisk

trigger = sys.argv[1]
works = FileDisk.write_synced

def fails(disk, *arguments):
    if os.path.exists(trigger):
        raise OSError(errno.EIO, os.strerror(errno.EIO))
    works(disk, *arguments)

FileDisk.write_synced = fails
sys.argv[:] = ["holdfast", *sys.argv[2:]]
main()
"""
"""Runs `holdfast server` with a disk that fails as soon as the file in the first argument exists."""


def test_a_disk_error_stops_the_node_and_loses_nothing_acknowledged(tmp_path: Path) -> None:
    with create(tmp_path) as site:
        healthy, trigger = list(site.node.command), tmp_path / "the disk fails"
        site.node.command = [sys.executable, "-c", FAILING_NODE, str(trigger), *healthy[1:]]
        site.start_node()
        site.start_endpoint("tests.app")
        assert site.client().request("POST", "/mailbox/a/put", "kept").status == 200

        trigger.touch()
        with pytest.raises(TimeoutError):
            site.client(seconds=1).request("POST", "/mailbox/a/put", "not acknowledged")
        eventually(lambda: not site.node.is_alive(), "the node ends by itself")
        with pytest.raises(RuntimeError, match=r"ended by itself with code 1:"):
            site.node.check_alive()
        log = site.node.log.read_text()
        assert f"Input/output error: '{tmp_path}/data/journal/0000000000000001.segment'" in log

        site.node.command = healthy
        site.start_node()
        assert site.client().request("GET", "/mailbox/a/text").json() in ("kept", "not acknowledged")

"""An archive that the previous release wrote restores completely, even into more partitions, and gets records during a
rolling upgrade.
"""

import random
import shutil
import sys

import pytest
from click.testing import CliRunner

from examples.demo.cluster import Machine, serving
from holdfast_cluster.cli.main import cli
from holdfast_cluster.core.backup.log_reader import format_time
from tests.system.backup.books import SECONDS_MAX, holdfast, now_ms, restore_and_audit, stall, transfers, wait_for_more
from tests.system.releases import PREVIOUS, environment_of


@pytest.mark.slow(30)
@pytest.mark.timeout(SECONDS_MAX)
def test_a_backup_of_the_previous_release_is_restored_and_continued(tmp_path):
    rng, url, old_url = random.Random(1), f"file://{tmp_path}/backups", f"file://{tmp_path}/old"
    prefix = ["env", *(f"{name}={value}" for name, value in environment_of(PREVIOUS, tmp_path).items())]
    old = Machine(
        prefix=prefix, program=(sys.executable, "-P", "-c", "from holdfast_cluster.cli.main import main; main()")
    )
    settings = [f"backup.url={url}", "log.segment_size=1MiB"]
    with serving("tests.system.backup.bank", tmp_path, [old] * 3, settings=settings) as (cluster, _):
        flush = ("backup", "now", "--timeout", "2m", "--address", cluster.grpc[2])
        holdfast(*flush)
        with transfers(cluster, rng) as before:
            for number in range(9):
                stall(cluster.nodes[number % 3])
                wait_for_more(before, 15)
                if number == 4:
                    midway_ms = now_ms()
        holdfast(*flush)
        shutil.copytree(tmp_path / "backups", tmp_path / "old", ignore=shutil.ignore_patterns(".incoming"))
        assert not list(tmp_path.glob("old/*/records"))

        upgraded = cluster.nodes[2]
        upgraded.stop()
        upgraded.command = upgraded.command[len(prefix) :]
        upgraded.start()
        cluster.wait_until_ready([2])
        asked_ms = now_ms()
        status = holdfast(*flush)["status"]
        assert {group["node"] for group in status["groups"]} - {"node-3"}, "earlier releases lead some groups"
        cluster.close()
        assert holdfast("backup", "verify", url, "--all")["complete_until_ms"] >= asked_ms

        restored, booked = restore_and_audit(old_url, tmp_path / "latest", partitions=8)
        assert (booked, restored["complete_until_ms"]) == (set(before), 0)
    trial = ["restore", old_url, "--data-dir", str(tmp_path / "trial"), "--dry-run", "--until"]
    assert CliRunner().invoke(cli, [*trial, format_time(midway_ms)]).exit_code == 0
    after_the_end = CliRunner().invoke(cli, [*trial, format_time(now_ms())])
    assert (after_the_end.exit_code, "complete only up to" in after_the_end.output) == (1, True)

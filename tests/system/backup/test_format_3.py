"""An archive of format 3 restores completely, even into more partitions, and gets records after the upgrade."""

import random
import shutil
import sys

import pytest
from click.testing import CliRunner

from benchmarks.harness.cluster import Machine, serving
from holdfast_cluster.cli.main import cli
from holdfast_cluster.core.backup.log_reader import format_time
from tests.system.backup.books import SECONDS_MAX, holdfast, now_ms, restore_and_audit, stall, transfers, wait_for_more
from tests.system.harness.releases import THIRD, environment_of


@pytest.mark.slow(30)
@pytest.mark.timeout(SECONDS_MAX)
def test_a_backup_of_format_3_is_restored_and_continued(tmp_path):
    rng, url, old_url = random.Random(1), f"file://{tmp_path}/backups", f"file://{tmp_path}/old"
    prefix = ["env", *(f"{name}={value}" for name, value in environment_of(THIRD, tmp_path).items())]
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

        for node in cluster.nodes:
            node.stop()
        for node in cluster.nodes:
            node.command = node.command[len(prefix) :]
            node.start()
        cluster.wait_until_ready(range(3))
        asked_ms = now_ms()
        holdfast(*flush)
        cluster.close()
        assert holdfast("backup", "verify", url, "--all")["complete_until_ms"] >= asked_ms

        restored, booked = restore_and_audit(old_url, tmp_path / "latest", partitions=8)
        assert (booked, restored["complete_until_ms"]) == (set(before), 0)
    trial = ["restore", old_url, "--data-dir", str(tmp_path / "trial"), "--dry-run", "--until"]
    assert CliRunner().invoke(cli, [*trial, format_time(midway_ms)]).exit_code == 0
    after_the_end = CliRunner().invoke(cli, [*trial, format_time(now_ms())])
    assert (after_the_end.exit_code, "complete only up to" in after_the_end.output) == (1, True)

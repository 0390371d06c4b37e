"""Restores to random times, from three real nodes that were killed and stalled under load while their store failed."""

import os
import random
import shutil
import time

import pytest

from benchmarks.harness.cluster import serving
from holdfast_cluster.core.backup.log_reader import format_time
from tests.system.backup.books import holdfast, now_ms, poll, restore_and_audit, stall, transfers, wait_for_more
from tests.waiting import eventually

SETTINGS = ("backup.interval=500ms", "backup.snapshot_interval=3s", "log.segment_size=1MiB")
CLOCK_MARGIN_MS = 500
"""A new leader continues the clock of its partition, which it knows only to within the delay of the entries."""


class Share:
    """The store's folder, behind a link that can be made to lead nowhere."""

    def __init__(self, directory):
        self.url = f"file://{directory}/mount/backups"
        self._directory = directory
        (directory / "share").mkdir()
        self.mount()

    def mount(self, target="share"):
        (self._directory / "link").symlink_to(target)
        (self._directory / "link").replace(self._directory / "mount")

    def unmount(self):
        self.mount(os.devnull)


def inject_faults(cluster, share, accepted, rng):
    """Stall nodes, and kill one, each with and without an outage of the store."""

    def stalls():
        for _ in range(4):
            stall(rng.choice(cluster.nodes))
            wait_for_more(accepted, 15)

    def kill():
        victim = rng.choice([cluster.leader_of_most(), rng.randrange(3)])
        cluster.nodes[victim].kill()
        wait_for_more(accepted, 30)
        cluster.nodes[victim].start()
        cluster.wait_until_ready([victim])

    def outage():
        share.unmount()
        rng.choice([stalls, kill])()
        share.mount()

    for fault in rng.sample([stalls, kill, outage], 3):
        fault()


@pytest.mark.slow(40)
@pytest.mark.timeout(1_800)
@pytest.mark.parametrize("restores", [30])
@pytest.mark.long
def test_restores_to_random_times_lose_and_double_nothing(restores, seed, tmp_path):
    rng, share = random.Random(seed), Share(tmp_path)
    with serving("tests.system.backup.bank", tmp_path, settings=[f"backup.url={share.url}", *SETTINGS]) as (cluster, _):
        address = ("--address", cluster.grpc[0])
        holdfast("backup", "now", "--timeout", "2m", *address)
        with transfers(cluster, rng) as accepted:
            earliest_ms = now_ms() + CLOCK_MARGIN_MS
            for _ in range(1 + restores // 8):
                inject_faults(cluster, share, accepted, rng)
            calm_ms = now_ms()

            def recorded_ms():
                time.sleep(0.2)
                until_ms = int((poll("backup", "status", *address) or {}).get("restorable_until_ms", 0))
                return until_ms > calm_ms and until_ms

            stated_ms = eventually(recorded_ms, "the archive has a new record, unasked")
            share.unmount()  # The disaster: nothing more is uploaded, although the load goes on.
        cluster.close()
        share.mount()

        restored, booked = restore_and_audit(share.url, tmp_path / "latest")
        assert restored["complete_until_ms"] >= stated_ms
        assert booked >= {id for id, (_, done_ms) in accepted.items() if done_ms < restored["complete_until_ms"]}
        for _ in range(restores):
            until_ms = rng.randint(earliest_ms, stated_ms)
            _, booked = restore_and_audit(share.url, tmp_path / "earlier", "--until", format_time(until_ms))
            print(f"{format_time(until_ms)}: {len(booked)} of {len(accepted)} transfers")
            assert booked >= {id for id, (_, done_ms) in accepted.items() if done_ms < until_ms - CLOCK_MARGIN_MS}
            assert not booked & {id for id, (sent_ms, _) in accepted.items() if sent_ms > until_ms + CLOCK_MARGIN_MS}
            shutil.rmtree(tmp_path / "earlier")

"""Nodes and workers go from the previous release to this one and back under load, each while long steps run."""

import itertools
import json
import random
import signal
import urllib.request

import pytest

from holdfast_partition_processor.model.ids import partition_of
from holdfast_proto.names.keys import partition_key_of
from holdfast_proto.sessions.session_fragments import FRAGMENT_BYTES_MAX
from holdfast_proto.version import PREVIOUS_VERSION, VERSION
from tests.system.cluster.rollback_shop import CURRENT, PARTITION_COUNT, Load, Shop
from tests.system.cluster.upgrade_load import SECONDS_MAX
from tests.system.cluster.upgrading import install
from tests.system.cluster.verification import check_replicas
from tests.system.harness.releases import PREVIOUS, environment_of
from tests.waiting import eventually

pytestmark = [pytest.mark.needs("git history"), pytest.mark.timeout(SECONDS_MAX + 60)]

OLD, NEW = PREVIOUS_VERSION, VERSION
NODES = range(PARTITION_COUNT)
"""After a change of a node, each node is made to lead the partition with its own number."""
CONTENTS = random.Random(0).randbytes(FRAGMENT_BYTES_MAX).hex()
"""So large a value travels in fragments."""
PARCEL_EFFECTS = ("pack", "pack", "carry", "deliver")


def parcel_key(stage, partition):
    keys = (f"parcel-{stage}-{number}" for number in itertools.count())
    return next(key for key in keys if partition_of(partition_key_of("parcels", key), PARTITION_COUNT) == partition)


class Roll:
    """A shop under load that the previous release has founded.

    Each change of a node or of the worker begins while a parcel's step runs in every partition. The parcels and the
    replicas are checked after each change, and two more orders are left sleeping.
    """

    def __init__(self, stack, directory, *settings):
        self.releases = {OLD: environment_of(PREVIOUS, directory), NEW: CURRENT}
        self.shop = shop = Shop(stack, directory / "shop", len(NODES), self.releases[OLD], *settings)
        self.cluster = shop.cluster
        self.pairs = set()
        """The releases of a leader and of a worker that have completed a parcel together."""
        self._parcels = []
        self._sdk = OLD
        self.cluster.start()
        shop.deploy("v1", self.releases[OLD])
        shop.leave_sleeping("founded")
        self._load = Load(stack, shop)

    def forward(self):
        self.change_node(0, NEW)
        self.change_worker(NEW)
        self.change_node(1, NEW, signal.SIGKILL)  # It leaves log entries for the other release to apply.
        self.change_node(2, NEW)

    def back(self):
        self.change_node(0, OLD, signal.SIGKILL)
        self.change_node(1, OLD)
        self.change_worker(OLD)
        self.change_node(2, OLD)

    def change_node(self, number, release, how=signal.SIGTERM):
        keys = self._send_parcels()
        self._install(number, release, how)
        self._assign_leaders()
        self._end_steps(keys)
        self._check_change(keys, packed_by=self._sdk)

    def change_worker(self, release):
        keys, earlier = self._send_parcels(), self._sdk
        self.shop.deploy("v1", self.releases[release], replaces=False)
        self._load.wait_for_progress()
        self._end_steps(keys)
        self.shop.workers[-2].end(signal.SIGTERM, SECONDS_MAX / 4)
        self._sdk = release
        self._check_change(keys, packed_by=earlier)

    def end(self):
        """Complete all work, and check its effects."""
        self._load.wait_for_progress()
        self._load.stop()
        assert self.shop.end_sleeping() == [{False}] * len(self.shop.sleeping)
        self.shop.check_ledger(f"{effect} {key}" for key in self._parcels for effect in PARCEL_EFFECTS)
        check_replicas(self.cluster)
        assert self.pairs == set(itertools.product((OLD, NEW), repeat=2))
        self.shop.close()

    def _install(self, number, release, how=signal.SIGTERM):
        install(self.cluster, number, self.releases[release], how)
        assert self._release_of(number) == release

    def _release_of(self, number):
        with urllib.request.urlopen(f"http://{self.cluster.admin[number]}/version", timeout=SECONDS_MAX) as answer:
            return json.load(answer)["version"]

    def _assign_leaders(self):
        for number in NODES:
            self.shop.ask("cluster", "transfer", str(number), self.cluster.names[number])
        eventually(lambda: all(self.cluster.led_by(each) == {each} for each in NODES), "each node leads its partition")

    def _send_parcels(self):
        """Send a parcel to each partition, and return their keys once their long steps run."""
        keys = [parcel_key(len(self._parcels), partition) for partition in NODES]
        self._parcels += keys
        for key in keys:
            self.shop.request(f"/parcels/{key}/parcel/send", CONTENTS)
        eventually(lambda: all(f"carry {key}" in self.shop.effects() for key in keys), f"{keys} are being carried")
        return keys

    def _end_steps(self, keys):
        for key in keys:
            (self.cluster.directory / key).touch()

    def _check_change(self, keys, *, packed_by):
        for number, key in zip(NODES, keys, strict=True):
            self.shop.request(f"/parcels/{key}/accept", key=key)
            eventually(lambda key=key: f"deliver {key}" in self.shop.effects(), f"{key} is delivered")
            *sdks, contents = self.shop.request(f"/restate/workflow/parcels/{key}/attach", method="GET")
            assert (sdks, contents == CONTENTS) == ([packed_by, self._sdk], True)
            if number in self.cluster.led_by(number):
                self.pairs.add((self._release_of(number), self._sdk))
        self._load.wait_for_progress()
        self.shop.leave_sleeping(f"sleeping-{len(self.shop.sleeping)}")
        if len(set(map(self._release_of, NODES))) == 1:  # Releases of different formats hash their rows differently.
            check_replicas(self.cluster)


@pytest.mark.slow(60)
@pytest.mark.long
def test_one_node_and_the_worker_go_forward_and_back(tmp_path, stack):
    roll = Roll(stack, tmp_path)
    roll.change_node(0, NEW)
    roll.change_worker(NEW)
    roll.change_node(0, OLD, signal.SIGKILL)
    roll.change_worker(OLD)
    roll.end()


@pytest.mark.slow(150)
@pytest.mark.long
def test_a_cluster_rolls_forward_and_back_and_the_previous_release_restores_its_backup(tmp_path, stack):
    """With frequent snapshots, the restore reads this release's snapshots as well as its log entries."""
    roll = Roll(stack, tmp_path, f"backup.url=file://{tmp_path}/backup", "backup.snapshot_interval=10s")
    roll.forward()
    backed_up = roll.shop.back_up(tmp_path / "backup", tmp_path / "copy")
    roll.back()
    roll.end()

    restored = Shop(stack, tmp_path / "restored", 1, roll.releases[OLD])
    assert restored.restore_and_end(tmp_path / "copy", "v1", backed_up) == [{False}] * len(backed_up)

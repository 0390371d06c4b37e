"""Nodes and workers go from 0.7.0, 0.8.0 or 0.9.0 to this release and back under load, which they can do at any time.

These releases have the same data format, so neither direction affects the rollback period of an upgrade from 0.6.0.
"""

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
from tests.system.cluster.upgrading import ask, install, upgrade_status
from tests.system.cluster.verification import check_replicas
from tests.system.harness.releases import EIGHTH, NINTH, SEVENTH, SIXTH, environment_of
from tests.waiting import eventually

pytestmark = [pytest.mark.needs("git history"), pytest.mark.timeout(SECONDS_MAX + 60)]

FOUNDER, NEW = PREVIOUS_VERSION, VERSION
SAME_FORMAT = {"0.7.0": SEVENTH, "0.8.0": EIGHTH, "0.9.0": NINTH}
from_each_release = pytest.mark.parametrize("old", SAME_FORMAT)
NODES = range(PARTITION_COUNT)
"""After a change of a node, each node is made to lead the partition with its own number."""
CONTENTS = random.Random(0).randbytes(FRAGMENT_BYTES_MAX).hex()
"""This release splits so large a value into fragments, which 0.7.0 must not be sent."""
PARCEL_EFFECTS = ("pack", "pack", "carry", "deliver")


def parcel_key(stage, partition):
    keys = (f"parcel-{stage}-{number}" for number in itertools.count())
    return next(key for key in keys if partition_of(partition_key_of("parcels", key), PARTITION_COUNT) == partition)


class Roll:
    """A shop under load that 0.6.0 has founded, and that was upgraded to the release ``old`` without a finish.

    Each change of a node or of the worker begins while a parcel's step runs in every partition. The parcels, the
    replicas and the state of the upgrade are checked after each change, and two more orders are left sleeping.
    """

    def __init__(self, stack, directory, old, *settings):
        self.old = old
        self.releases = {
            FOUNDER: environment_of(SIXTH, directory),
            old: environment_of(SAME_FORMAT[old], directory),
            NEW: CURRENT,
        }
        self.shop = shop = Shop(stack, directory / "shop", len(NODES), self.releases[FOUNDER], *settings)
        self.cluster = shop.cluster
        self.pairs = set()
        """The releases of a leader and of a worker that have completed a parcel together."""
        self._parcels = []
        self._sdk = self.old
        self.cluster.start()
        shop.deploy("v1", self.releases[FOUNDER])
        shop.leave_sleeping("founded")
        self._features = [{False}] * len(shop.sleeping)
        for number in NODES:
            self._install(number, self.old)
        shop.deploy("v1", self.releases[self.old])
        self._upgrade = upgrade_status(self.cluster, "reversible")
        self._load = Load(stack, shop)

    def forward(self):
        self.change_node(0, NEW)
        self.change_worker(NEW)
        self.change_node(1, NEW, signal.SIGKILL)  # It leaves log entries for the other release to apply.
        self.change_node(2, NEW)

    def back(self):
        self.change_node(0, self.old, signal.SIGKILL)
        self.change_node(1, self.old)
        self.change_worker(self.old)
        self.change_node(2, self.old)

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

    def finish_upgrade(self, *, at):
        keys = self._send_parcels()
        ask(self.cluster.grpc[at], "cluster", "finish-upgrade")
        for number in NODES:
            self._upgrade = upgrade_status(self.cluster, "finished", number)
        self._end_steps(keys)
        self._check_change(keys, packed_by=self._sdk)

    def return_to_founder(self):
        self.shop.deploy("v1", self.releases[FOUNDER])
        for number in NODES:
            self._install(number, FOUNDER)

    def end(self):
        """Complete all work, and check its effects. Return the features of each order that slept."""
        self._load.wait_for_progress()
        self._load.stop()
        features = self.shop.end_sleeping()
        assert features == self._features
        self.shop.check_ledger(f"{effect} {key}" for key in self._parcels for effect in PARCEL_EFFECTS)
        check_replicas(self.cluster)
        assert self.pairs == set(itertools.product((self.old, NEW), repeat=2))
        self.shop.close()
        return dict(zip(self.shop.sleeping, features, strict=True))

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
        self._features += [{self._upgrade["phase"] == "finished"}] * 2
        check_replicas(self.cluster)
        for number in NODES:
            self._check_upgrade(number)

    def _check_upgrade(self, number):
        def known_status():
            status = ask(self.cluster.grpc[number], "cluster", "status")["upgrade"]
            return status["phase"] != "unknown" and status

        status = eventually(known_status, "the leader of partition 0 responds")
        for field in ("phase", "finishes_at_ms", "data_format", "previous_release", "older_nodes"):
            assert status[field] == self._upgrade[field], field


@pytest.mark.slow(60)
@pytest.mark.sampled(len(SAME_FORMAT))
@from_each_release
def test_one_node_and_the_worker_go_forward_and_back_within_the_rollback_period(tmp_path, stack, old):
    roll = Roll(stack, tmp_path, old)
    roll.change_node(0, NEW)
    roll.change_worker(NEW)
    roll.change_node(0, old, signal.SIGKILL)
    roll.change_worker(old)
    roll.return_to_founder()
    roll.end()


@pytest.mark.slow(150)
@pytest.mark.long
@from_each_release
def test_a_roll_forward_and_back_keeps_the_rollback_period_and_the_way_back(tmp_path, stack, old):
    roll = Roll(stack, tmp_path, old)
    roll.forward()
    roll.back()
    roll.return_to_founder()
    roll.end()


@pytest.mark.slow(150)
@pytest.mark.long
@from_each_release
def test_after_the_finish_a_cluster_rolls_forward_and_back_and_the_old_release_restores_its_backup(
    tmp_path, stack, old
):
    """With frequent snapshots, the restore reads this release's snapshots as well as its log entries."""
    roll = Roll(stack, tmp_path, old, f"backup.url=file://{tmp_path}/backup", "backup.snapshot_interval=10s")
    roll.finish_upgrade(at=0)
    roll.forward()
    backed_up = roll.shop.back_up(tmp_path / "backup", tmp_path / "copy")
    roll.back()
    features = roll.end()

    restored = Shop(stack, tmp_path / "restored", 1, roll.releases[old])
    assert restored.restore_and_end(tmp_path / "copy", "v1", backed_up) == [features[key] for key in backed_up]


@pytest.mark.slow(60)
@pytest.mark.long
@pytest.mark.parametrize("upgraded", [0, 1], ids=["the new release decides", "the old release decides"])
@from_each_release
def test_the_upgrade_is_finished_while_the_releases_are_mixed(tmp_path, stack, old, upgraded):
    """The leader of partition 0 decides, and the request reaches it through a node of the other release."""
    roll = Roll(stack, tmp_path, old)
    roll.change_node(upgraded, NEW)
    roll.change_worker(NEW)
    roll.finish_upgrade(at=1)
    roll.change_node(upgraded, old)
    roll.change_worker(old)
    roll.end()

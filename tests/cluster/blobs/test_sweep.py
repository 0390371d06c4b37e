"""The sweep's decisions. `tests/simulation/scratch` runs it against partitions."""

import pytest

from holdfast._blobs.stores import INCOMING, MemoryStore
from holdfast_cluster.programs.blobs.sweep import Look, Sweep, SweepRefused
from holdfast_proto.names.identifiers import encode_invocation_id
from holdfast_proto.names.scratch import folder_name

HOUR_MS = 3_600_000


def folder(cluster_id=1, history=0, namespace=""):
    origin = encode_invocation_id(bytes(24))
    return folder_name(cluster_id=cluster_id, history=history, namespace=namespace, invocation_id=origin, run="")


FILE, LATE = f"{folder()}/file", f"{folder()}/late"


class Bucket(MemoryStore):
    def __init__(self, *names):
        super().__init__()
        for name in names:
            self.write(name, [b"data"])

    def blobs(self):
        return {name for name in self._files if "/unclaimed-" not in name}

    def sweep(self, hour, look=None, meanwhile=lambda answer: None, **options):
        def find_claims(folders):
            fields = {"cluster_id": 1, "histories": [0], "now_ms": hour * HOUR_MS, "horizon_ms": hour * HOUR_MS}
            answer = Look(**fields | {"unclaimed": folders} | (look or {}))
            if folders:
                meanwhile(answer)
            return answer

        return Sweep(self, find_claims, **options)

    def after(self, hour, *arguments, **options):
        self.sweep(hour, *arguments, **options).all_folders()
        return self.blobs()


def test_only_the_own_folders_and_abandoned_uploads_go():
    others = {f"{each}/file" for each in (folder(cluster_id=2), folder(history=5), folder(namespace="team"))}
    others |= {"named", "scratch/notes", f"{folder()}/deeper/file", f"{INCOMING}/{990 * HOUR_MS}-{'0' * 24}"}
    bucket = Bucket(FILE, f"{INCOMING}/1-{'0' * 24}", *others)
    assert [bucket.after(hour, {"namespace": "default"}) - others for hour in (1000, 1023, 1025)] == [
        {FILE},
        {FILE},
        set(),
    ]
    assert set(bucket._files) == others


@pytest.mark.parametrize(
    "reason",
    [
        {"look": {"horizon_ms": 0}},
        {"look": {"unclaimed": []}},
        {"look": {"histories": [5]}, "histories": [(0, 5)]},
        {"keep_ms": 100 * HOUR_MS},
        {"is_dry_run": True},
    ],
)
def test_a_marked_folder_stays(reason):
    bucket = Bucket(FILE)
    bucket.after(100)
    assert bucket.after(150, **reason) == {FILE}


def test_a_drill_cannot_use_the_option_with_which_production_sweeps_its_earlier_history():
    bucket = Bucket(FILE)
    with pytest.raises(SweepRefused):
        bucket.after(100, {"histories": [9]}, histories=[(0, 5)])
    assert [bucket.after(hour, {"histories": [5]}, histories=[(0, 5)]) for hour in (100, 150)] == [{FILE}, set()]


def test_a_dry_run_does_not_count():
    bucket = Bucket(FILE)
    bucket.after(100, is_dry_run=True)
    assert bucket.after(150) == {FILE}


@pytest.mark.parametrize(
    "event",
    [
        lambda bucket: bucket.write(LATE, ()),
        lambda bucket: bucket.after(110, {"unclaimed": [], "claimants": {folder(): "inv_1"}}),
    ],
)
def test_a_new_file_or_a_claim_restarts_the_count(event):
    bucket = Bucket(FILE)
    bucket.after(100)
    event(bucket)
    assert [FILE in bucket.after(hour) for hour in (150, 173, 175)] == [True, True, False]


def test_a_file_that_arrives_during_the_look_stays():
    bucket = Bucket(FILE)
    bucket.after(100)
    assert bucket.after(150, meanwhile=lambda _: bucket.write(LATE, ())) == {LATE}


def test_the_answer_of_another_cluster_deletes_nothing():
    bucket = Bucket(FILE)
    bucket.after(100)
    with pytest.raises(SweepRefused):
        bucket.after(150, meanwhile=lambda answer: setattr(answer, "cluster_id", 2))
    assert bucket.blobs() == {FILE}


@pytest.mark.parametrize(
    ("other", "look"),
    [
        ("uploads", {}),
        (folder(cluster_id=2), {}),
        (folder(history=5), {}),
        (folder(namespace="a"), {"unclaimed": [folder()]}),
    ],
)
def test_one_refused_folder_stops_an_immediate_deletion(other, look):
    bucket = Bucket(FILE, f"{other}/file")
    with pytest.raises(SweepRefused):
        bucket.sweep(100, look).at_once([folder(), other])
    assert len(bucket.blobs()) == 2

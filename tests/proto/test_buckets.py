"""What backups and blobs share of a bucket's client."""

from obstore.store import LocalStore

from holdfast_proto.network.buckets import delete_objects


def test_a_deletion_continues_after_an_object_that_is_already_gone(tmp_path):
    """Like Google's store, the local one stops there. It deletes several objects at once, so the test needs many."""
    names = [str(number) for number in range(200)]
    for name in (*names, "bystander"):
        (tmp_path / name).touch()
    delete_objects(LocalStore(tmp_path), ["gone", *names])
    assert [each.name for each in tmp_path.iterdir()] == ["bystander"]

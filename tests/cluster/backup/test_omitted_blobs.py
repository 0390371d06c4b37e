"""Which blob stores a node with a backup warns of."""

from pathlib import Path

import pytest

from holdfast_cluster.core.backup.omitted_blobs import anchor_store, omitted_blobs
from holdfast_cluster.core.config.loading import load


@pytest.fixture
def config(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("HOLDFAST_BLOBS", raising=False)
    Path("data/blobs/uploads").mkdir(parents=True)
    return load(env={}, overrides={"node.data_dir": f"{tmp_path}/data", "backup.url": f"file://{tmp_path}/backups"})


@pytest.mark.parametrize(
    ("store", "warns"),
    [("", True), ("data/blobs", True), ("blobs", False), ("data-blobs", False), ("s3://media", False), ("x:", False)],
)
def test_only_a_store_in_the_data_directory_is_warned_of(config, monkeypatch, store, warns):
    monkeypatch.setenv("HOLDFAST_BLOBS", store)
    anchor_store()
    monkeypatch.chdir("data")
    assert (bool(omitted_blobs(config, even_if_empty=True)), omitted_blobs(config)) == (warns, "")
    Path("blobs/uploads/7").touch()
    assert bool(omitted_blobs(config)) == warns
    assert not omitted_blobs(load(env={}, overrides={"node.data_dir": config.node.data_dir}))


def test_a_link_to_another_place_is_not_warned_of(config):
    Path("data/blobs").symlink_to(Path("data/blobs").rename("volume").absolute())
    assert not omitted_blobs(config, even_if_empty=True)

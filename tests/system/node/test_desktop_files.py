"""The files that Finder and other file managers leave in folders stop no node and no restore."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.cluster.real_node import run_cli
from tests.system.harness.site import create

pytestmark = pytest.mark.slow


def browse(directory: Path) -> None:
    """Leave what macOS and Windows leave after showing each folder, and after copying it to another file system."""
    for path in [directory, *directory.rglob("*")]:
        if path.is_dir():
            for name in (".DS_Store", "Thumbs.db", "desktop.ini"):
                (path / name).write_bytes(b"\0\0\0\1Bud1")
        if path != directory:
            for name in (f"._{path.name}", f"{path.name}:Zone.Identifier"):
                path.with_name(name).write_bytes(b"\0\5\x16\7")


def test_a_node_starts_on_a_browsed_directory_and_its_browsed_backup_is_restored(tmp_path):
    """Two processes replicate like a cluster, so their directories have every kind of folder."""
    data, backup = tmp_path / "data", tmp_path / "backup"
    settings = (f"backup.url={backup.as_uri()}", "node.processes=2", "node.partitions=2")
    with create(tmp_path, *(word for each in settings for word in ("--set", each))) as site:
        site.start_node()
        site.start_endpoint("tests.app")
        assert site.call("/counter/a/add", 1) == 1
        assert run_cli("cluster", "snapshot", "--address", site.address).code == 0
        site.node.stop()
        browse(data)
        (data / "snapshots" / "notes.txt").write_text("An operator's file is no partition either.")
        site.start_node()
        assert site.call("/counter/a/add", 1) == 2
        site.node.stop()

    browse(backup)
    (target := tmp_path / "restored").mkdir()
    browse(target)
    for arguments in (
        ("backup", "verify", backup.as_uri(), "--all"),
        ("restore", backup.as_uri(), "--data-dir", str(target)),
    ):
        done = run_cli(*arguments)
        assert done.code == 0, done

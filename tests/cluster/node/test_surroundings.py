"""A node's warnings about its machine and its file system."""

import google_crc32c

from holdfast_cluster.node.server import environment_warnings, file_system

MOUNTS = """\
22 1 8:1 / / rw,relatime shared:1 - ext4 /dev/sda1 rw
30 22 0:40 / /srv/shared\\040disk rw - nfs4 server:/export rw
31 22 0:41 / /run rw - tmpfs tmpfs rw
"""


def test_the_file_system_is_that_of_the_nearest_mount(tmp_path):
    mounts = tmp_path / "mountinfo"
    mounts.write_text(MOUNTS)
    for path, kind in (("/var/lib/holdfast", "ext4"), ("/srv/shared disk/holdfast", "nfs4"), ("/run/x", "tmpfs")):
        assert file_system(type(tmp_path)(path), mounts) == kind


def test_slow_checksums_cause_a_warning(tmp_path, monkeypatch):
    monkeypatch.setattr(google_crc32c, "implementation", "python")
    assert "use an image with glibc" in environment_warnings(str(tmp_path))[0]

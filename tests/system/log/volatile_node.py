"""Runs the real ``holdfast`` command on a `VolatileDisk`. With LYING_DISK set, a sync does nothing."""

from __future__ import annotations

import os
from unittest import mock

from holdfast_cluster.cli.main import main
from tests.system.log.volatile_disk import VolatileDisk


class LyingDisk(VolatileDisk):
    def fdatasync(self, handle: int) -> None:
        pass


if __name__ == "__main__":
    with mock.patch("holdfast_log.node.log_node.FileDisk", LyingDisk if os.environ.get("LYING_DISK") else VolatileDisk):
        main()

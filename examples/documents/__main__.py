"""``python -m examples.documents``: indexes a temporary folder, with crashes at random points."""

from __future__ import annotations

import asyncio
import logging
import os
from tempfile import TemporaryDirectory
from unittest.mock import patch

from examples.documents.app import index, services
from holdfast import Blob
from holdfast.testing import Engine


async def story() -> None:
    with TemporaryDirectory() as folder, patch.dict(os.environ, HOLDFAST_BLOBS=folder):
        for number in range(10):
            await Blob.aput(f"Report {number}. " * 15_000, f"documents/report-{number}.txt")
        await Blob.aput(b"\xff\xd8\xff", "documents/scan.jpg")
        async with Engine(services, crash_rate=0.1) as engine:
            done = await engine.call(index["first"])
        print(f"{done.documents} documents have {done.passages} passages, and {done.rejected} was rejected")
        for prefix in ("vectors", "rejected"):
            print(f"files in {prefix}: {len(os.listdir(os.path.join(folder, prefix)))}")


if __name__ == "__main__":
    logging.getLogger("holdfast").setLevel(logging.ERROR)  # each crash is a warning
    asyncio.run(story())

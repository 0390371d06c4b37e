"""Serves the services of the module that its argument names, and waits in the middle of each transfer of a blob.

It then creates a file such as ``gate-transcode-read`` in its working directory, and goes on when the test removes that.
"""

import sys
import time
from importlib import import_module
from pathlib import Path

from holdfast import serve
from holdfast._blobs.bucket import BucketStore
from holdfast._handler.steps.model.references import STEP_DRAWS

_read, _write = BucketStore.read, BucketStore.write


def gated(pieces, transfer):
    """Wait after the last piece, when the bytes have moved but the file is not complete."""
    yield from pieces
    gate = Path(f"gate-{STEP_DRAWS.get().function.__name__}-{transfer}")
    gate.touch()
    while gate.exists():
        time.sleep(0.05)


if __name__ == "__main__":
    BucketStore.read = lambda store, name: gated(_read(store, name), "read")
    BucketStore.write = lambda store, name, pieces, **options: _write(store, name, gated(pieces, "write"), **options)
    serve(import_module(sys.argv[1]).services)

"""Serves the document pipeline with a model that counts its requests, and waits when it has used up its allowance."""

from __future__ import annotations

import os
import time
from pathlib import Path

from examples.documents import model
from examples.documents.app import services
from holdfast import serve

_embed = model.embed


def counted(passages: list[str]) -> list[list[float]]:
    """The sizes of the files ``requests`` and ``allowance`` are the two numbers."""
    library = Path(os.environ["HOLDFAST_BLOBS"])
    while (library / "requests").stat().st_size >= (library / "allowance").stat().st_size:
        time.sleep(0.02)
    with (library / "requests").open("ab") as requests:
        requests.write(b".")
    return _embed(passages)


if __name__ == "__main__":
    model.embed = counted
    serve(services)

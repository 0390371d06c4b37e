"""The pipeline's steps. Passages and their vectors are temporary blobs, so no step has to clean up.

::

    documents/NAME ─ split ─▶ batches of passages ─ embed ─▶ their vectors ─ publish ─▶ vectors/NAME.f32
                       └─ reject ─▶ rejected/NAME.txt
"""

from __future__ import annotations

import heapq
import os
import struct
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager, suppress
from tempfile import TemporaryFile

from obstore.store import LocalStore, ObjectStore, from_url

from examples.documents import model
from holdfast import Blob, TerminalError, needs

PASSAGE_CHARACTERS = 1_000
BATCH_CHARACTERS = 100 * PASSAGE_CHARACTERS
"""The text of one request to the model."""
UNREADABLE = 422


@asynccontextmanager
async def open_store() -> AsyncGenerator[ObjectStore]:
    """Open the blob store with its own client, since `Blob` neither lists nor deletes files."""
    place = os.environ.get("HOLDFAST_BLOBS") or ".holdfast/blobs"  # The default of `holdfast dev`.
    yield from_url(place) if "://" in place else LocalStore(place, mkdir=True)


def list_documents(after: str, count: int, store: ObjectStore = needs(open_store)) -> list[str]:
    """Return the next names in order. A folder lists its files in any order."""
    pages = store.list("documents", offset=f"documents/{after}" if after else None)
    return heapq.nsmallest(count, (file["path"].removeprefix("documents/") for page in pages for file in page))


def split(name: str) -> list[Blob[list[str]]]:
    """Cut a document into batches of passages. Later steps don't see if it is replaced."""
    batches: list[Blob[list[str]]] = []
    try:
        with Blob(f"documents/{name}").path() as path, path.open(encoding="utf-8-sig", newline="") as document:
            while text := document.read(BATCH_CHARACTERS):
                starts = range(0, len(text), PASSAGE_CHARACTERS)
                batches.append(Blob.put([text[start : start + PASSAGE_CHARACTERS] for start in starts]))
    except UnicodeDecodeError:
        raise TerminalError(f"{name} is not text in UTF-8", code=UNREADABLE) from None
    except TerminalError as error:  # The document is gone, or no blob can have its name.
        raise TerminalError(error.message, code=UNREADABLE) from None
    return batches


def embed(batch: Blob[list[str]]) -> tuple[Blob, int]:
    """Make one paid request, and return its vectors as 32-bit floats, and their number."""
    vectors = model.embed(batch.read())
    return Blob.put(b"".join(struct.pack(f"<{len(each)}f", *each) for each in vectors)), len(vectors)


def publish(name: str, parts: list[Blob], store: ObjectStore = needs(open_store)) -> None:
    """Join the parts, and replace the vectors of an earlier run with them."""
    with TemporaryFile() as joined:
        joined.writelines(part.read() for part in parts)
        Blob.put(joined, f"vectors/{name}.f32", overwrite=True)
    with suppress(FileNotFoundError):  # An earlier run may have rejected the document.
        store.delete(f"rejected/{name}.txt")


def reject(name: str, reason: str, store: ObjectStore = needs(open_store)) -> None:
    store.put(f"rejected/{name}.txt", reason.encode())
    with suppress(FileNotFoundError):  # An earlier run may have indexed the document.
        store.delete(f"vectors/{name}.f32")

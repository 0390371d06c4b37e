"""A worker that moves a file to and from a bucket, with `Blob` or with obstore, and also answers small calls."""

from __future__ import annotations

import os
import time
from functools import cache
from pathlib import Path
from tempfile import TemporaryFile
from uuid import uuid4

from obstore.store import ObjectStore, from_url

from holdfast import Blob, Context, Service, serve

files = Service("files")

Span = tuple[float, float]
"""The start and end of a transfer on the monotonic clock, which the processes of a Linux machine share."""


@cache
def bucket() -> ObjectStore:
    return from_url(os.environ["HOLDFAST_BLOBS"], client_options={"allow_http": True})


def put(file: str, is_named: bool) -> tuple[Blob, Span]:
    started = time.monotonic()
    return Blob.put(Path(file), f"named/{uuid4()}" if is_named else None), (started, time.monotonic())


def path(blob: Blob) -> Span:
    started = time.monotonic()
    with blob.path():
        return started, time.monotonic()


def upload(file: str, name: str) -> Span:
    started = time.monotonic()
    bucket().put(name, Path(file))
    return started, time.monotonic()


def download(name: str) -> Span:
    started = time.monotonic()
    with TemporaryFile() as copy:
        copy.writelines(bucket().get(name).stream())
        return started, time.monotonic()


@files.handler
async def with_blob(ctx: Context, file: str) -> dict[str, Span]:
    ctx.use_scratch()
    blob, temporary = await ctx.run(put, file, False)
    read = await ctx.run(path, blob)
    _, named = await ctx.run(put, file, True)
    return {"temporary put": temporary, "named put": named, "path": read}


@files.handler
async def with_obstore(ctx: Context, file: str) -> dict[str, Span]:
    name = f"plain/{ctx.uuid('file')}"
    return {"obstore put": await ctx.run(upload, file, name), "obstore get": await ctx.run(download, name)}


@files.handler
async def ping(ctx: Context) -> bool:
    return True


if __name__ == "__main__":
    serve([files])

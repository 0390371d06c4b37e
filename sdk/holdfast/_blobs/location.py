"""Finds the blob store: the one that HOLDFAST_BLOBS names, or else that of a node which this program runs."""

from __future__ import annotations

import os
from pathlib import Path

from holdfast._blobs.stores import FolderStore, Store
from holdfast.errors import UsageError
from holdfast_proto.installation import missing_extra
from holdfast_proto.names.scratch import DEFAULT_STORE, STORE_VARIABLE
from holdfast_proto.network.store_url import folder_of_store, tidy_store_url
from holdfast_proto.notation.text import Unreadable

DEFAULTS: list[Store] = []
"""The stores of the engines and embedded nodes that are open. Code outside their steps uses the latest."""


def default_store(data_dir: Path) -> Store:
    return FolderStore(data_dir / DEFAULT_STORE, is_default=True)


def open_store(text: str) -> Store:
    """Open a URL, or the path of a folder. This contacts no server. Raises Unreadable and ImportError."""
    if (folder := folder_of_store(text)) is not None:
        return FolderStore(folder)
    url = tidy_store_url(text)
    try:
        from holdfast._blobs.bucket import BucketStore
    except ModuleNotFoundError as error:
        raise missing_extra(f"the blob store {url}", "blobs") from error
    return BucketStore(url)


def find_store(default: Store | None) -> Store:
    """Raises UsageError."""
    if text := os.environ.get(STORE_VARIABLE):
        try:
            return open_store(text)
        except (Unreadable, ImportError) as error:
            raise UsageError(f"{STORE_VARIABLE}: {error}") from None
    if (store := default or next(reversed(DEFAULTS), None)) is None:
        raise UsageError(
            f"blobs need a store: set {STORE_VARIABLE} to a bucket, such as s3://bucket/prefix, or to a folder that "
            "all apps and clients share. `holdfast dev`, Embedded and serve(data_dir=...) use the folder "
            f"{DEFAULT_STORE} of their data directory; see docs/handlers/files.md#choose-a-store"
        )
    return store

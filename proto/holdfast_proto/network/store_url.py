"""Validates the URL of a store for backups or blobs."""

from __future__ import annotations

import re
from pathlib import Path
from urllib.parse import unquote

from holdfast_proto.notation.text import Unreadable, strip_input

FORMS = "s3://bucket/prefix, gs://bucket/prefix, az://container/prefix or file:///absolute/path"

_BUCKET = re.compile(r"[a-zA-Z0-9][a-zA-Z0-9._-]*")
_SEGMENT = re.compile(r"[a-zA-Z0-9._=+-]+")


def tidy_store_url(text: str) -> str:
    """Return the URL with a lower-case scheme and no trailing slash. Raises Unreadable, without quoting the URL."""
    scheme, separator, rest = strip_input(text).partition("://")
    scheme = scheme.lower()
    if not separator or scheme not in ("s3", "gs", "az", "file"):
        raise Unreadable(f"expected {FORMS}")
    if "?" in rest or "#" in rest:
        raise Unreadable("the URL takes no options; the endpoint, region and credentials come from the environment")
    host, _, path = rest.partition("/")
    segments = [segment for segment in path.split("/") if segment]
    if {".", ".."} & set(map(unquote, segments)) or "\0" in unquote(path):
        raise Unreadable("the path must not contain '.', '..' or a null character")
    if scheme == "file":
        if host not in ("", "localhost") or not segments:
            raise Unreadable("a folder needs an absolute path after three slashes, as in file:///var/backups/holdfast")
        return f"file:///{'/'.join(segments)}"
    if not _BUCKET.fullmatch(host):
        raise Unreadable(
            f"expected a bucket's name after {scheme}://; endpoint and credentials come from the environment"
        )
    if not all(map(_SEGMENT.fullmatch, segments)):
        raise Unreadable("the prefix may contain letters, digits, '/', '.', '_', '=', '+' and '-'")
    return f"{scheme}://{'/'.join([host, *segments])}"


def folder_of_store(text: str) -> Path | None:
    """Return the folder that a path or a URL names, or None for a bucket. Raises Unreadable."""
    plain = strip_input(text)
    if plain and (Path(plain).drive or ":" not in plain.partition("/")[0]):
        return Path(plain).expanduser().absolute()
    url = tidy_store_url(text)
    if not url.startswith("file:"):
        return None
    path = unquote(url.removeprefix("file://"))
    return Path(path[1:] if Path(path[1:]).drive else path)  # On Windows, file:///C:/blobs is C:/blobs.

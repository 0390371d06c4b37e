"""The HTTP headers with which a bucket serves a named blob."""

from __future__ import annotations

import mimetypes
from functools import cache
from posixpath import splitext

_OFFICE, _OPEN_DOCUMENT = "application/vnd.openxmlformats-officedocument", "application/vnd.oasis.opendocument"
_TYPES = {
    ".7z": "application/x-7z-compressed",
    ".arrow": "application/vnd.apache.arrow.file",
    ".bz2": "application/x-bzip2",
    ".docx": f"{_OFFICE}.wordprocessingml.document",
    ".epub": "application/epub+zip",
    ".feather": "application/vnd.apache.arrow.file",
    ".flac": "audio/flac",
    ".geojson": "application/geo+json",
    ".gz": "application/gzip",
    ".ics": "text/calendar",
    ".js": "text/javascript",
    ".jsonl": "application/x-ndjson",
    ".m4a": "audio/mp4",
    ".md": "text/markdown",
    ".mjs": "text/javascript",
    ".mkv": "video/matroska",
    ".ndjson": "application/x-ndjson",
    ".odp": f"{_OPEN_DOCUMENT}.presentation",
    ".ods": f"{_OPEN_DOCUMENT}.spreadsheet",
    ".odt": f"{_OPEN_DOCUMENT}.text",
    ".ogg": "audio/ogg",
    ".otf": "font/otf",
    ".parquet": "application/vnd.apache.parquet",
    ".pptx": f"{_OFFICE}.presentationml.presentation",
    ".rtf": "application/rtf",
    ".tgz": "application/gzip",
    ".ttf": "font/ttf",
    ".wav": "audio/x-wav",
    ".webp": "image/webp",
    ".woff": "font/woff",
    ".woff2": "font/woff2",
    ".xhtml": "application/xhtml+xml",
    ".xlsx": f"{_OFFICE}.spreadsheetml.sheet",
    ".xz": "application/x-xz",
    ".yaml": "application/yaml",
    ".yml": "application/yaml",
    ".zst": "application/zstd",
}
"""Common types that some supported version of Python lacks, or names differently."""
_ACTIVE_ENDINGS = ("/html", "/xml", "+xml", "/rfc822")
"""A browser opens these types as pages, whose scripts would run on the bucket's origin. A user may upload one.
A Content-Disposition would prevent that too, but it would also download a page whose signed link sets the type."""


def headers_for(name: str) -> dict[str, str]:
    """Only the last extension counts: with a Content-Encoding, clients would unpack ``.csv.gz`` as they read it."""
    kind = _types().get(splitext(name)[1].lower())
    return {} if kind is None or kind.endswith(_ACTIVE_ENDINGS) else {"Content-Type": kind}


@cache
def _types() -> dict[str, str]:
    """A new `MimeTypes` has only Python's own table, so the result does not depend on /etc/mime.types."""
    return mimetypes.MimeTypes().types_map[True] | _TYPES

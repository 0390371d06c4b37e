"""Tells a request that came over HTTP, whose body is its caller's own JSON, from one that an SDK has written."""

from __future__ import annotations

from collections.abc import Iterable

from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.names.identifiers import PATH_HEADER


def is_from_http(headers: Iterable[pb.Header]) -> bool:
    for header in headers:  # noqa: SIM110 - a loop is faster than `any`
        if header.key == PATH_HEADER:
            return True
    return False

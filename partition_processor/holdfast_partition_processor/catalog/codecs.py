"""Records which deployments have a codec, so that nodes can refuse a client that lacks it.

The mark is in a deployment's metadata rather than in its services, so adding a codec makes no new version.
"""

from __future__ import annotations

from msgspec.structs import replace

from holdfast_partition_processor.model.command import Deployment

CODEC_METADATA = ("holdfast.codec", "true")


def has_codec(deployment: Deployment) -> bool:
    return CODEC_METADATA in deployment.metadata


def with_codec_mark(deployment: Deployment, is_marked: bool) -> Deployment:
    if has_codec(deployment) == is_marked:
        return deployment
    others = tuple(pair for pair in deployment.metadata if pair != CODEC_METADATA)
    return replace(deployment, metadata=(*others, CODEC_METADATA) if is_marked else others)

"""Records which deployments have a codec, so that nodes can refuse a client that lacks it, or that has one in vain.

The mark is in a deployment's metadata rather than in its services, so adding a codec makes no new version.
"""

from __future__ import annotations

from msgspec.structs import replace

from holdfast_partition_processor.catalog.own_sdk import release_of
from holdfast_partition_processor.model.command import Deployment

CODEC_METADATA = ("holdfast.codec", "true")
_FIRST_REPORTING = (0, 11)


def has_codec(deployment: Deployment) -> bool:
    return CODEC_METADATA in deployment.metadata


def lacks_codec(deployment: Deployment) -> bool:
    """Return whether it is known to have none. Other SDKs and earlier releases of ours don't say."""
    return (release_of(deployment.sdk) or ()) >= _FIRST_REPORTING and not has_codec(deployment)


def with_codec_mark(deployment: Deployment, is_marked: bool) -> Deployment:
    if has_codec(deployment) == is_marked:
        return deployment
    others = tuple(pair for pair in deployment.metadata if pair != CODEC_METADATA)
    return replace(deployment, metadata=(*others, CODEC_METADATA) if is_marked else others)

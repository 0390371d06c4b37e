"""Applies an app's codec to the inputs of the schedules in its manifest, which nodes store.

A changed manifest counts as a new deployment.
"""

from __future__ import annotations

from collections.abc import Mapping

from holdfast.codec import MARK, PLAINTEXT, Codec, CodecFailed, decode, encode
from holdfast_proto import endpoint_pb2 as ep


def with_encoded_inputs(manifest: ep.DiscoverResponse, codec: Codec | None) -> ep.DiscoverResponse:
    """Return the manifest with each schedule's input encoded, and with ``has_codec``. Raises CodecFailed."""
    if codec is None or codec is PLAINTEXT:
        return manifest
    encoded = ep.DiscoverResponse.FromString(manifest.SerializeToString())
    encoded.has_codec = True
    for service in encoded.services:
        for schedule in service.schedules:
            schedule.input = encode(codec, schedule.input)
    return encoded


def with_stored_inputs(manifest: ep.DiscoverResponse, codec: Codec, stored: Mapping[str, bytes]) -> ep.DiscoverResponse:
    """Return an encoded manifest with the node's ``stored`` bytes for each input whose value has not changed.

    A cipher gives other bytes in each process. Without this, a restarted app would look like new code when it registers
    again, and would replace a later deployment as the latest one. Sending a hash instead would reveal short inputs.
    """
    answer = ep.DiscoverResponse.FromString(manifest.SerializeToString())
    for service in answer.services:
        for schedule in service.schedules:
            earlier = stored.get(f"{service.name}/{schedule.name}", b"")
            if earlier.startswith(MARK) and _has_same_value(codec, earlier, schedule.input):
                schedule.input = earlier
    return answer


def _has_same_value(codec: Codec, earlier: bytes, current: bytes) -> bool:
    try:
        return decode(codec, earlier) == decode(codec, current)
    except CodecFailed:  # The earlier input was encoded with a retired key, so it must be replaced.
        return False

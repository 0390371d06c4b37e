"""The text forms of ids are those of the standard encodings, and malformed ones are refused."""

from __future__ import annotations

import base64
import random

import pytest

from holdfast_proto.names.identifiers import (
    MalformedIdentifier,
    decode_awakeable_id,
    decode_invocation_id,
    encode_awakeable_id,
    encode_invocation_id,
)

AWAKEABLE = encode_awakeable_id(bytes(24), 17)


@pytest.mark.parametrize("seed", range(5))
def test_ids_are_read_back_unchanged(seed):
    rng = random.Random(seed)
    for raw in (bytes(24), b"\xff" * 24, *(rng.randbytes(24) for _ in range(200))):
        assert decode_invocation_id(encode_invocation_id(raw)) == raw
        index = rng.getrandbits(32)
        text = encode_awakeable_id(raw, index)
        assert text == "sign_1" + base64.urlsafe_b64encode(raw + index.to_bytes(4, "big")).decode().rstrip("=")
        assert decode_awakeable_id(text) == (raw, index)


@pytest.mark.parametrize(
    "text",
    [
        "",
        "sign_1",
        AWAKEABLE[:-1],
        AWAKEABLE + "A",
        "prom_1" + AWAKEABLE[6:],
        *(AWAKEABLE[:-1] + c for c in " \n!é\ud800"),
    ],
    ids=ascii,
)
def test_a_malformed_awakeable_id_is_refused(text):
    with pytest.raises(MalformedIdentifier):
        decode_awakeable_id(text)

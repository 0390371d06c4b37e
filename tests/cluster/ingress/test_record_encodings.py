"""A record is converted to UTF-8 only if it is JSON in another encoding."""

import pytest

from holdfast_cluster.core.ingress.payloads import record_as_json
from holdfast_proto.journal.framing import CODEC_MARK

JSON = "application/json"


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-be", "utf-32"])
def test_json_becomes_utf_8(encoding):
    assert record_as_json({}, '["Zoë"]'.encode(encoding), JSON)[1] == '["Zoë"]'.encode()


@pytest.mark.parametrize("body", [CODEC_MARK + b"abc", b'\0\0\0\0\x07{"id": 1}', b"\xff\xfe\x01\x02"])
def test_binary_data_stays_as_it_is(body):
    assert record_as_json({}, body, JSON) == ({}, body)

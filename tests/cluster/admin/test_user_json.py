"""Documents that contain a user's value stay valid JSON, whatever the value is."""

from __future__ import annotations

import json

import msgspec
import pytest

from holdfast_cluster.admin.documents import value_of
from holdfast_cluster.admin.schedules.documents import schedule_document
from holdfast_proto import admin_pb2 as pb
from holdfast_proto import endpoint_pb2 as ep


@pytest.mark.parametrize(
    ("given", "shown"),
    [
        ("1e999", "1e999"),
        ('{"a": [-1E400, 1.5, 1e30]}', {"a": ["-1E400", 1.5, 1e30]}),
        ("[NaN, -Infinity]", ["NaN", "-Infinity"]),
        ('"\\ud83d"', '"\\ud83d"'),
        ('"\\ud83d\\ude00"', "\U0001f600"),
        pytest.param("[" * 900 + "]" * 900, "[" * 900 + "]" * 900, id="deep"),
        pytest.param("[" * 100_000 + "]" * 100_000, "[" * 100_000 + "]" * 100_000, id="very deep"),
        pytest.param(json.dumps([[1]] * 500), [[1]] * 500, id="wide"),
    ],
)
def test_a_value_survives_a_strict_parser(given: str, shown: object) -> None:
    assert value_of(given.encode()) == shown
    document = schedule_document(pb.ScheduleState(schedule=ep.Schedule(input=given.encode())))
    assert msgspec.json.decode(json.dumps(document, indent=2, ensure_ascii=False).encode())["input"] == shown

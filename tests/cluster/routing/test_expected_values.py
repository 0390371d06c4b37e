"""A leader refuses a value only by a type that can't be stale."""

from types import SimpleNamespace
from typing import Any

import pytest

from holdfast_cluster.core.routing.expected_values import refusal_of_value
from holdfast_partition_processor.invoker.attempt.expected_values import UNVERSIONED_MS_MAX
from holdfast_partition_processor.machine.invocation.suspension import expected_in
from holdfast_partition_processor.model.command import NotifySignal
from holdfast_partition_processor.model.invocation import Status, Waiting
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.features.workers import address_of_version

REPORT = pb.Future(expected=[pb.ExpectedValue(signal_name="go", json_schema='{"type":"boolean"}')], signals_seen=1)


def is_refused(
    *, status: Status = Status.SUSPENDED, signals: int = 1, age_ms: int = 0, address: str = "app:1", ramps: Any = ()
) -> bool:
    target, waiting = SimpleNamespace(service="shop", handler="wait"), Waiting(expected=expected_in(REPORT))
    row: Any = SimpleNamespace(
        id=bytes(24), target=target, deployment="d", status=status, status_ms=0, signals=signals, waiting=waiting
    )
    processor: Any = SimpleNamespace(
        awaited_by=lambda _: REPORT, clock_ms=lambda: age_ms, storage=SimpleNamespace(get=lambda *_: None)
    )
    found = SimpleNamespace(deployment=SimpleNamespace(id="d", address=address))
    catalog: Any = SimpleNamespace(found=lambda *_: found, ramps=ramps)
    signal = pb.Notification(signal_name="go", value=pb.Value(content=b"1"))
    command = NotifySignal(row.id, signal.SerializeToString())
    return refusal_of_value(processor, lambda: catalog, row, command, has_fixed_apps=False) is not None


@pytest.mark.parametrize(
    ("circumstances", "expected"),
    [
        ({}, True),
        ({"age_ms": UNVERSIONED_MS_MAX + 1}, False),
        ({"age_ms": UNVERSIONED_MS_MAX + 1, "address": address_of_version("v1")}, True),
        ({"ramps": ["shop"]}, False),
        ({"status": Status.INVOKED}, True),
        ({"status": Status.INVOKED, "signals": 2}, False),
        ({"status": Status.PAUSED}, False),
    ],
    ids=str,
)
def test_a_type_counts_only_while_it_is_certain(circumstances: dict[str, Any], expected: bool) -> None:
    assert is_refused(**circumstances) == expected

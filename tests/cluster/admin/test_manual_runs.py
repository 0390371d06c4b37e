"""The id that `schedules run-now` prints can be used at once."""

import asyncio
from itertools import product

import pytest

from holdfast import Context, Endpoint, Service
from holdfast_cluster.admin.schedules.management import ScheduleAdmin
from holdfast_cluster.core.config.loading import load
from holdfast_cluster.node.node import Node
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.cluster.history import OUTBOX_COUNTER
from holdfast_partition_processor.model.command import Ingest, Kill
from holdfast_partition_processor.model.ids import partition_of_id
from holdfast_proto import admin_pb2 as pb
from holdfast_proto import endpoint_pb2 as ep
from holdfast_proto.names.identifiers import decode_invocation_id

reports = Service("reports")


@reports.handler
async def daily(ctx: Context) -> None: ...


@pytest.mark.parametrize("undeleted", [0, 1_000])
async def test_a_manual_run_exists_when_its_id_is_returned(tmp_path, monkeypatch, undeleted):
    """``undeleted`` messages to each partition have been delivered, and are still in the outboxes."""
    monkeypatch.setattr("holdfast_partition_processor.leader.messages.outbox.REPORT_WAIT_SECONDS_MAX", 3_600)
    monkeypatch.setattr("holdfast_cluster.admin.schedules.management.DELIVERY_SECONDS_MAX", 3_600)
    node = await Node.start(load(None, {}, {"node.data_dir": str(tmp_path), "listen.port_base": 0}))
    try:
        for processor in node.processors.values():
            processor.storage.put(t.META, b"", OUTBOX_COUNTER, undeleted)
            for target, sequence in product(node.processors.keys() - {processor.partition}, range(1, undeleted + 1)):
                processor.storage.put(t.OUTBOX, target.to_bytes(2, "big"), sequence.to_bytes(8, "big"), Kill(bytes(24)))
            submit = processor.submit

            def slow_delivery(command, *receipt, submit=submit):
                asyncio.get_running_loop().call_later(0.2 if type(command) is Ingest else 0, submit, command, *receipt)

            monkeypatch.setattr(processor, "submit", slow_delivery)
        async with Endpoint([reports]).running("127.0.0.1:0") as port:
            await node.deployment_admin.register(f"127.0.0.1:{port}")
            schedules = ScheduleAdmin(node.processors, len(node.processors), lambda: node.core.catalog)
            for name in "abcdef":
                schedule = ep.Schedule(name=name, service="reports", handler="daily", cron="0 0 29 2 *")
                await schedules.put(pb.PutScheduleRequest(schedule=schedule))
                run = decode_invocation_id((await schedules.run(pb.RunScheduleRequest(name=name))).invocation_id)
                assert node.processors[partition_of_id(run, len(node.processors))].invocation(run) is not None
    finally:
        await node.stop()

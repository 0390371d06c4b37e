"""A source that makes no progress reports it in its log and to the cluster."""

from __future__ import annotations

import logging

import grpc.aio

from holdfast_cluster.programs.sources import progress as progress_module
from holdfast_cluster.programs.sources.feed import Feed
from holdfast_cluster.programs.sources.progress import STALL_SECONDS, Progress, Reporter
from holdfast_proto import ingress_pb2 as pb
from tests.cluster.sources.fake_node import Node


def test_a_reader_without_heartbeats_is_stalled_and_logged_once(caplog):
    caplog.set_level(logging.INFO)
    now = [0.0]
    progress = Progress("shop", clock=lambda: now[0])
    assert progress.problem == ""
    for _ in range(3):
        now[0] += STALL_SECONDS + 1
        progress.log_stall()
        assert "has not answered" in progress.problem
    progress.heartbeat()
    progress.log_stall()
    assert progress.problem == ""
    assert [record.levelname for record in caplog.records] == ["WARNING", "INFO"]


async def test_a_feed_is_stalled_only_while_records_wait_for_acknowledgement(monkeypatch):
    monkeypatch.setattr(progress_module, "STALL_SECONDS", 0.0)
    feed = Feed(Node(), "producer", 0, "orders[0]", lambda record, error: None)
    progress = Progress("shop", lambda: [feed], clock=lambda: 0.0)
    assert progress.problem == ""
    feed.add(pb.IngestRecord(offset=0, body=b"1"))
    assert "not acknowledged" in progress.problem
    feed.start()
    await feed.moved.wait()
    await feed.close()
    assert progress.problem == ""


async def test_a_stopped_source_is_reported_until_the_cluster_has_confirmed_it():
    sources, requests, reachable = [Progress("a"), Progress("b")], [], True

    async def send(request):
        requests.append(([(each.name, each.problem) for each in request.sources], list(request.stopped)))
        if not reachable:
            raise grpc.aio.AioRpcError(grpc.StatusCode.UNAVAILABLE, None, None, "down")

    reporter = Reporter(lambda: sources, send)
    sources[0].blocker.set("no broker")
    await reporter.report()
    del sources[0]
    reachable = False
    await reporter.report()
    reachable = True
    await reporter.report()
    await reporter.report_stop()
    assert requests == [
        ([("a", "no broker"), ("b", "")], []),
        ([("b", "")], ["a"]),
        ([("b", "")], ["a"]),
        ([], ["b"]),
    ]

"""Explains an invocation of partitions that are in this process."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from holdfast_cluster.admin.waits.explanation import explain
from holdfast_cluster.admin.waits.graph import WaitGraph
from holdfast_cluster.admin.waits.inquiry import Inquiry
from holdfast_cluster.admin.waits.questions import Replicas
from holdfast_proto import admin_pb2
from holdfast_proto.names.identifiers import decode_invocation_id


def explain_now(processors: Mapping[int, Any], invocation_id: bytes) -> admin_pb2.Explanation:
    """This blocks the test's event loop, so that neither the invocations nor virtual time advance meanwhile."""
    graph = WaitGraph(Inquiry(Replicas(processors, {}, {}, len(processors))), lambda _: True)
    with ThreadPoolExecutor(1) as thread:
        return thread.submit(asyncio.run, explain(graph, invocation_id)).result()


def explain_in(engine: Any, invocation_id: str) -> admin_pb2.Explanation:
    return explain_now({0: engine._driver.node._processor}, decode_invocation_id(invocation_id))

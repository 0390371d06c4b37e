"""Refuses to read a namespace that does not exist, since an empty answer to a mistyped name looks like good news.

Nobody creates a namespace: it exists while it has something, or while the caller's token lists it. A change may always
name a new one. Only a read that has found nothing is checked, because data outlasts deployments, and searching for it
takes a scan.
"""

from __future__ import annotations

import asyncio
from collections import deque
from typing import Any

from google.protobuf.message import Message
from msgspec.structs import replace

from holdfast_cluster.admin.namespaces.steps import Count, NamespaceSteps
from holdfast_cluster.admin.node_core import NodeCore
from holdfast_cluster.core.routing.admin_error import NotFound, Unavailable
from holdfast_cluster.core.security.caller import Caller
from holdfast_partition_processor.model.operations.namespace import Content
from holdfast_proto import admin_pb2 as pb

SEARCH_SECONDS_MAX = 2.0
"""How long tables are searched for data of a namespace that the catalog lacks. Each first page is always read."""


async def check_exists(node: NodeCore, caller: Caller) -> None:
    """Raise NotFound if the request's namespace does not exist. During an outage that can't be known, and it passes."""
    name = caller.namespace
    if not name or caller.is_tenant or name in node.catalog.namespace_names:
        return
    if not (node.router.alone or await node.deployments.confirm()) or name in node.catalog.namespace_names:
        return
    try:
        if await _has_data(node, name):
            return
    except Unavailable:
        return
    raise NotFound(f"there is no namespace {name!r}; `holdfast namespaces list` shows them")


async def _has_data(node: NodeCore, name: str) -> bool:
    loop, steps = asyncio.get_running_loop(), NamespaceSteps(node)
    pages = deque(
        (number, Count(name, content, b"")) for content in Content for number in range(node.router.partitions)
    )
    first_pages, deadline = len(pages), loop.time() + SEARCH_SECONDS_MAX
    while pages and (first_pages > 0 or loop.time() < deadline):
        number, page = pages.popleft()
        result = await steps.step(number, page, SEARCH_SECONDS_MAX)
        if result.found:
            return True
        if result.next is not None:
            pages.append((number, replace(page, start=result.next)))
        first_pages -= 1
        await asyncio.sleep(0)
    return False


def shows_namespace(response: Message, name: str) -> bool:
    """Return whether the response to a read has something of its namespace, or does not depend on one."""
    if isinstance(response, pb.StatusResponse | pb.ListTroublesResponse):
        return any(each.namespace == name for each in response.troubles)
    if isinstance(response, pb.QueryResponse):
        return True  # `Queries` has checked it.
    fields: list[tuple[Any, Any]] = list(response.ListFields())
    return any(field.message_type is not None and field.name != "missing" for field, _ in fields)

"""Fetches the items of lists in state, page by page."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

from holdfast_cluster.cli.common.connection import Connection

if TYPE_CHECKING:
    from holdfast_proto import admin_pb2

PAGE_ITEMS_MAX = 200


def read_list(
    node: Connection, service: str, key: str, name: str, position: int, end: int, created: int
) -> Iterator[bytes]:
    """Yield the items from ``position`` to before ``end``. Stop early at one that has been deleted."""
    from holdfast_proto import admin_pb2

    while position < end:
        size = min(PAGE_ITEMS_MAX, end - position)
        request = admin_pb2.ReadListRequest(service=service, key=key, name=name, position=position, page_size=size)
        page = node.rpc(node.admin.ReadList, request)
        if not page.items or page.created != created:
            return
        yield from page.items
        position += len(page.items)


def add_list_items(node: Connection, detail: admin_pb2.InvocationDetail) -> admin_pb2.InvocationDetail:
    """Add to a journal the items that its reads of lists refer to, as far as they still exist, and return it."""
    from holdfast_proto import protocol_pb2
    from holdfast_proto.journal.framing import MessageType

    service, key = detail.invocation.service, detail.invocation.key
    for entry in detail.journal:
        if entry.type == MessageType.READ_LIST_COMPLETION:
            found = protocol_pb2.Notification.FromString(entry.raw).list_range
            name = found.key.decode(errors="backslashreplace")
            entry.list_items.extend(
                read_list(node, service, key=key, name=name, position=found.first, end=found.end, created=found.created)
            )
    return detail

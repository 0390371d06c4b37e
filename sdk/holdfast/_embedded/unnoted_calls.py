"""Finds the open calls in a folder that has no notes, because a release up to 0.10.0 has used it last.

Sends and the calls of other threads never have notes. A sample of them is found in the same way.
"""

from __future__ import annotations

from collections.abc import AsyncIterator

from holdfast._client.connection import Connection
from holdfast._embedded.fingerprints import Fingerprint, digest_of_call
from holdfast._embedded.open_calls import OpenCall
from holdfast._sdk_logger import SdkLogger
from holdfast.codec import Codec, CodecFailed, decode
from holdfast.ingress_errors import IngressError
from holdfast_proto import admin_pb2 as admin
from holdfast_proto import ingress_pb2 as pb
from holdfast_proto.protocol_pb2 import InputCommandMessage

logger = SdkLogger()

PAGE_SIZE = 1_000
PAGES_MAX = 20
"""The start waits for the search, so a large backlog of sent jobs must not be read whole."""
SAMPLE_SIZE = 20
"""Each start reads the inputs of this many invocations at most."""
_UNFINISHED = (admin.PENDING, admin.READY, admin.RUNNING, admin.BACKING_OFF, admin.SUSPENDED, admin.PAUSED)


async def find_unnoted_calls(connection: Connection, codec: Codec, block_began_ms: int) -> AsyncIterator[OpenCall]:
    """Yield the keyless invocations of clients that were unfinished when the block began. Raises IngressError.

    Nothing says when they were interrupted, so their start counts. The completed ones are listed last, which finds
    those that end meanwhile.
    """
    for statuses in (_UNFINISHED, (admin.COMPLETED,)):
        request = admin.ListInvocationsRequest(statuses=statuses, created_before_ms=block_began_ms, page_size=PAGE_SIZE)
        for _ in range(PAGES_MAX):
            page = await connection.administer("ListInvocations", request, safe_to_repeat=True)
            for each in page.invocations:
                was_unfinished = not 0 < each.completed_at_ms < block_began_ms
                if _is_keyless(each) and was_unfinished and (digest := await _digest_of(each, connection, codec)):
                    yield OpenCall(each.id, Fingerprint((digest,)), each.created_at_ms)
            request.page_token = page.next_page_token
            if not request.page_token:
                break


async def sample_unnoted_work(connection: Connection, codec: Codec, block_began_ms: int) -> dict[bytes, str]:
    """Return the ids of some unfinished, keyless invocations of earlier blocks, by digest. Raises IngressError."""
    request = admin.ListInvocationsRequest(
        statuses=_UNFINISHED, created_before_ms=block_began_ms, page_size=SAMPLE_SIZE
    )
    page = await connection.administer("ListInvocations", request, safe_to_repeat=True)
    return {
        digest: each.id
        for each in page.invocations
        if _is_keyless(each) and (digest := await _digest_of(each, connection, codec))
    }


def _is_keyless(invocation: admin.Invocation) -> bool:
    return invocation.invoked_by == "ingress" and not (invocation.idempotency_key or invocation.scheduled_for_ms)


async def _digest_of(invocation: admin.Invocation, connection: Connection, codec: Codec) -> bytes | None:
    """Return None if the input is not available."""
    request = admin.GetInvocationRequest(id=invocation.id, page_size=1, whole=True)
    try:
        detail: admin.InvocationDetail = await connection.administer("GetInvocation", request, safe_to_repeat=True)
        if not detail.journal:
            return None
        given = InputCommandMessage.FromString(detail.journal[0].raw)
        body = decode(codec, given.value.content)
    except (IngressError, CodecFailed) as error:
        logger.warning("no call can continue %s, because its input is not available: %s", invocation.id, error)
        return None
    target = pb.Target(service=invocation.service, handler=invocation.handler, key=invocation.key)
    return digest_of_call(target, {each.key: each.value for each in given.headers}, body)

"""A gRPC client that leaves while the node answers is no fault of the node."""

import asyncio
import logging

import grpc
import pytest
from grpc._cython import cygrpc

from holdfast_cluster.node.ports.grpc_server import PlainServer
from tests.waiting import SECONDS_MAX


async def test_no_error_is_logged_if_a_refusal_cannot_be_sent(caplog):
    ended = asyncio.Event()

    async def answer(request, context):
        context.add_done_callback(lambda _: ended.set())
        call.cancel()
        # The event loop stands still, so that the handler is not cancelled before gRPC has noticed.
        with grpc.insecure_channel(address) as other, pytest.raises(grpc.RpcError):
            other.unary_unary("/test/Unknown")(b"", timeout=0.2)
        await context.abort(grpc.StatusCode.UNAVAILABLE, "later")

    server = grpc.aio.server()
    PlainServer(server).add_registered_method_handlers(
        "test", {"Answer": grpc.unary_stream_rpc_method_handler(answer, bytes)}
    )
    address = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
    await server.start()
    try:
        with grpc.insecure_channel(address) as channel:
            call = channel.unary_stream("/test/Answer")(b"")
            await asyncio.wait_for(ended.wait(), SECONDS_MAX)
    finally:
        await server.stop(None)
    assert [each.getMessage() for each in caplog.records if each.levelno >= logging.ERROR] == []


@pytest.mark.parametrize(("error", "is_logged"), [(cygrpc.ExecuteBatchError, False), (ZeroDivisionError, True)])
async def test_grpc_logs_its_other_errors_but_no_failure_to_send(caplog, error, is_logged):
    """Calls with an unknown method or a wrong token are refused outside the handlers that `PlainServer` wraps.

    Sending fails only if the client leaves at that very moment, so this handler raises gRPC's error by itself."""
    raised = asyncio.Event()

    async def answer(request, context):
        raised.set()
        raise error

    handlers = {"Answer": grpc.unary_unary_rpc_method_handler(answer)}
    server = grpc.aio.server(handlers=[grpc.method_handlers_generic_handler("test", handlers)])
    address = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
    PlainServer(server)
    await server.start()
    try:
        async with grpc.aio.insecure_channel(address) as channel:
            call = channel.unary_unary("/test/Answer")(b"")
            await asyncio.wait_for(raised.wait(), SECONDS_MAX)
            call.cancel()
    finally:
        await server.stop(None)
    assert [each.exc_info[0] for each in caplog.records if each.exc_info] == [error] * is_logged

"""An app registers itself when it starts, so that its node knows at once what it runs now."""

from __future__ import annotations

import asyncio
import re
import socket
from itertools import cycle

import grpc

from holdfast._client.credentials import Credentials, authorized, open_channel
from holdfast._sdk_logger import SdkLogger
from holdfast_proto import admin_pb2 as pb
from holdfast_proto import text
from holdfast_proto.admin_pb2_grpc import AdminStub

logger = SdkLogger()

ANSWER_SECONDS_MAX = 15.0
PAUSE_SECONDS_MIN = 0.2
PAUSE_SECONDS_MAX = 5.0
_LATER = frozenset((grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.DEADLINE_EXCEEDED, grpc.StatusCode.RESOURCE_EXHAUSTED))
_ANY = ("0.0.0.0", "[::]", "::", "*", "")


def parse_nodes(given: str) -> list[str]:
    """``host:port`` of gRPC, with commas between. Raises Unreadable."""
    names = [text.strip_input(name) for name in re.split(r"[,;\s]+", text.strip_input(given)) if name]
    for name in names:
        try:
            text.grpc_target(name)
        except text.Unreadable as error:
            raise text.Unreadable(f"{name!r} {error}") from None
    return names


async def register(nodes: list[str], bind: str, *, tls: bool, credentials: Credentials | None = None) -> None:
    """Until one of ``nodes`` has taken it, or refused it for good, which is logged: an app that can't be registered
    still runs what was registered before."""
    names = cycle(nodes)
    pause = PAUSE_SECONDS_MIN
    credentials = credentials or Credentials.from_environment()
    while True:
        node = next(names)
        address = advertised_address(bind, node, tls)
        try:
            async with open_channel(node, [("grpc.enable_http_proxy", 0)], credentials) as channel:
                stub = AdminStub(authorized(channel, credentials))
                answer = await stub.RegisterDeployment(
                    pb.RegisterDeploymentRequest(address=address), timeout=ANSWER_SECONDS_MAX
                )
        except grpc.aio.AioRpcError as error:
            if error.code() not in _LATER:
                logger.error("%s does not register %s: %s", node, address, error.details())
                return
            if pause == PAUSE_SECONDS_MIN:
                logger.warning("can't register at %s yet: %s; it is tried again", node, error.details())
            await asyncio.sleep(pause)
            pause = min(2 * pause, PAUSE_SECONDS_MAX)
            continue
        outcome = pb.RegisterDeploymentResponse.Outcome.Name(answer.outcome).lower()
        logger.info("registered %s at %s: %s", address, node, outcome)
        for note in answer.notes:
            logger.info("%s", note)
        return


def advertised_address(bind: str, node: str, tls: bool) -> str:
    """Where the node dials an app that listens on ``bind``. One that listens on all addresses of its machine is reached
    at the one that leads to the node."""
    if bind.startswith("unix:"):
        return bind
    host, _, port = bind.rpartition(":")
    if host in _ANY:
        host = _own_address(text.grpc_target(node)[0])
    return f"{'grpcs://' if tls else ''}{host}:{port}"


def _own_address(node: str) -> str:
    """Nothing is sent: the system only says by which of its addresses it would."""
    host, _, port = node.rpartition(":")
    try:
        family, kind, _, _, place = socket.getaddrinfo(host.strip("[]"), int(port), type=socket.SOCK_DGRAM)[0]
        with socket.socket(family, kind) as probe:
            probe.connect(place)
            found = str(probe.getsockname()[0])
    except (OSError, ValueError):
        return socket.gethostname()
    return f"[{found}]" if ":" in found else found

"""The failures with which the SDK itself answers an update."""

from __future__ import annotations

from holdfast_proto import protocol_pb2 as pb


def killed() -> pb.Failure:
    return pb.Failure(code=409, message="the update was killed, or had failed before a reset")


def stale(request: pb.UpdateRequest) -> pb.Failure:
    problem = f"the validator of {request.handler} refused it when it arrived, so it does not count for the next stage"
    return pb.Failure(code=400, message=problem)


def interrupted() -> pb.Failure:
    return pb.Failure(code=409, message="the update was cancelled while its run was applying it")

"""Logs the updates that fail with 400 or 404 while nobody waits for that answer, as after a send.

A worker logs such sends to handlers. It can't do so for updates: it is not told who waits for one, and never sees one
whose run does not exist.
"""

from __future__ import annotations

import logging
from collections.abc import Callable

from holdfast_partition_processor.model.action import InvocationTimed
from holdfast_partition_processor.model.command import HandlerType
from holdfast_proto.names.identifiers import encode_invocation_id
from holdfast_proto.system.log_throttle import LogThrottle

logger = logging.getLogger(__name__)

_MEANINGS = {400: "its input was refused", 404: "its run, or something that it names, does not exist"}


class RefusedUpdateLog:
    """A record leaves out the failure's message, which may quote the input."""

    def __init__(self, clock_ms: Callable[[], int]) -> None:
        self._clock_ms = clock_ms
        self._throttle = LogThrottle()

    def note(self, ended: InvocationTimed, is_awaited: Callable[[bytes], bool]) -> None:
        """``is_awaited`` tells whether a client waits for an invocation."""
        target, failure = ended.target, ended.failure
        if target.type is not HandlerType.WORKFLOW_UPDATE or failure is None or failure.code not in _MEANINGS:
            return
        if ended.has_caller or is_awaited(ended.id):
            return
        others = self._throttle.admit((target.service, target.handler, failure.code), self._clock_ms())
        if others is None:
            return
        logger.warning(
            "update %s/%s (%s) has failed with %d, because %s, and nobody waits for that answer%s. "
            "The invocation's recorded failure says more",
            target.service,
            target.handler,
            encode_invocation_id(ended.id),
            failure.code,
            _MEANINGS[failure.code],
            others,
        )

"""Lets a script's keyless call continue the equal call that an earlier start has left open; see `open_calls`.

A new call gets a random idempotency key. So its id is known before it is sent, and its result is kept.
"""

from __future__ import annotations

from asyncio import CancelledError
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, NoReturn, TypeVar, Unpack
from uuid import uuid4

from holdfast._client.connection import Connection
from holdfast._embedded.advice import describe_continued, describe_old_call
from holdfast._embedded.fingerprints import fingerprint_of
from holdfast._embedded.open_calls import OpenCall
from holdfast._embedded.script import Script
from holdfast.client import DEFAULT_TIMEOUT, Caller, CallerOptions, InvocationHandle, check_option_names
from holdfast.errors import TerminalError
from holdfast.ingress_errors import CallTimeout, IngressError, InvocationPaused, Unavailable
from holdfast.serde import Serde
from holdfast_proto import ingress_pb2 as pb
from holdfast_proto.names.identifiers import encode_invocation_id
from holdfast_proto.names.keys import idempotent_id

# These classes extend `Caller` in ways that users have no need for.
# pyright: reportPrivateUsage=false

R = TypeVar("R")

CONFLICT = 409


class _ChosenAtLookUp:
    """A method of the caller that fits the code which looks it up.

    A coroutine can't choose: it runs on the client's own thread, or in a task that ``asyncio.gather`` has created.
    """

    def __set_name__(self, owner: type, name: str) -> None:
        self._name = name

    def __get__(self, caller: BlockCaller | None, owner: type) -> Any:
        method = getattr(Caller, self._name)
        if caller is not None and caller._script is not None and caller._script.is_calling:
            return method.__get__(_ScriptCaller(caller._connection, caller._options, caller._script))
        return method.__get__(caller, owner)


class BlockCaller(Caller):
    """The calls of a block, from any thread or task."""

    _script: Script | None = None

    if not TYPE_CHECKING:
        call = _ChosenAtLookUp()
        call_by_name = _ChosenAtLookUp()

    def options(self, **options: Unpack[CallerOptions]) -> Caller:
        check_option_names(options)
        caller = BlockCaller(self._connection, {**self._options, **options})
        caller._script = self._script
        return caller

    async def _invoke(
        self, request: pb.InvokeRequest, output: Serde[R], options: CallerOptions, serialize: Callable[[], bytes]
    ) -> R:
        if self._script is not None:
            self._script.warn_if_doubled(request, serialize)
        return await super()._invoke(request, output, options, serialize)

    async def _send(
        self, request: pb.InvokeRequest, output: Serde[R], options: CallerOptions, serialize: Callable[[], bytes]
    ) -> InvocationHandle[R]:
        if self._script is not None and options.get("delay") is None:
            self._script.warn_if_doubled(request, serialize)
        return await super()._send(request, output, options, serialize)


class _ScriptCaller(Caller):
    """The calls of the thread or task that has entered the block."""

    def __init__(self, connection: Connection, options: CallerOptions, script: Script) -> None:
        super().__init__(connection, options)
        self._script = script

    async def _invoke(
        self, request: pb.InvokeRequest, output: Serde[R], options: CallerOptions, serialize: Callable[[], bytes]
    ) -> R:
        target, calls = request.target, self._script.calls
        has_key = request.HasField("idempotency_key") or not self._script.takes_idempotency_key(target)
        if has_key or options.get("delay") is not None:
            return await super()._invoke(request, output, options, serialize)
        fingerprint = fingerprint_of(request, serialize)
        timeout = options.get("timeout", DEFAULT_TIMEOUT)
        await self._script.connection.connect()  # Otherwise a later call could pass those that wait for the connection.
        call = earlier = await self._script.take_earlier(fingerprint)
        if call is None:
            request.idempotency_key = f"script-{uuid4().hex}"
            key = target.key if target.HasField("key") else None
            raw_id = idempotent_id(target.service, key, target.handler, request.idempotency_key)
            call = await calls.open(encode_invocation_id(raw_id), fingerprint)
        elif not call.ended_earlier:  # Otherwise the connection announces its stored outcome.
            path = f"{target.service}/{target.handler}"
            self._script.connection.announce(describe_continued(path, call.invocation_id, call.waited_at_ms))
        try:
            if not call.is_recent:
                await self._finish_old(call, target, output, options)
            with calls.waiting_for(call):
                if earlier is None:
                    return await super()._invoke(request, output, options, serialize)
                return await self.attach_to(call.invocation_id, output, timeout)
        except (CallTimeout, CancelledError) as error:
            # ``asyncio.wait_for`` cancels a call at its timeout. A `SyncClient` does so at Ctrl-C.
            call.has_timed_out = isinstance(error, CallTimeout) or self._script.is_async
            raise
        except (InvocationPaused, Unavailable):
            raise
        except IngressError:  # The node would refuse the next start in the same way.
            calls.close(call.invocation_id)
            raise

    async def _finish_old(
        self, call: OpenCall, target: pb.Target, output: Serde[R], options: CallerOptions
    ) -> NoReturn:
        """Its result would make a daily job skip a day, and a new run would repeat the work of a late restart.

        The call stays old meanwhile, so that a further interruption changes nothing."""
        failure: TerminalError | None = None
        try:
            await self.attach_to(call.invocation_id, output, options.get("timeout", DEFAULT_TIMEOUT))
        except TerminalError as error:
            failure = error
        path, has_failed = f"{target.service}/{target.handler}", failure is not None
        message = describe_old_call(path, call.invocation_id, call.waited_at_ms, has_failed=has_failed)
        raise IngressError(message, CONFLICT, call.invocation_id) from failure

"""Invocations from a numbered sequence, such as the lines of a file or a topic's partition: each record starts one.

::

    async with client.ingest("orders-2026-03-01.csv") as producer:
        for offset, line in enumerate(lines):
            await producer.send(place, line, offset=offset)

The cluster tracks offsets by producer name and drops duplicates. So an interrupted program may restart at the first
record, or at any that it knows to be durable. A repeat that provably has other content is refused.
"""

from __future__ import annotations

from collections.abc import Mapping
from types import TracebackType
from typing import Any, ParamSpec, Required, Self, TypedDict, TypeVar, Unpack, overload

from holdfast._calls.repeated_keys import with_sorted_dicts
from holdfast._calls.target import checked_handler, split_options
from holdfast._client.records import RecordStream
from holdfast._client.request import encode_body, headers_for, target_of, written_for
from holdfast.handler import Handler
from holdfast_proto import ingress_pb2 as pb

P = ParamSpec("P")
A = TypeVar("A")

RECORD_OPTION_NAMES = frozenset(("offset", "headers"))


class RecordOptions(TypedDict, total=False):
    """The options of a record."""

    offset: Required[int]
    """The record's number in the sequence: 0 or more, and greater than the previous record's. There may be gaps."""
    headers: Mapping[str, str]
    """Headers for the handler, which reads them as ``ctx.headers``."""


class Producer:
    """Sends the records of one sequence; `Client.ingest` creates it, for one ``async with`` block. Leaving the block
    waits until all records are durable, unless an error ends it. Only one producer may use a name at a time."""

    def __init__(self, stream: RecordStream, headers: Mapping[str, str]) -> None:
        self._stream = stream
        self._headers = headers

    async def __aenter__(self) -> Self:
        self._stream.start()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        try:
            if kind is None:
                await self._stream.finish()
        finally:
            await self._stream.close()

    @property
    def durable(self) -> int:
        """The offset up to which all sent records have durable invocations; -1 if none has yet, or if the cluster
        was found to be restored."""
        return self._stream.durable

    @property
    def last_dropped(self) -> int:
        """The highest offset that the cluster is known to have dropped, because an earlier producer with this name had
        reached it; -1 if there is none. For a new sequence, any other value means that records were lost."""
        return self._stream.last_dropped

    @property
    def failed_keys(self) -> dict[int, str]:
        """The offsets of the records that have started nothing because their workflow key names a run that has failed,
        or was cancelled or killed, each with that run's id. After a lost connection, only ``holdfast status`` may know
        of some."""
        return self._stream.failed_keys.copy()

    def options(self, **options: Unpack[RecordOptions]) -> Record:
        """Return a record with the given options, ready to be sent::

            await producer.options(offset=7).send(place, sku="tea", count=2)

        Use it if the handler has several parameters, or one that is named like an option.
        """
        return Record(self._stream, {"headers": self._headers, **options})

    @overload
    async def send(self, handler: Handler[[A], Any], argument: A, /, **options: Unpack[RecordOptions]) -> None: ...
    @overload
    async def send(self, handler: Handler[[], Any], /, **options: Unpack[RecordOptions]) -> None: ...
    async def send(self, handler: Handler[Any, Any], /, *args: Any, **kwargs: Any) -> None:
        """Send one record. This waits only when 8,192 earlier records, or 32 MiB, are not durable yet.

        Raises IngressError if this or an earlier record was refused: the message names its offset, all records before
        it are durable, and none after it was accepted. With code 412, the cluster was restored and may have lost any
        record, so send them all again. With code 422, this name has had other records at these offsets: name a new
        sequence differently, or continue the same one after the error's ``resume_after``. Also raises Unavailable,
        CallTimeout, ValueError for an offset that does not increase, and InvalidValue for an argument that can't be
        serialised.
        """
        checked_handler(handler)
        options: Any = split_options(handler, kwargs, RECORD_OPTION_NAMES)
        if "offset" not in options:
            raise TypeError("a record needs its offset: producer.options(offset=...).send(...)")
        await self.options(**options).send(handler, *args, **kwargs)

    async def send_by_name(
        self, service: str, handler: str, body: Any = None, *, key: str | None = None, **options: Unpack[RecordOptions]
    ) -> None:
        """Like `send`, to a handler that this program can't import. ``body`` is sent as JSON, bytes unchanged, None as
        no body."""
        data, content_type = encode_body(body)
        content = with_sorted_dicts(data, lambda: encode_body(body)[0])
        target = pb.Target(service=service, handler=handler, key=key)
        await self.options(**options).add(target, data, content_type, content)


class Record:
    """One position in the sequence, see `Producer.options`."""

    def __init__(self, stream: RecordStream, options: RecordOptions) -> None:
        self._stream = stream
        self._options = options

    async def send(self, handler: Handler[P, Any], /, *args: P.args, **kwargs: P.kwargs) -> None:
        """See `Producer.send`."""
        checked_handler(handler)
        body = handler.encode_input(*args, **kwargs)
        content = with_sorted_dicts(body, lambda: handler.encode_input(*args, **kwargs))
        await self._add(target_of(handler), body, handler.content_type, content, written_for(handler))

    async def add(self, target: pb.Target, body: bytes, content_type: str, content: bytes) -> None:
        await self._add(target, body, content_type, content, "")

    async def _add(self, target: pb.Target, body: bytes, content_type: str, content: bytes, parameters: str) -> None:
        offset = self._options["offset"]
        headers = headers_for(self._options.get("headers", {}), content_type)
        if offset < 0:
            raise ValueError(f"offset must be 0 or more, not {offset}")
        record = pb.IngestRecord(offset=offset, target=target, body=body, headers=headers, written_for=parameters)
        record.lacks_codec = True
        await self._stream.add(record, content)

"""Reading the items that an invocation emits while it runs::

    handle = await client.send(chat, "Why is the sky blue?")
    async for token in handle.stream(str):
        print(token, end="")
    answer = await handle.result()

Reading starts at the first item, however late the reader connects, and survives lost connections and nodes. It ends
when the invocation does, and raises the invocation's TerminalError if it failed.

A step that emits may run again and emit different items. Readers then get a `Rewind` among the items, which gives the
number of items that are still valid. If you collect them in a list, write ``del items[item.keep:]``.
"""

from __future__ import annotations

from collections import deque
from collections.abc import AsyncIterator
from dataclasses import dataclass
from typing import Generic, Self, TypeVar

from holdfast._calls.wire import from_failure
from holdfast._client.connection import Connection
from holdfast._values.notes import for_reader
from holdfast._values.placeholder import Placeholder, message_of
from holdfast.errors import InvalidValue
from holdfast.serde import Serde
from holdfast_proto import ingress_pb2 as pb

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class Rewind:
    """A step runs again, and its earlier items are retracted: only the first ``keep`` items so far are still valid."""

    keep: int
    """The number of items that stay valid. A reader also gets a Rewind, and then the same items again, when a node
    fails while a step is emitting. The app keeps a step's items for that, beyond 4 MiB in a temporary file. If the step
    has emitted over 64 MiB, it runs again.
    """


class ItemStream(AsyncIterator[T | Rewind], Generic[T]):
    """The items that an invocation emits, see `holdfast.stream`."""

    def __init__(self, connection: Connection, request: pb.StreamRequest, serde: Serde[T]) -> None:
        self._connection = connection
        self._request = request  # Its offset advances with each batch.
        self._batches = connection.stream(request)
        self._result = pb.InvokeResponse()  # Empty until the last batch arrives.
        self._serde = serde
        self._ready: deque[tuple[int, bytes | Rewind]] = deque()
        self._ended = False
        self.offset = request.offset
        """The position after the last item returned: pass it to ``stream(..., offset=...)``, even in another program,
        to read the rest."""

    @property
    def is_ready(self) -> bool:
        """Whether there is an item to `take`."""
        return bool(self._ready)

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> T | Rewind:
        """Return the next item. Raises IngressError, InvalidValue if the type can't read the item without loss, and the
        invocation's TerminalError after the last item."""
        if not self._ready and not await self.more():
            raise StopAsyncIteration
        return self.take()

    def take(self) -> T | Rewind:
        """Return the next buffered item. Raises InvalidValue, and `offset` then stays before that item."""
        offset, content = self._ready.popleft()
        item = content if isinstance(content, Rewind) else self._serde.deserialize(for_reader(self._serde, content))
        if type(item) is Placeholder:
            raise InvalidValue(message_of(item))
        self.offset = offset
        return item

    async def more(self) -> bool:
        """Wait until items are available. After the last one, return False, or raise the invocation's TerminalError."""
        while not self._ready and not self._ended:
            try:
                batch = await anext(self._batches)
            except BaseException:  # After a timeout of the reader, for example, the next call must resume the stream.
                self._batches = self._connection.stream(self._request)
                raise
            for part in batch.parts:
                if not part.items:
                    self._ready.append((part.offset + 1, Rewind(part.index)))
                self._ready.extend(enumerate(part.items, part.offset + 1))
            if batch.HasField("result"):
                self._ended = True
                self._result = batch.result
        if self._ready:
            return True
        if self._result.WhichOneof("result") == "failure":
            raise from_failure(self._result.failure)
        return False

    async def aclose(self) -> None:
        """Stop reading. After a loop exits early, this happens when the object is garbage-collected."""
        self._ended = True
        await self._batches.aclose()

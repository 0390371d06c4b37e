"""Which invocation this is: what log records say, and what a context tells about itself."""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping, Sequence
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Protocol

from holdfast._handler.journal.journal import Journal
from holdfast_proto import endpoint_pb2 as ep
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.asyncio_internals import running_loop

if TYPE_CHECKING:
    from holdfast._handler.emitter import Emitter
    from holdfast._handler.telemetry import Trace

LINES_MAX = 200
"""Most log lines that wait to be sent; the latest are kept."""
LOGGED_BYTES_MAX = 48 * 1024
"""Of what is logged, at once: with one more line it fits into what a node takes."""


class ActiveAttempt(Protocol):
    """An attempt, for what it runs."""

    @property
    def emitter(self) -> Emitter: ...

    def check_features(self, what: str) -> None:
        """Raises RetryableError when not all nodes can do ``what`` yet."""
        ...


@dataclass(slots=True)
class EmittedItems:
    """The items of one execution of a step."""

    values: list[bytes] = field(default_factory=list[bytes])  # empty if they became too many to keep
    size: int = 0  # in bytes


class Invocation:
    """One attempt's view of its invocation."""

    __slots__ = (
        "_headers",
        "_journal",
        "_trace_id",
        "active_attempt",
        "attempt",
        "body",
        "created_ms",
        "emitted",
        "handler",
        "id",
        "input",
        "key",
        "log_level",
        "logged",
        "random_seed",
        "raw_id",
        "service",
        "trace",
    )

    def __init__(
        self, service: str, handler: str, key: str, id: str, attempt: int, journal: Journal, log_level: int = 0
    ) -> None:
        self.service = service
        self.handler = handler
        self.key = key
        self.id = id
        self.attempt = attempt
        self._journal = journal
        self.log_level = log_level
        """From which the node wants to hear what is logged; 0: it wants nothing."""
        self.logged: deque[ep.LogLine] | None = None
        """For the node; None: there was nothing yet."""
        self.emitted: dict[int, EmittedItems] | None = None
        """By completion id, what its steps without a recorded result have emitted; None until one emits."""
        # The next five come with the first frames.
        self.raw_id = b""
        self.random_seed = 0
        self.created_ms = 0
        self.input: pb.InputCommandMessage | None = None
        self._headers: Mapping[str, str] | None = None
        self.body = b""
        self.active_attempt: ActiveAttempt | None = None
        """None once the attempt is over."""
        self._trace_id = ""
        self.trace: Trace | None = None
        """Where OpenTelemetry is in use."""

    @property
    def raw_headers(self) -> Sequence[pb.Header]:
        return () if self.input is None else self.input.headers

    @property
    def headers(self) -> Mapping[str, str]:
        """Read when somebody asks: most handlers don't."""
        if self._headers is None:
            self._headers = {header.key: header.value for header in self.raw_headers}
        return self._headers

    @property
    def trace_id(self) -> str:
        """Empty: it belongs to no trace, as far as is known here."""
        return self._trace_id if self.trace is None else f"{self.trace.own.trace_id:032x}"

    @trace_id.setter
    def trace_id(self, trace_id: str) -> None:
        self._trace_id = trace_id

    @property
    def path(self) -> str:
        return f"{self.service}/{self.key}/{self.handler}" if self.key else f"{self.service}/{self.handler}"

    @property
    def replaying(self) -> bool:
        return self._journal.replaying

    def share_log(self, earlier: Invocation) -> None:
        """Take over what the steps of an earlier attempt have logged since it ended, and what they will log."""
        if self.logged is None:
            self.logged = deque(maxlen=LINES_MAX)
        lines, earlier.logged = earlier.logged, self.logged
        while lines and lines is not self.logged:
            self.logged.append(lines.popleft())

    def take_lines(self) -> bytes:
        """What was logged since the last time, the end of it if that is much, as the body of a LOG frame. Steps in
        other threads may go on."""
        logged, size = self.logged, 0
        lines: list[ep.LogLine] = []
        while logged and size < LOGGED_BYTES_MAX:
            lines.append(line := logged.pop())
            size += line.ByteSize()
        if logged and size >= LOGGED_BYTES_MAX:
            logged.clear()
        return ep.LogLines(lines=reversed(lines)).SerializeToString()


CURRENT: ContextVar[tuple[Invocation | None, bool, int]] = ContextVar("holdfast_invocation", default=(None, False, 0))
"""Set in threads and tasks that work for an invocation outside of its event loop; see `current`. With the number of the
step, if it is one."""


def current() -> tuple[Invocation | None, bool]:
    """The invocation that the caller works for, and whether the caller is its handler and not one of its steps."""
    loop = running_loop()
    invocation = getattr(loop, "invocation", None)
    if isinstance(invocation, Invocation):
        return invocation, True
    return CURRENT.get()[:2]

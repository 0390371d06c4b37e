"""What runs a handler: an event loop of its own (`async_runner`) or a thread (`thread_runner`)."""

from __future__ import annotations

import dis
import sys
from abc import abstractmethod
from collections.abc import Callable
from contextvars import Context
from types import FrameType
from typing import Any, Protocol, TypeVar

import msgspec

from holdfast._handler.diagnostics.location import innermost, is_installed
from holdfast._sdk_logger import SdkLogger
from holdfast._values.wire import Decode
from holdfast.context import Awakeable, CallFuture, Future
from holdfast.errors import UsageError
from holdfast_proto import protocol_pb2 as pb

T = TypeVar("T")

logger = SdkLogger()


class Outcome(msgspec.Struct, frozen=True):
    """How the handler ended."""

    value: Any = None
    error: BaseException | None = None


class DurableFuture(CallFuture[T], Awakeable[T]):
    """What a runner makes: a `Future` for the handler, a `Waiter` for the journal. One class serves as `CallFuture` and
    `Awakeable` too, since they differ in nothing but a member that is set for them."""

    invocation_id_future: Future[str]
    awakeable_id: str

    @property
    def invocation_id(self) -> Future[str]:
        return self.invocation_id_future

    @property
    def id(self) -> str:
        return self.awakeable_id

    @property
    @abstractmethod
    def awaited(self) -> bool: ...

    @abstractmethod
    def complete(self, notification: pb.Notification) -> None: ...

    @abstractmethod
    def resolve(self, value: T) -> None: ...

    @abstractmethod
    def fail(self, error: BaseException) -> None: ...


class SignalFuture(DurableFuture[T]):
    """The future of a named signal. A checkpoint delivers the signal again unless the handler has noticed it."""

    noticed = False


_PLAIN = (str, bytes, int, float, list, tuple, dict, set)
_warned_lines: set[tuple[str, int]] = set()
_LOADS = ("LOAD_GLOBAL", "LOAD_NAME", "LOAD_ATTR", "LOAD_METHOD")
_LOGGING_NAMES = ("print", "debug", "info", "warning", "warn", "error", "exception", "critical", "log", "trace")


def check_bool(future: object, remedy: str) -> bool:
    """What a condition sees in a result that nobody waited for: always a yes. Raises UsageError where that can't be
    meant, as in ``if ctx.run(check):``. Of a variable it may be: it may hold None as well. Then it is said once."""
    frame = sys._getframe(2)  # pyright: ignore[reportPrivateUsage]
    line, is_call = (frame.f_code.co_filename, frame.f_lineno), _tests_call_result(frame)
    if is_call or line not in _warned_lines:
        message = f"a condition asks for a result that was not waited for, and gets a yes, in {innermost(frame)}"
        if is_call:
            raise UsageError(f"{message}: write `{remedy}`")
        _warned_lines.add(line)
        logger.warning("%s: write `%s` if it is the result that is meant, `is not None` if not", message, remedy)
    return True


def check_eq(future: object, other: object, remedy: str) -> bool:
    """Raises UsageError for a comparison with a value, which would always be a no."""
    kind = type(other)
    if issubclass(kind, _PLAIN):
        where = innermost(sys._getframe(2))  # pyright: ignore[reportPrivateUsage]
        raise UsageError(f"a result that was not waited for is compared with {kind.__name__}, in {where}: {remedy}")
    return future is other


def check_str(future: object, remedy: str) -> str:
    """``f"Hello {ctx.run(compose)}"`` would go out into the world with the name of a class in it: that raises
    UsageError. What is logged or printed may well be the future itself."""
    frame = sys._getframe(2)  # pyright: ignore[reportPrivateUsage]
    if is_installed(frame) or _is_logging(frame):
        return repr(future)
    raise UsageError(f"a result that was not waited for is made a text, in {innermost(frame)}: write `{remedy}`")


def _is_logging(frame: FrameType) -> bool:
    """Whether the statement that runs there has to do with a log, by the names in it so far."""
    is_logging = False
    for instruction in dis.get_instructions(frame.f_code):
        if instruction.offset >= frame.f_lasti:
            break
        if instruction.opname.startswith(("STORE_", "POP_TOP", "RETURN_")):
            is_logging = False
        elif instruction.opname in _LOADS and instruction.argval in _LOGGING_NAMES:
            is_logging = True
    return is_logging


def check_awaited(remedy: str) -> None:
    """Raises UsageError where the handler makes nothing of what ``ctx.sleep`` gives it: as a line of its own
    ``ctx.sleep("3d")`` would go on at once."""
    frame = sys._getframe(2)  # pyright: ignore[reportPrivateUsage]
    if _adjacent_operation(frame, 1) == "POP_TOP" and _is_call_of(frame, "sleep"):
        raise UsageError(f"nothing waits for this, in {innermost(frame)}: write `{remedy}`")


def _is_call_of(frame: FrameType, method: str) -> bool:
    """Return whether the frame calls ``method`` directly, unlike ``waits.extend(map(ctx.sleep, times))``."""
    before = [each for each in dis.get_instructions(frame.f_code) if each.offset <= frame.f_lasti]
    return any(each.argval == method and _start_position(each) == _start_position(before[-1]) for each in before)


def _start_position(instruction: dis.Instruction) -> tuple[int | None, int | None]:
    """Where its expression begins in the source: line and column."""
    positions = instruction.positions
    return (None, None) if positions is None else (positions.lineno, positions.col_offset)


def _tests_call_result(frame: FrameType) -> bool:
    """Whether the condition is a call and not a variable, by the instruction before the one that asks."""
    return _adjacent_operation(frame, -1).startswith("CALL")


def _adjacent_operation(frame: FrameType, direction: int) -> str:
    """Return the name of the operation after (1) or before (-1) the one that the frame executes."""
    code, step = frame.f_code.co_code, 2 * direction
    for offset in range(frame.f_lasti + step, len(code) if direction > 0 else -1, step):
        if (name := dis.opname[code[offset]]) not in _IGNORED_OPERATIONS:
            return name
    return ""


_IGNORED_OPERATIONS = ("CACHE", "COPY", "PRECALL", "TO_BOOL", "NOP", "EXTENDED_ARG")


class Runner(Protocol):
    """Runs one handler until it rests, hands it one notification, runs it until it rests, and so on."""

    @property
    def outcome(self) -> Outcome | None:
        """Set when the handler has ended, or can't go on."""
        ...

    @property
    def is_blocked(self) -> bool:
        """Whether the handler waits and the attempt may end now. False while a thread still runs it."""
        ...

    @property
    def should_suspend(self) -> bool:
        """Whether somebody else needs what this handler holds while it rests."""
        ...

    def start(
        self, function: Callable[..., Any], args: list[Any], kwargs: dict[str, Any], variables: Context
    ) -> None: ...

    def close(self) -> None:
        """End the handler without letting it do anything more."""
        ...

    def future(self, decode: Decode[T]) -> DurableFuture[T]:
        """A future for the handler to wait for."""
        ...

    def signal_future(self, decode: Decode[T]) -> SignalFuture[T]: ...

    def yield_point(self) -> DurableFuture[None]:
        """One that is done when everything else had its turn."""
        ...

    def pause(self) -> None:
        """Run nothing more of the handler until the attempt advances. One in a thread waits there."""
        ...

"""Decides which commands are too large, and what the SDK tells an app whose values or journals are."""

from __future__ import annotations

from functools import lru_cache
from typing import Protocol

import msgspec

from holdfast._handler.journal.mismatch import describe
from holdfast._handler.journal.rules import LARGE_VALUE_RULES, SIZE_ADVICE_RULES, SIZE_RULES
from holdfast._sdk_logger import SdkLogger
from holdfast.errors import TerminalError
from holdfast_proto.journal.framing import HEADER, SIZE_ADVICE, SIZE_GUIDE, encode_frame

WARNING_DIVISOR = 4
"""The app is warned when a journal has a quarter of its limit."""
WARNED_INVOCATIONS_MAX = 1_024
LARGE_VALUE_BYTES = 8 * 1024 * 1024
"""The app is warned of a larger value, which has a quarter of the usual limit and already delays other calls."""
WARNED_SOURCES_MAX = 1_024
UNMEASURED_BYTES_MAX = 64 * 1024
"""What a codec makes of a value up to this size is taken to fit every limit. Larger values are encoded to find out."""
PLACE_SHARE = 512
"""The fields that follow a command's body are taken to fill at most one in so many bytes of the largest command."""

logger = SdkLogger()
_warned: set[tuple[str, str | None]] = set()
"""The handlers and their steps whose large values were announced."""


class FrameEncoder(Protocol):
    """Tells whether a frame still fits once the codec has encoded its values."""

    def exceeded_limit(self, frame: bytes, bytes_max: int, is_sent: bool = False) -> int:
        """Return the limit that the encoded frame exceeds, or 0. With ``is_sent``, this encoding is the one to send."""
        ...


class SizeLimit(msgspec.Struct, eq=False):
    """The limit on the commands of one attempt. An error is worded for the ``rules`` of its journal."""

    bytes_max: int
    _handler: str  # Its path, for warnings.
    _encoder: FrameEncoder | None = None  # Set if the app has a codec.

    def measure_with(self, encoder: FrameEncoder) -> None:
        """Apply the limit also to what the app's codec makes of a command."""
        self._encoder = encoder

    @property
    def has_codec(self) -> bool:
        return self._encoder is not None

    @property
    def place_bytes(self) -> int:
        """The room to leave for the fields that follow a command's body, where those are not known."""
        return self.bytes_max // PLACE_SHARE

    def check(self, code: int, body: bytes, rules: int, beside: int = 0) -> None:
        """Raise TerminalError (413) unless this body fits into a frame with ``beside`` more bytes."""
        if limit := self.exceeded(code, body, beside):
            raise too_large(describe(code, b""), len(body), limit, rules)

    def check_large(self, code: int, body: bytes, frame: bytes, rules: int, is_sent: bool) -> None:
        """Refuse a new command that the codec makes too large, and warn of one that is nearly so."""
        if self._encoder is not None and (limit := self._encoder.exceeded_limit(frame, self.bytes_max, is_sent)):
            raise too_large(describe(code, b""), len(body), limit, rules)
        if (size := len(frame) - HEADER.size) > LARGE_VALUE_BYTES:
            warn_of_large_value(self._handler, f"its command `{describe(code, body)}`", size, self.bytes_max)

    def surely_fits(self, code: int, body: bytes) -> bool:
        """Return whether a command with this body is small enough, wherever it is issued."""
        return not self.exceeded(code, body, self.place_bytes)

    def exceeded(self, code: int, body: bytes, beside: int = 0) -> int:
        """Return the limit that a frame with this body and ``beside`` more bytes exceeds, or 0."""
        room = self.bytes_max - beside
        if len(body) > room:
            return self.bytes_max
        if self._encoder is None or len(body) <= UNMEASURED_BYTES_MAX:
            return 0
        limit = self._encoder.exceeded_limit(encode_frame(code, body), room)
        return self.bytes_max if limit == room else limit


def too_large(what: str, size: int, bytes_max: int, rules: int) -> TerminalError:
    """Return the error for a value of ``size`` bytes before the codec. It is the same in each replay."""
    excess = "the limit is" if size > bytes_max else "and once encoded more than the limit of"
    return TerminalError(worded_for(f"{what} holds {size} bytes, {excess} {bytes_max}; {SIZE_ADVICE}", rules), code=413)


def size_code(rules: int) -> int:
    """Return the code of the error for an oversized event or attribute, which the handler may have recorded."""
    return 413 if rules >= LARGE_VALUE_RULES else 400


def worded_for(message: str, rules: int) -> str:
    """Return an error's message as the SDK of these rules words it, because the handler may have recorded it."""
    if rules < SIZE_ADVICE_RULES:
        message = message.replace(SIZE_ADVICE, SIZE_GUIDE)
    return message if rules >= SIZE_RULES else message.removesuffix(f"; {SIZE_GUIDE}")


def warn_of_large_value(handler: str, what: str, size: int, bytes_max: int, step: str | None = None) -> None:
    """Log the warning once in this process for each handler, and once for each of its steps."""
    if (handler, step) in _warned:
        return
    if len(_warned) >= WARNED_SOURCES_MAX:
        _warned.clear()
    _warned.add((handler, step))
    logger.warning(
        "%s: %s has %s bytes. Such values delay other calls, and are refused above %s bytes; %s",
        handler,
        what,
        f"{size:,}",
        f"{bytes_max:,}",
        SIZE_ADVICE,
    )


@lru_cache(maxsize=WARNED_INVOCATIONS_MAX)
def warn_of_large_journal(path: str, invocation_id: str, bytes_max: int) -> None:
    """Log the warning, which the cache limits to once for each invocation."""
    logger.warning(
        "%s (%s): its journal has passed %s bytes, and at %s (invoker.journal_max) the invocation will be paused. "
        "Keep large values in a store and pass their names, or continue after ctx.checkpoint; %s",
        path,
        invocation_id,
        f"{bytes_max // WARNING_DIVISOR:,}",
        f"{bytes_max:,}",
        SIZE_ADVICE,
    )

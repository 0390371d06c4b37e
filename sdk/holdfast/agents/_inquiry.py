"""Decides, for all adapters, whether a streamed answer is complete, and how to ask again if it is not.

A gateway can end a stream early without an error, and the providers' clients then return what has arrived. The only
sign is that the provider's finish reason is missing. Some compatible servers never send one, so a failed attempt would
stop their agents for good. The model is asked again within the step instead, for a whole answer, whose JSON can't be
cut off unnoticed::

    STREAM ── the server refuses stream_options ──▶ BARE_STREAM
    either stream ── no finish reason ──▶ WHOLE ── the server only streams ──▶ that stream again

A model that keeps sending complete streams without a reason is trusted, so that its answers are not paid for twice.

If the token limit has ended an answer, its last tool call runs only if a stream has shown the end of the arguments.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from enum import Enum, auto
from functools import lru_cache
from typing import TypeVar

from holdfast import RetryableError, UsageError
from holdfast.agents._model_errors import Verdict, is_vague_refusal, refuses_stream_options, verdict_of
from holdfast.agents._recording.errors import causes, status_of
from holdfast.errors import FinalError

T = TypeVar("T")
logger = logging.getLogger("holdfast.agents")

STREAMS_UNTIL_TRUSTED = 3
"""After so many complete streams without a finish reason, and none with one, a model needs none."""
MODELS_MAX = 1_000
UNFINISHED_ARGUMENTS = "{"
"""Replaces arguments that may be cut off but look complete, so that each framework finds the call invalid."""

_DECODER = json.JSONDecoder(strict=False)


class Form(Enum):
    """How an answer is requested."""

    STREAM = auto()
    BARE_STREAM = auto()  # without the `stream_options` that ask for the usage
    WHOLE = auto()


@dataclass(frozen=True, slots=True)
class Answer:
    """What has arrived for one request."""

    text: str
    arguments: Sequence[str]  # the JSON of each tool call, as the model has written it
    lacks_reason: bool  # It is a stream of a provider's client, and has no finish reason. False for a fake model.

    @property
    def is_fragment(self) -> bool:
        return not (self.text or self.arguments) or not all(map(are_complete, self.arguments))

    @property
    def ends_at_name(self) -> bool:
        """Whether the last call has no arguments: either its tool needs none, or they were cut off."""
        return bool(self.arguments) and not self.arguments[-1].strip()

    def is_shorter_than(self, other: Answer) -> bool:
        return self._size() < other._size()

    def _size(self) -> tuple[int, int, int]:
        filled = sum(each not in ("", "{}") for each in self.arguments)
        return len(self.arguments), filled, len(self.text.strip())


class StreamCutOff(Exception):
    """An adapter's signal that a stream has ended so early that its framework has no answer, but ``error``."""

    def __init__(self, error: Exception) -> None:
        super().__init__(error)
        self.error = error


@dataclass(slots=True)
class KnownModel:
    """What this process has seen of one model at one address. A race between threads costs at most a request."""

    name: str
    sends_reasons: bool = False
    streams_without_reason: int = 0
    stream_form: Form | None = None  # the form of stream that it has last accepted

    @property
    def needs_no_reason(self) -> bool:
        return not self.sends_reasons and self.streams_without_reason >= STREAMS_UNTIL_TRUSTED

    def count_stream_without_reason(self) -> None:
        self.streams_without_reason += 1
        if self.needs_no_reason and self.streams_without_reason == STREAMS_UNTIL_TRUSTED:
            logger.warning(
                "the streams of the model %s have no finish reason, so an answer that is cut off can't be recognised: "
                "to rule that out, pass stream=False to durable", self.name,
            )  # fmt: skip


@lru_cache(maxsize=MODELS_MAX)
def known_model(_url: str, name: str, /) -> KnownModel:
    return KnownModel(name)


class Inquiry:
    """The requests for one answer. Its user asks in the current `form`, until it `accepts` the answer or raises."""

    def __init__(self, model: KnownModel, show: Callable[[str], None]) -> None:
        """``show`` replaces the text that readers have of this answer."""
        self.form = model.stream_form or Form.STREAM
        self._model = model
        self._show = show
        self._is_trying_options = False
        self._rejected: list[Answer | StreamCutOff] = []  # the streams so far

    def try_stream_options(self) -> bool:
        """Return whether to add ``stream_options`` to a request. Any vague refusal may then be due to them."""
        self._is_trying_options = self._model.stream_form is None
        return self.form is Form.STREAM

    def accepts(self, answer: Answer) -> bool:
        if self.form is Form.WHOLE:
            streamed = self._rejected[-1]
            if isinstance(streamed, Answer) and not (streamed.is_fragment or streamed.is_shorter_than(answer)):
                self._model.count_stream_without_reason()
            self._show(answer.text)
            return True
        self._model.stream_form = self.form
        if not answer.lacks_reason:
            self._model.sends_reasons = True
        elif not self._trusts(answer):
            self._reject(answer)
            return False
        return True

    def survives(self, error: Exception) -> bool:
        """Return whether to ask again after a failed request. Raises if there is no way to a complete answer."""
        if isinstance(error, FinalError | RetryableError | UsageError):
            return False
        if self.form is Form.WHOLE:
            if verdict_of(error) is Verdict.TRANSIENT:
                return False
            self._stream_again(error)
        elif isinstance(error, StreamCutOff):
            self._reject(error)
        elif status_of(error) is None and any(isinstance(cause, json.JSONDecodeError) for cause in causes(error)):
            self._reject(StreamCutOff(error))  # The stream has ended within an event.
        elif self.form is Form.STREAM and (
            refuses_stream_options(error) or (self._is_trying_options and is_vague_refusal(error))
        ):
            self.form = Form.BARE_STREAM
        else:
            return False
        return True

    async def run(self, ask: Callable[[Form], Awaitable[tuple[T, Answer]]]) -> T:
        """Return the first result of ``ask`` whose answer is complete."""
        while True:
            try:
                result, answer = await ask(self.form)
            except Exception as error:
                if not self.survives(error):
                    raise
            else:
                if self.accepts(answer):
                    return result

    def _trusts(self, answer: Answer) -> bool:
        """Return whether to accept a stream that has no finish reason."""
        if answer.is_fragment or not self._model.needs_no_reason:
            return False
        # A server that only streams can confirm a call without arguments only by repeating it.
        return not answer.ends_at_name or any(isinstance(each, Answer) and each.ends_at_name for each in self._rejected)

    def _reject(self, streamed: Answer | StreamCutOff) -> None:
        logger.info("a stream of the model %s has ended without a finish reason; asking again", self._model.name)
        self._rejected.append(streamed)
        self.form = Form.WHOLE

    def _stream_again(self, refusal: Exception) -> None:
        logger.info("the model %s has not answered without a stream: %s", self._model.name, type(refusal).__name__)
        streamed = self._rejected[-1]
        if isinstance(streamed, StreamCutOff):
            raise streamed.error
        if len(self._rejected) > STREAMS_UNTIL_TRUSTED:
            raise incomplete_stream()
        if not streamed.is_fragment:
            self._model.count_stream_without_reason()
        self._show("")
        self.form = self._model.stream_form or Form.STREAM


def incomplete_stream() -> ConnectionError:
    return ConnectionError("the model's stream ended before its response was complete")


def arguments_at_limit(arguments: str, *, is_streamed: bool) -> str:
    """Return the JSON for the last call of an answer that the token limit has ended. It is invalid if it may be cut.

    The frameworks read "" as "{}". In a whole answer, Anthropic and the gateways to it close the JSON themselves.
    """
    is_as_written = is_streamed and bool(arguments.strip())
    return arguments if is_as_written or not are_complete(arguments) else UNFINISHED_ARGUMENTS


def are_complete(arguments: str) -> bool:
    """Return whether the JSON of a tool call reaches its end. A call of a tool without parameters may have none."""
    try:
        _DECODER.raw_decode(arguments.lstrip() or "{}")
    except (ValueError, RecursionError):
        return False
    return True

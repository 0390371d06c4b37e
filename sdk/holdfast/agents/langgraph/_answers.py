"""Makes sure that the answers of LangChain's chat models are complete.

A node may call any model, and a callback can neither change a request nor repeat it. So this module wraps the private
methods through which every chat model answers, and is the only one that names them. Outside of an agent's steps the
wrappers change nothing.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Callable, Generator, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from functools import cache, wraps
from typing import Any, cast

from langchain_core.language_models import chat_models
from langchain_core.messages import AIMessage, ToolCallChunk
from langchain_core.messages.tool import invalid_tool_call
from langchain_core.outputs import ChatGenerationChunk, ChatResult
from pydantic import ValidationError

from holdfast.agents._inquiry import (
    UNFINISHED_ARGUMENTS,
    Answer,
    Form,
    Inquiry,
    KnownModel,
    StreamCutOff,
    are_complete,
    arguments_at_limit,
    incomplete_stream,
    known_model,
)
from holdfast.agents._nesting import ENCLOSING_STEP
from holdfast.agents.langgraph._callbacks import TextEmitter
from holdfast.agents.langgraph._content import whole_content
from holdfast_proto.frameworks import require_call, require_use

logger = logging.getLogger("holdfast.agents")

_REASON_KEYS = ("normalized_finish_reason", "finish_reason", "stop_reason", "stopReason", "done_reason", "status")
"""Where the integrations put a finish reason in a message's metadata."""
_LIMIT_REASONS = ("length", "max_tokens", "model_context_window_exceeded", "incomplete")
_URL_FIELDS = ("azure_endpoint", "openai_api_base", "anthropic_api_url", "base_url")
_CALL: ContextVar[_Call | None] = ContextVar("holdfast_chat_model_call", default=None)


class _Rejected(Exception):
    """Leaves LangChain before it caches an answer that may be incomplete."""


class _Call:
    """One ``invoke`` of a chat model that streams."""

    def __init__(self, model: Any, run_manager: Any, expects_stream: bool) -> None:
        """``expects_stream`` is whether the model would also stream without callbacks."""
        self._expects_stream = expects_stream
        self.model = model
        self.inquiry = Inquiry(_known(model), self._show)
        self._run_manager = run_manager
        self._is_streamed = False  # It stays false if the answer is whole, or comes from a cache.

    @contextmanager
    def request(self) -> Generator[Any]:
        """Provide the model to ask. Suppress the block's exception if it should be asked again."""
        is_whole = self.inquiry.form is Form.WHOLE
        try:
            with _running(None if is_whole else self):
                yield _without_streaming(self.model) if is_whole else self.model
        except _Rejected:
            return
        except Exception as error:
            if not self.inquiry.survives(StreamCutOff(error) if _is_half_json(error) else error):
                raise

    def join(self, chunks: list[ChatGenerationChunk], join: Callable[..., ChatResult]) -> ChatResult:
        """Return the result of a stream, or raise if it may be incomplete."""
        if not chunks:
            raise StreamCutOff(incomplete_stream())
        merged = chunks[0] + chunks[1:]
        if not self.inquiry.accepts(_streamed_answer(self.model, merged)):
            raise _Rejected
        result = join(iter([merged]))
        if isinstance(message := result.generations[0].message, AIMessage):
            _invalidate_streamed_calls(message, _raw_calls(merged))
            if not self._expects_stream:
                message.content = whole_content(message)
        self._is_streamed = True
        return result

    def finish(self, result: ChatResult) -> ChatResult:
        if self.inquiry.form is Form.WHOLE:
            message = result.generations[0].message
            arguments = [json.dumps(call["args"], default=str) for call in getattr(message, "tool_calls", ())]
            self.inquiry.accepts(Answer(str(message.text), arguments, lacks_reason=False))
        return _check_limit(self.model, result, is_streamed=self._is_streamed)

    def _show(self, text: str) -> None:
        for handler in getattr(self._run_manager, "handlers", ()):
            if isinstance(handler, TextEmitter):
                handler.replace_text(self._run_manager.run_id, text)


@cache
def install_answer_checks() -> None:
    """Wrap the methods, once for the process. Raises AttributeError or TypeError if LangChain has changed them."""
    module: Any = chat_models
    kind, join = module.BaseChatModel, module.generate_from_stream
    generate, agenerate = kind._generate_with_cache, kind._agenerate_with_cache
    for caller, method in ((kind.generate, generate), (kind.agenerate, agenerate)):
        require_use(caller, method.__name__)
        require_use(method, "generate_from_stream")
    require_call(kind._should_stream, kind, async_api=True, run_manager=None)

    @wraps(generate)
    def checked_generate(model: Any, *args: Any, **kwargs: Any) -> Any:
        if (call := _begin(model, kwargs, is_async=False)) is None:
            return _check_limit(model, generate(model, *args, **kwargs), is_streamed=False)
        while True:
            with call.request() as asked:
                return call.finish(generate(asked, *args, **kwargs))

    @wraps(agenerate)
    async def checked_agenerate(model: Any, *args: Any, **kwargs: Any) -> Any:
        if (call := _begin(model, kwargs, is_async=True)) is None:
            return _check_limit(model, await agenerate(model, *args, **kwargs), is_streamed=False)
        while True:
            with call.request() as asked:
                return call.finish(await agenerate(asked, *args, **kwargs))

    @wraps(join)
    def checked_join(stream: Iterator[ChatGenerationChunk]) -> Any:
        return join(stream) if (call := _CALL.get()) is None else call.join(list(stream), join)

    kind._generate_with_cache, kind._agenerate_with_cache = checked_generate, checked_agenerate
    module.generate_from_stream = checked_join
    if hasattr(kind, "_raise_if_stream_incomplete"):  # since langchain-core 1.9.3
        _check_own_streams(kind)


def _check_own_streams(kind: Any) -> None:
    """Fail a step that has itself read a stream which was cut off. It has used the chunks, so it must start again."""
    check = kind._raise_if_stream_incomplete

    @wraps(check)
    def checked(model: Any, chunks: list[ChatGenerationChunk]) -> None:
        check(model, chunks)
        if chunks and _CALL.get() is None and ENCLOSING_STEP.get() is not None:
            answer, known = _streamed_answer(model, chunks[0] + chunks[1:]), _known(model)
            if not answer.lacks_reason:
                known.sends_reasons = True
            elif known.sends_reasons or not all(map(are_complete, answer.arguments)):
                raise incomplete_stream()

    kind._raise_if_stream_incomplete = checked


@cache
def _ask_for_usage(kind: Any) -> None:
    """Make ``ChatOpenAI`` ask for a stream's usage unless its user has decided. Behind a base URL it does not ask."""
    should_ask = kind._should_stream_usage

    @wraps(should_ask)
    def asks(model: Any, stream_usage: bool | None = None, **kwargs: Any) -> bool:
        call = _CALL.get()
        is_decided = (stream_usage, model.stream_usage) != (
            None,
            None,
        ) or "stream_options" in kwargs | model.model_kwargs
        if call is None or is_decided:
            return bool(should_ask(model, stream_usage, **kwargs))
        return call.inquiry.try_stream_options()

    kind._should_stream_usage = asks


def _begin(model: Any, kwargs: dict[str, Any], *, is_async: bool) -> _Call | None:
    if ENCLOSING_STEP.get() is None or not model._should_stream(async_api=is_async, **kwargs):
        return None
    for kind in model.__class__.__mro__:  # The package is optional, and slow to import.
        if kind.__module__.startswith("langchain_openai.") and "_should_stream_usage" in vars(kind):
            _ask_for_usage(kind)
    expects_stream = model._should_stream(async_api=is_async, **kwargs | {"run_manager": None})
    return _Call(model, kwargs.get("run_manager"), expects_stream)


@contextmanager
def _running(call: _Call | None) -> Generator[None]:
    token = _CALL.set(call)
    try:
        yield
    finally:
        _CALL.reset(token)


def _without_streaming(model: Any) -> Any:
    own = {"streaming": False} if getattr(model, "streaming", None) else {}  # ChatOpenAI puts it into its request.
    return model.model_copy(update={"disable_streaming": True, **own})


def _url_of(model: Any) -> str:
    return next((str(url) for name in _URL_FIELDS if (url := getattr(model, name, None))), "")


def _known(model: Any) -> KnownModel:
    names = (getattr(model, "model_name", None), getattr(model, "model", None), model.__class__.__name__)
    return known_model(_url_of(model), next(name for name in names if isinstance(name, str)))


def _is_half_json(error: Exception) -> bool:
    """OpenAI's client parses structured output when the stream ends, whatever has ended it."""
    return isinstance(error, ValidationError) and error.errors()[0]["type"] == "json_invalid"


def _raw_calls(merged: ChatGenerationChunk) -> list[ToolCallChunk]:
    return getattr(merged.message, "tool_call_chunks", [])


def _streamed_answer(model: Any, merged: ChatGenerationChunk) -> Answer:
    metadata = merged.message.response_metadata
    text, arguments = str(merged.message.text), [call["args"] or "" for call in _raw_calls(merged)]
    # An integration names its provider in each chunk that has content. A fake model names none.
    is_real = "model_provider" in metadata or bool(_url_of(model) and not text and not arguments)
    needs_reason = is_real and getattr(model, "require_finish_signal", None) is not False
    return Answer(text, arguments, lacks_reason=needs_reason and not any(map(metadata.get, _REASON_KEYS)))


def _is_at_limit(message: AIMessage) -> bool:
    return any(str(message.response_metadata.get(key)).lower() in _LIMIT_REASONS for key in _REASON_KEYS)


def _check_limit(model: Any, result: ChatResult, *, is_streamed: bool) -> ChatResult:
    """Handle the answers that the token limit has ended. A graph takes them as final, and reports nothing."""
    if ENCLOSING_STEP.get() is None:
        return result
    for message in (generation.message for generation in result.generations):
        if not isinstance(message, AIMessage) or not _is_at_limit(message):
            continue
        if not is_streamed:
            _invalidate_last_call(message)
        if message.invalid_tool_calls or not (message.tool_calls or message.text.strip()):
            logger.warning(
                "the model %s has reached its limit of output tokens %s, so the run may end with an empty answer: "
                "raise the model's max_tokens",
                _known(model).name,
                "in a tool call, which does not run" if message.invalid_tool_calls else "before writing any text",
            )
    return result


def _invalidate_last_call(message: AIMessage) -> None:
    """LangChain lists invalid calls apart. The limit has cut one of those, unless the last other call is empty."""
    if message.tool_calls and not (message.invalid_tool_calls and message.tool_calls[-1]["args"]):
        last = message.tool_calls[-1]
        _invalidate(message, last["id"], last["name"], UNFINISHED_ARGUMENTS)


def _invalidate_streamed_calls(message: AIMessage, raw_calls: list[ToolCallChunk]) -> None:
    """Treat unfinished JSON as in a whole answer. In a stream LangChain completes it, so that 12500 may become 125."""
    for raw in raw_calls:
        arguments = raw["args"] or ""
        if raw is raw_calls[-1] and _is_at_limit(message):
            arguments = arguments_at_limit(arguments, is_streamed=True)
        if not are_complete(arguments):
            _invalidate(message, raw["id"], raw["name"] or "", arguments)


def _invalidate(message: AIMessage, call_id: str | None, name: str, arguments: str) -> None:
    others = [call for call in message.tool_calls if (call["id"], call["name"]) != (call_id, name)]
    if len(others) == len(message.tool_calls):
        return  # LangChain has found it invalid too.
    invalid = invalid_tool_call(name=name, args=arguments, id=call_id, error="The JSON is incomplete.")
    message.tool_calls = others
    message.invalid_tool_calls.append(invalid)
    for block in cast("list[Any]", message.content) if isinstance(message.content, list) else ():
        if not isinstance(block, str) and (block.get("type"), block.get("id")) == ("tool_call", call_id):
            block.update(invalid)

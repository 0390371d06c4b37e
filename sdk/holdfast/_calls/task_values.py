"""The arguments and results of tasks, which differ from those of handlers because a task's sender rarely waits.

So a send raises at once for an argument that would not arrive as it is, and a job whose work is done does not fail for
a result that its function has not declared.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import cached_property
from inspect import Parameter
from types import GenericAlias
from typing import Annotated, Any, Optional, cast

import msgspec
import msgspec.inspect

from holdfast._calls.parameters import Parameters, WouldBeMisread
from holdfast._sdk_logger import SdkLogger
from holdfast._values.changes import LossyValue
from holdfast._values.lazy_text import with_evaluated_text
from holdfast._values.nested_bytes import BINARY, has_decoded_text
from holdfast._values.notes import Remarks, remarked
from holdfast._values.open_types import find_conversion
from holdfast.errors import InvalidValue, TerminalError
from holdfast.serde import JsonSerde, NoneSerde, types_in

logger = SdkLogger()

_BYTES_IN_JSON = Annotated[bytes, msgspec.Meta()]
"""These are written in base64, whereas plain `bytes` stand for a whole body."""
_BINARY = (msgspec.inspect.BytesType, msgspec.inspect.ByteArrayType, msgspec.inspect.MemoryViewType)


def sent_type(parameter: Parameter, hint: Any, *, is_alone: bool) -> Any:
    """Return the type with which the argument of a task's parameter is written and read."""
    if parameter.kind is Parameter.VAR_POSITIONAL:
        return GenericAlias(tuple, (hint, ...))
    if parameter.kind is Parameter.VAR_KEYWORD:
        return GenericAlias(dict, (str, hint))
    if parameter.default is None and hint is not Any:  # Much code has `name: str = None`.
        return cast("Any", Optional)[hint]
    return _BYTES_IN_JSON if hint is bytes and not is_alone else hint


class CheckedParameters(Parameters):
    """Reads each argument back when it is written."""

    @cached_property
    def base64_names(self) -> list[str]:
        """The parameters whose types have bytes that JSON holds in base64."""
        typed: dict[str, Any] = {name: serde for name, serde in self.serdes.items() if serde.__class__ is JsonSerde}
        return [name for name, serde in typed.items() if any(isinstance(part, _BINARY) for part in types_in(serde))]

    def check_no_text_is_decoded(self, args: tuple[Any, ...], kwargs: Mapping[str, Any], body: bytes) -> None:
        """Raise WouldBeMisread if an argument has text where the task takes bytes. ``body`` has these arguments."""
        for name, value in self.signature.bind(*args, **kwargs).arguments.items():
            may_have_text = name in self.base64_names and not isinstance(value, BINARY)
            if may_have_text and has_decoded_text(value, self.read(name, name, self._write(name, value), None)):
                message = f"`{name}` has text where the task takes bytes; encode it, or decode it if it is base64"
                raise WouldBeMisread(message, body)

    def _write(self, name: str, value: Any) -> bytes:
        try:
            data = super()._write(name, value)
        except InvalidValue as error:
            try:
                value = with_evaluated_text(value)
            except (TypeError, RecursionError):
                raise error from None
            data = super()._write(name, value)
        if value.__class__ in getattr(self.serdes[name], "unchanged", ()):
            return data
        if (conversion := find_conversion(value, self.read(name, name, data, None), name)) is not None:
            raise InvalidValue(
                f"an argument would not arrive unchanged: {conversion.description}. Give it the type hint "
                f"{conversion.annotation} in the task, or convert it before you send it"
            )
        return data


class UndeclaredResult(JsonSerde[Any]):
    """The result of a function without a return type hint, which may end in ``return requests.post(...)``.

    If it is no JSON, the job succeeds with null, and a remark for `lost_results`. A placeholder would fail a caller
    that only passes the result on."""

    def __init__(self, path: str) -> None:
        super().__init__(Any)
        self._path = path
        self._has_warned = False

    def serialize(self, value: Any) -> bytes:
        try:
            return super().serialize(value)
        except (InvalidValue, TerminalError) as error:  # The second comes from the placeholder that its step has left.
            if isinstance(error, LossyValue):
                raise
            if not self._has_warned:
                self._has_warned = True
                logger.warning("task %s succeeds with the result None, since its own is no JSON: %s", self._path, error)
            return remarked(b"null", Remarks(missing=f"task {self._path} has succeeded, but its result is no JSON"))


class NoResult(NoneSerde):
    """The result of a function with ``-> None``. Its step warns if it returns something else."""

    def serialize(self, value: None) -> bytes:
        return b""

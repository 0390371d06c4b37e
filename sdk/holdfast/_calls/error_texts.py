"""Applies a codec to the texts of errors, which may quote values. `encoded_texts` describes their form."""

from __future__ import annotations

import re
from base64 import b64decode, b64encode
from contextlib import suppress

from google.protobuf.message import Message

from holdfast.codec import MARK, Codec, CodecFailed, decode, encode
from holdfast_proto.features.encoded_texts import PIECE, PIECE_START

PIECE_CHARACTERS = 500
"""Small enough that the 4,000 characters that nodes keep of a text hold several pieces."""
_CLASS = re.compile(r"[^\W\d][\w.]{0,199}(?=:|$| of )")
_FRAME = re.compile(r'[ |]*File "[^"]*", line \d+, in \S+')
_HEADING = "Traceback (most recent call last):"


def encode_text(codec: Codec, text: str, error_class: str = "") -> str:
    """Raises CodecFailed."""
    parts = (text[start : start + PIECE_CHARACTERS] for start in range(0, len(text), PIECE_CHARACTERS))
    pieces = [b64encode(encode(codec, part.encode()).removeprefix(MARK)).decode() for part in parts]
    label = f" {error_class}" if error_class else ""
    return "".join(f"{PIECE_START}{'' if number else label}:{piece}>" for number, piece in enumerate(pieces))


def decode_text(codec: Codec, text: str) -> str:
    """Decode the pieces within a text. One that is cut becomes an ellipsis. Raises CodecFailed."""

    def decoded(piece: re.Match[str]) -> str:
        return "..." if piece[1] is None else decode(codec, MARK + b64decode(piece[1])).decode(errors="replace")

    return PIECE.sub(decoded, text) if PIECE_START in text else text


def readable(codec: Codec, text: str) -> str:
    """Like `decode_text`, for a client. If it lacks the key, the error's class and code are still of use."""
    with suppress(CodecFailed):
        return decode_text(codec, text)
    return text


def make_readable(codec: Codec, response: Message) -> None:
    """Apply `readable` to each text in a response that is not part of a list or map of texts."""
    for field, value in response.ListFields():
        if isinstance(value, str):
            if PIECE_START in value:
                setattr(response, field.name, readable(codec, value))
        elif field.message_type is not None and not field.message_type.GetOptions().map_entry:
            for part in [value] if isinstance(value, Message) else value:
                make_readable(codec, part)


def class_in(summary: str) -> str:
    """Return the class with which a line such as "ValueError: no such card" begins, or an empty string."""
    return found[0] if (found := _CLASS.match(summary)) else ""


def frames_and_classes(trace: str) -> str:
    """Return a traceback without its messages and its lines of source, which the app's own log has."""
    kept: list[str] = []
    follows_frame = False
    for line in trace.splitlines():
        if _FRAME.fullmatch(line):
            kept.append(line)
            follows_frame = True
        elif line == _HEADING:
            kept.append(line)
        elif not line.startswith(" "):
            if follows_frame and (error_class := class_in(line)):
                kept.append(error_class)
            follows_frame = False
    return "".join(f"{line}\n" for line in kept)


def class_of_trace(trace: str) -> str:
    """Return the class of the last error in the result of `frames_and_classes`, or an empty string."""
    return class_in(trace.rstrip().rpartition("\n")[2])

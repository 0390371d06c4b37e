"""Encodes commands and batches as the payloads of log entries, and decodes them. `command` defines the format."""

from operator import attrgetter

import msgspec
from msgspec.structs import replace

from holdfast_partition_processor.model.command import FORMAT_VERSION, Batch, Command, Effects, ParsedFrame, StoredFrame


class UnknownCommand(Exception):
    """A log entry can't be decoded, because a newer release wrote it."""


_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(Batch)


def encode_batch(now_ms: int, commands: list[Command], version: int = FORMAT_VERSION) -> bytes:
    """Return the payload of a log entry that holds ``commands``, in log format ``version``."""
    return _encoder.encode(Batch(version, now_ms, tuple(commands)))


def decode_batch(payload: bytes) -> Batch:
    """Decode a log entry. On UnknownCommand the partition must stop: skipping the entry would let replicas differ."""
    try:
        batch = _decoder.decode(payload)
    except msgspec.DecodeError as error:
        raise UnknownCommand(f"log entry can't be read by this release: {error}") from error
    if batch.version > FORMAT_VERSION:
        raise UnknownCommand(f"log entry has format {batch.version}, this release knows up to {FORMAT_VERSION}")
    return batch


_command_decoder: msgspec.msgpack.Decoder[Command] = msgspec.msgpack.Decoder(Command)


_logged_fields = attrgetter(*StoredFrame.__struct_fields__)


def encode_command(command: Command) -> tuple[bytes, Command]:
    """Return the bytes of a command, and the command as every replica reads it from them. Raises msgspec's errors.

    Reading the command back keeps an unreadable one out of the log, where it would stop the partition for good. Effects
    keep their parsed frames instead, unless they may carry limits, which are computed from a call's input."""
    if type(command) is not Effects:
        encoded = _encoder.encode(command)
        return encoded, _command_decoder.decode(encoded)
    encoded = _encoder.encode(replace(command, frames=[*map(_logged_fields, command.frames)]))
    for frame in command.frames:
        call = frame.resolved
        if type(frame) is not ParsedFrame or (call is not None and (call.flow or call.start or call.event)):
            return encoded, _command_decoder.decode(encoded)
    return encoded, command


def join_batch(now_ms: int, encoded: list[bytes], version: int = FORMAT_VERSION) -> bytes:
    """Return the same bytes as `encode_batch`, from commands that are already encoded."""
    head = _encoder.encode((version, now_ms, (None,) * len(encoded)))  # Each None takes one byte.
    return b"".join((head[: len(head) - len(encoded)], *encoded))

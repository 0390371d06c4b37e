"""Codecs for tests, and a plaintext that must not appear in what is stored."""

from __future__ import annotations

import os

from holdfast.testing import Engine

SECRET = "attack at dawn"


class Scrambled:
    """A codec whose output differs on each call, like a real cipher's."""

    def encode(self, data: bytes) -> bytes:
        mask = os.urandom(1)[0] | 1  # with 0 it would change nothing
        return bytes([mask, *(byte ^ mask for byte in data)])

    def decode(self, data: bytes) -> bytes:
        return bytes(byte ^ data[0] for byte in data[1:])


class Tripling:
    """A codec that enlarges each value."""

    def encode(self, data: bytes) -> bytes:
        return data * 3

    def decode(self, data: bytes) -> bytes:
        return data[: len(data) // 3]


def stored_bytes(engine: Engine) -> bytes:
    """Return all that the engine's node has written."""
    disk = engine._driver.disk
    return b"".join(disk.content(path) for path in disk.paths())

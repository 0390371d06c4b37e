"""Zstandard compression of values in a partition's LMDB file.

Compression is local to a file: `apply` and the hash that compares replicas see only the decompressed rows, so replicas
may use different builds of the library.
"""

from __future__ import annotations

import zstandard

PLAIN_BYTES_MAX = 1024 * 1024
"""Nothing larger is compressed in one piece, which bounds the memory and time of a decompression."""
MAGIC = b"\x28\xb5\x2f\xfd"
"""The first bytes of every compressed value."""
_HAS_BATCHES = "multi_compress_to_buffer" in zstandard.backend_features  # Builds for a system's libzstd lack it.


class InvalidCompression(Exception):
    """The bytes are not the result of `Compressor.compress`."""


class Compressor:
    """Compresses and decompresses values. Only one thread may use it at a time."""

    def __init__(self, level: int) -> None:
        self._compressor = zstandard.ZstdCompressor(level=level)
        self._decompressor = zstandard.ZstdDecompressor()

    def compress(self, plain: bytes | memoryview) -> bytes:
        assert len(plain) <= PLAIN_BYTES_MAX, "it could not be read again"
        return self._compressor.compress(plain)

    def compress_all(self, plain: list[bytes]) -> list[bytes]:
        """Compress each value. One call for all halves the cost, because each call must wait for the GIL again."""
        if not plain or not _HAS_BATCHES:
            return [self.compress(value) for value in plain]
        assert max(map(len, plain)) <= PLAIN_BYTES_MAX, "it could not be read again"
        compressed = self._compressor.multi_compress_to_buffer(plain)  # type: ignore[arg-type]  # It takes any list.
        return [compressed[index].tobytes() for index in range(len(plain))]

    def decompress(self, compressed: bytes) -> bytes:
        """Return the plain bytes. Raises InvalidCompression, before allocating more than PLAIN_BYTES_MAX."""
        try:
            size = zstandard.frame_content_size(compressed)
            if not 0 <= size <= PLAIN_BYTES_MAX:
                raise InvalidCompression(f"a compressed value states a size of {size} bytes")
            return self._decompressor.decompress(compressed)
        except zstandard.ZstdError as error:
            raise InvalidCompression(f"a value can't be decompressed: {error}") from error

"""Small files in which a script tells its next start what the node can't know."""

from __future__ import annotations

from pathlib import Path

from holdfast._sdk_logger import SdkLogger
from holdfast.codec import PLAINTEXT, Codec, CodecFailed, decode, encode
from holdfast_proto.system.disk_sync import sync_path

logger = SdkLogger()


class Notes:
    """A directory with a file for each note. Its methods raise OSError.

    The codec encodes the contents, because even a checksum gives away an argument that has few possible values.
    """

    def __init__(self, path: Path, codec: Codec | None) -> None:
        self._path = path
        self._codec = codec or PLAINTEXT
        for directory in (path.parent, path):
            if not directory.is_dir():
                directory.mkdir(mode=0o700)
                sync_path(directory.parent)

    def read_all(self) -> dict[str, bytes]:
        """Return the notes by name. One that a crash has cut off while it was written may be incomplete."""
        notes: dict[str, bytes] = {}
        for file in self._path.iterdir():
            try:
                notes[file.name] = decode(self._codec, file.read_bytes())
            except CodecFailed as error:
                logger.warning("%s is ignored: %s", file, error)
        return notes

    def write(self, name: str, content: bytes) -> None:
        """Write a note, which survives the end of the process. Raises CodecFailed too."""
        (self._path / name).write_bytes(encode(self._codec, content))

    def sync(self, name: str) -> None:
        """Let a note survive a loss of power too."""
        sync_path(self._path / name)
        sync_path(self._path)

    def rename(self, name: str, new_name: str) -> None:
        (self._path / name).rename(self._path / new_name)

    def remove(self, name: str) -> None:
        (self._path / name).unlink(missing_ok=True)

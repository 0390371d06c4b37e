"""Turns an uploaded recording into an MP3. Both files stay in the blob store, so any worker can take the next step."""

from __future__ import annotations

import logging
import shutil
import subprocess

from holdfast import Blob, TerminalError

FORMATS = "wav,aiff,flac,ogg,mp3,mov"
"""ffmpeg also reads playlists, with which an upload could make it publish other files of the worker."""


def transcode(upload: Blob) -> Blob:
    """Return a temporary blob. Holdfast deletes it, whether the episode is published, rejected or killed."""
    with upload.path() as recording:
        if not (shutil.which("ffmpeg") and shutil.which("ffprobe")):
            logging.getLogger(__name__).warning("ffmpeg is not installed, so %s keeps its format", upload.name)
            return Blob.put(recording)
        source = ["-v", "error", "-format_whitelist", FORMATS, "-i", str(recording)]
        probe = subprocess.run(
            ["ffprobe", *source, "-select_streams", "a", "-show_streams"], capture_output=True, check=False
        )
        if probe.returncode in (0, 1) and not probe.stdout:  # Any other failure, such as a kill, is worth a retry.
            raise TerminalError(f"{upload.name} is not a recording in one of the formats {FORMATS}", code=422)
        mp3 = recording.with_suffix(".out.mp3")  # It is removed with the local copy.
        subprocess.run(["ffmpeg", "-nostdin", *source, "-vn", "-b:a", "192k", mp3], capture_output=True, check=True)
        return Blob.put(mp3)

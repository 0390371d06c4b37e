"""Prepares stdout and stderr for characters that their encoding lacks, and recognises a closed pipe.

On Windows a console has all of them, but a pipe or a file gets the machine's code page, such as cp1252.
"""

from __future__ import annotations

import codecs
import errno
import io
import sys

from holdfast_proto.system.platforms import has_code_page

_STAND_INS = {"→": "->", "─": "-", "…": "...", "✗": "x", "‖": "=", "◀": "<", "●": "*", "○": "o"}
"""For the marks that the commands draw with."""
_WITH_STAND_INS = "holdfast-stand-ins"


def escape_missing_characters() -> None:
    codecs.register_error(_WITH_STAND_INS, _stand_in)
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper):
            stream.reconfigure(errors=_WITH_STAND_INS if has_code_page(stream) else "backslashreplace")


def is_closed_pipe(error: Exception) -> bool:
    """Return whether the error means that the reader of the output has left."""
    if not isinstance(error, OSError):
        return False
    if sys.platform == "win32" and error.errno == errno.EINVAL:  # Windows has only this general code for it.
        try:
            sys.stdout.flush()
        except OSError:
            return True
    return error.errno == errno.EPIPE


def _stand_in(error: UnicodeError) -> tuple[str, int]:
    assert isinstance(error, UnicodeEncodeError), "the streams are only written"
    missing = error.object[error.start : error.end]
    return "".join(_STAND_INS.get(each) or ascii(each)[1:-1] for each in missing), error.end

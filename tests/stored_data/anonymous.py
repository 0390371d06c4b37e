"""Keeps this machine's name and folders out of journals, which store the place and the traceback of a failure.

A recording's processes run this as a part of their ``sitecustomize``.
"""

import _imp
import os
import socket
import traceback
from importlib.machinery import SourceFileLoader

_format, _get_code = traceback.StackSummary.format_frame_summary, SourceFileLoader.get_code


def _format_without_folder(stack, frame, **options):
    return _format(stack, frame, **options).replace(frame.filename, os.path.basename(frame.filename))


def _get_code_with_relative_path(loader, name):
    code = _get_code(loader, name)
    if name.startswith("tests."):  # The SDK recognizes its own frames by their absolute paths.
        _imp._fix_co_filename(code, os.path.relpath(code.co_filename))
    return code


socket.gethostname = lambda: "recorder"
traceback.StackSummary.format_frame_summary = _format_without_folder
SourceFileLoader.get_code = _get_code_with_relative_path

"""Parses the app's source code."""

from __future__ import annotations

import ast
import gc


def parse(source: str | bytes) -> ast.Module:
    """Return the syntax tree, like `ast.parse`.

    Early releases of Python 3.11 share one counter between all parses. They raise SystemError if the garbage collector
    runs a finalizer during a parse, and that finalizer or another thread parses too, as logging a traceback does
    (python/cpython#106905). Without the collector, nothing can run during the second try.
    """
    try:
        return ast.parse(source)
    except SystemError:
        was_enabled = gc.isenabled()
        gc.disable()
        try:
            return ast.parse(source)
        finally:
            if was_enabled:
                gc.enable()

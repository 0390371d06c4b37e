"""The ``holdfast`` command line.

Commands that contact a node are ordinary clients of its gRPC interface. Heavy modules (gRPC, rich, the node) are
imported inside functions, so that help and usage errors appear without delay.

Commands and their helpers report errors by raising `CommandFailed`, which carries the exit code: 1 the operation
failed, 2 wrong usage, 3 not found, 4 the node can't be reached or is not ready.
"""

import sys
from importlib.util import find_spec

# This check precedes the first import of the SDK's files. A directory that only holds cached bytecode has no origin.
if (_spec := find_spec("holdfast_proto")) is None or _spec.origin is None:
    sys.exit(
        "holdfast: files of holdfast-server are missing; uninstalling holdfast-sdk or holdfast removes the files that "
        "they share with it. Run pip install --force-reinstall --no-deps . in a clone of Holdfast"
    )

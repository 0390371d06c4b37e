"""The wire formats: .proto files with their generated stubs, framing, HTTP/2, identifiers, and invocation filters.

The server packages and the SDK share this package, which imports nothing from either. Its subjects are in the folders.
A module lies outside them only if the build, a deployment file, a warning filter or stored data names it.
"""

import os
import warnings

from holdfast_proto.installation import find_conflict

# Every part of Holdfast imports this package first, so the warning precedes any error that the conflict causes.
if _conflict := find_conflict(os.path.dirname(os.path.dirname(__file__))):
    warnings.warn(_conflict, RuntimeWarning, stacklevel=1)

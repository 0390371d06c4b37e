"""`make lint` names the files that may have grown past one job."""

import warnings

from tests.repository.sources import ROOT, tracked_files

LINES_MAX = 800


def test_long_files_cause_a_warning():
    """This is not a failure, since a file with a single job may need the space."""
    for path in tracked_files(".py"):
        if "_pb2" not in path.name and (lines := len(path.read_text().splitlines())) > LINES_MAX:
            warnings.warn(f"{path.relative_to(ROOT)} has {lines} lines; consider splitting it", stacklevel=1)

"""Django finds the class of an error that a release up to 0.10.0 has stored under its former module."""

import subprocess
import sys

from tests.waiting import SECONDS_MAX

STORED_PATHS = (
    "holdfast_proto.identifiers.MalformedIdentifier",
    "holdfast_proto.invocation_filter.InvalidFilter",
    "holdfast_proto.namespaces.BadNamespace",
    "holdfast_proto.quantity.BadQuantity",
    "holdfast_proto.text.Unreadable",
    "builtins.KeyError",
)
SCRIPT = """
import sys
import django
from django.conf import settings
settings.configure(INSTALLED_APPS=["holdfast.django"])
django.setup()
from holdfast.django.tasks.results import _error_of
print(*(_error_of(path, "").exception_class.__name__ for path in sys.argv[1:]))
"""


def test_each_stored_path_leads_to_its_class() -> None:
    found = subprocess.check_output([sys.executable, "-c", SCRIPT, *STORED_PATHS], text=True, timeout=SECONDS_MAX)
    assert found.split() == [path.rpartition(".")[2] for path in STORED_PATHS]

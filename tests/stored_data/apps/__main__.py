"""Serves the apps of the formats in its arguments, as ``HOLDFAST_BIND`` or ``HOLDFAST_CONNECT`` says."""

import sys
from importlib import import_module

from holdfast import serve
from tests.stored_data.apps.ledger import remote

apps = [import_module(f"tests.stored_data.apps.format_{number}") for number in sys.argv[2:]]
services = [each for app in apps for each in app.SERVICES] + [remote] * (sys.argv[1] == "with-remote")
serve(services, interceptors=[each for app in apps for each in getattr(app, "INTERCEPTORS", ())])

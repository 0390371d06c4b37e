"""Serves the ``SERVICES`` of the modules that its arguments name, on the SDK of any release that has their features."""

import gc
import sys
from importlib import import_module

from holdfast import serve

if __name__ == "__main__":
    gc.disable()  # The frameworks are imported faster without collections.
    services = [service for name in sys.argv[1:] for service in import_module(name).SERVICES]
    gc.freeze()
    gc.enable()
    serve(services)

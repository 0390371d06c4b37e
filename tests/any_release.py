"""Imports internal modules for the test programs that also run with the code of an earlier release."""

try:
    from holdfast_proto.journal import framing
    from holdfast_proto.names import identifiers
except ModuleNotFoundError:  # Up to 0.9.0, the package has no such folders.
    from holdfast_proto import framing, identifiers

__all__ = ["framing", "identifiers"]

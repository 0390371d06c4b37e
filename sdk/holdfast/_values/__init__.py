"""The conversion of values, errors and names to and from bytes, shared by handlers and clients."""

"""The wire formats: .proto files with their generated stubs, framing, HTTP/2, and the text forms of identifiers.

The server packages and the SDK share this package, which imports nothing from either.
"""

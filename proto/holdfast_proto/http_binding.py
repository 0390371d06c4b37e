"""The names by which a node and Holdfast's own SDK recognise each other over HTTP; see docs/endpoint-protocol.md.

A node first *discovers* the app's services, and then sends one request per attempt.
"""

MANIFEST_TYPE = b"application/vnd.holdfast.manifest.v1+proto"
"""The content type of a DiscoverResponse. An app that responds with it receives the frames of a session's stream."""
INVOCATION_TYPE = b"application/vnd.holdfast.invocation.v1"
"""The content type of an attempt's request and response."""
MODE_HEADER = b"x-holdfast-mode"
"""In a discovery response, the mode that the app offers. In an attempt's request, the mode that the node uses."""
BIDIRECTIONAL, REQUEST_RESPONSE = b"bidirectional", b"request-response"
LOG_LEVEL_HEADER = b"x-holdfast-log-level"
"""In an attempt's request, the value of `Hello.log_level`."""
TOKEN_HEADER = b"x-restate-jwt-v1"
"""The header with the signed token that identifies the cluster."""
PUBLIC_KEY_PREFIX = "publickeyv1_"
BASE58_ALPHABET = "123456789ABCDEFGHJKLMNPQRSTUVWXYZabcdefghijkmnopqrstuvwxyz"

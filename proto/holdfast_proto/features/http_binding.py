"""The names by which a node and Holdfast's own SDK recognise each other over HTTP.

See docs/internals/endpoint-protocol.md.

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
PROCESS_HEADER = b"x-holdfast-process"
"""In an attempt's response, the id of the process, if that answers requests to `THREADS_PATH`. Such a request names the
process that it is for, and that process repeats the header in its response."""
RESPOND_HEADER, AT_ONCE = b"x-holdfast-respond", b"at-once"
"""In the request of an attempt that holds permits. Its response starts before its first frames, which may be held back
while a step runs, so that the node knows the process if the invocation is killed."""
PROCESS_ID_BYTES_MAX = 64
THREADS_PATH = "/threads"
"""The route that takes a WatchThreads message."""
THREADS_ENDED, THREADS_RUN, OTHER_PROCESS = 200, 202, 409
"""The statuses of that route."""
TOKEN_HEADER = b"x-restate-jwt-v1"
"""The header with the signed token that identifies the cluster."""
PUBLIC_KEY_PREFIX = "publickeyv1_"
BASE58_ALPHABET = "123456789ABCDEFGHJKLMNPQRSTUVWXYZabcdefghijkmnopqrstuvwxyz"

"""Errors of ingress clients. A failed invocation raises none of these, but a `TerminalError`.

====================  =====================================================================================
IngressError          the node refused the request; nothing was started. ``code`` is an HTTP status: 400 not
                      understood, 401 or 403 not allowed for this token, 404 no such service, handler or
                      invocation, 409 not possible in the invocation's status, as when a send's key names failed
                      work, 412 the cluster was restored while a producer ran, 413 too large, 422 idempotency key
                      or offset used with another body, 470 no result yet, 501 a node runs an earlier release
InputRefused          400: an invalid input for ``debounce`` or ``cancel_running``; also a TerminalError
Unavailable           503: no node responds, or it is not ready, and retries did not succeed in time; 429: the
                      service was overloaded until the timeout, and nothing was started
CallTimeout           504: no result within the timeout; the invocation, if it was started, continues
InvocationPaused      424: under `Embedded`, a failure has paused the work that the caller waits for
====================  =====================================================================================
"""

from __future__ import annotations

from holdfast.errors import TerminalError
from holdfast_proto.features.refusals import WORK_PAUSED


class IngressError(Exception):
    """The node refused a request. ``code`` is an HTTP status, and ``invocation_id`` is set if there is an invocation to
    attach to.
    """

    def __init__(self, message: str, code: int, invocation_id: str | None = None) -> None:
        super().__init__(message)
        self.message = message
        self.code = code
        self.invocation_id = invocation_id
        self.may_have_started = code not in range(400, 500)
        """For a call or send, false if it has certainly started nothing."""
        self.resume_after: int | None = None
        """If `Client.ingest` has sent other content at a known offset, the last offset of the earlier sequence."""
        # For the server's own readers of Kafka and databases; see `holdfast_proto.features.refusals`.
        self.reason = ""
        self.offset: int | None = None

    def __reduce__(self) -> tuple[object, ...]:
        return type(self), (self.message, self.code, self.invocation_id)


class InputRefused(IngressError, TerminalError):
    """The node refused an invalid input before the call could supersede another. Any other handler fails such a call
    itself, so this is also a `TerminalError`.
    """


class Unavailable(IngressError):
    """No node responded, or none was ready. The request may still take effect, unless the message states that nothing
    was started. With an idempotency key it is safe to retry.
    """

    def __init__(self, message: str, code: int = 503, invocation_id: str | None = None) -> None:
        super().__init__(message, code, invocation_id)


class CallTimeout(IngressError, TimeoutError):
    """No result arrived within the timeout; the invocation, if it was started, continues. This is also a
    `TimeoutError`.
    """

    def __init__(self, message: str, code: int = 504, invocation_id: str | None = None) -> None:
        super().__init__(message, code, invocation_id)


class InvocationPaused(IngressError):
    """Under `Embedded`, a failure has paused the awaited invocation, or work that it waits for. The error's cause shows
    the original traceback. The work continues at the program's next start.

    ``call``, ``attach``, ``result`` and streams raise it. Holdfast does not wait for retries if the code can't run the
    invocation at all. For example, the code may not match the recorded steps, or it may call a service that you did not
    pass to ``Embedded``.

    The script also gets ``InvocationPaused`` if its handler is stuck behind another paused invocation. For example, a
    handler that it has called may be paused, or a paused invocation may hold the virtual object or the limit that it
    needs. Holdfast first lets your handler's other steps and calls finish. It also waits for timers that are due within
    ten minutes, so that your handler can catch its own timeout.
    """

    def __init__(self, message: str, code: int = WORK_PAUSED, invocation_id: str | None = None) -> None:
        super().__init__(message, code, invocation_id)

"""Which identity a client's next attempt carries after each sequence of failures. No node takes part."""

from __future__ import annotations

from itertools import product

import pytest

from holdfast._client.submission import AttemptFailed, Identities, Next, Placement, Submission
from holdfast.ingress_errors import IngressError, Unavailable
from holdfast_proto import ingress_pb2 as pb

SUGGESTED = b"proposed"
REFUSALS = {"overloaded": 429, "without a leader": 503, "misplaced": 307}
FAILURES = ("lost", "unreachable", *REFUSALS)


def failure(kind: str) -> AttemptFailed:
    if kind in REFUSALS:
        error = IngressError(kind, REFUSALS[kind])
        return AttemptFailed(error, is_refusal=True, may_have_started=False, partition_key=SUGGESTED)
    return AttemptFailed(Unavailable(kind), is_refusal=False, may_have_started=kind == "lost")


def new_submission() -> Submission:
    request = pb.InvokeRequest(refuses_failed_key=True)
    request.target.service = "bank"
    return Submission(request, Identities(), Placement())


@pytest.mark.parametrize("second", FAILURES)
def test_after_a_lost_attempt_no_failure_changes_the_identity(second: str) -> None:
    for later in product(FAILURES, repeat=2):
        submission = new_submission()
        first = submission.next_attempt().identity
        for kind in ("lost", second, *later):
            assert submission.after(failure(kind)) is not Next.GIVE_UP
            identity = submission.next_attempt().identity
            assert (identity.token, identity.partition_key) == (first.token, first.partition_key), later
            assert identity.age_ms > 0
        assert isinstance(submission.reported(failure("overloaded").error), Unavailable), "it may have started"


@pytest.mark.parametrize("kind", REFUSALS)
def test_a_call_that_was_only_refused_starts_afresh_where_the_node_suggests(kind: str) -> None:
    submission, refused = new_submission(), failure(kind)
    first = submission.next_attempt().identity
    submission.after(refused)
    identity = submission.next_attempt().identity
    assert identity.token != first.token
    assert (identity.partition_key, identity.age_ms) == (SUGGESTED, 0)
    assert submission.reported(refused.error) is refused.error


def test_a_refusal_without_a_suggested_key_is_reported_as_it_is() -> None:
    """A node's guards refuse a request before it has chosen a key."""
    submission, error = new_submission(), IngressError("the namespace is malformed", 400)
    submission.next_attempt()
    refused = AttemptFailed(error, is_refusal=True, may_have_started=False)
    assert submission.after(refused) is Next.GIVE_UP
    assert submission.reported(refused.error) is error


@pytest.mark.parametrize("kind", FAILURES)
def test_a_send_that_may_have_arrived_is_not_refused_for_a_later_failure(kind: str) -> None:
    submission = new_submission()
    assert submission.next_attempt().refuses_failed_key
    submission.after(failure(kind))
    assert submission.next_attempt().refuses_failed_key == (kind != "lost")

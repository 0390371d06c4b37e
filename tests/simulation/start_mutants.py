"""Bugs that lose no call, but start calls at the wrong time. The comparison with the reference queue must find them."""

from __future__ import annotations

from tests.simulation.mutant import Tests, mutant

PROCESSOR = "holdfast_partition_processor"
REFERENCE = Tests("tests/simulation/starts/test_scripts.py")

START_MUTANTS = (
    mutant(
        "busy-worker-saves-up-starts",
        "a call starts with a rate's grant of any age",
        f"{PROCESSOR}.invoker.queue.renewals",
        " > GRANT_VALID_MS\n",
        ' > float("inf")\n',
        REFERENCE,
    ),
    mutant(
        "absent-worker-uses-up-starts",
        "a start that reached no app is not refunded to its rate",
        f"{PROCESSOR}.machine.limits.reservations",
        "            return_grant(context, grant)\n",
        "",
        REFERENCE,
    ),
    mutant(
        "newcomer-passes-stored-calls",
        "a new call takes a free place in the head although older calls of its key are stored",
        f"{PROCESSOR}.invoker.queue.stored_queues",
        "if not spilled and head.queued[key] < ",
        "if head.queued[key] + spilled < ",
        REFERENCE,
    ),
    mutant(
        "priority-within-one-node",
        "a worker invites the nodes in turn, whatever their priorities",
        "holdfast._serving.sessions.invitations",
        "if queue.counts and len(self._priorities[service]) > 1:",
        "if False:",
        REFERENCE,
    ),
    mutant(
        "promotion-lost-with-its-grant",
        "a call that returns to a rate's queue loses its promotion, so low priorities starve",
        f"{PROCESSOR}.model.limits.flow",
        "own if grant is None else min(own, grant.priority)",
        "own",
        REFERENCE,
    ),
    mutant(
        "fairness-key-keeps-its-turn",
        "a fairness key stays first until it has no calls",
        f"{PROCESSOR}.invoker.queue.fair_queue",
        "            by_key[key] = group\n",
        "            by_key[key] = group\n            by_key.move_to_end(key, last=False)\n",
        REFERENCE,
    ),
)

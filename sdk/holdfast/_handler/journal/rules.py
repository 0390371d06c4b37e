"""The versions of the SDK's behaviour that replay depends on, and how a journal records its version.

A handler's commands depend on how the SDK delivers cancellations and signals, so an invocation must keep the *rules*
under which it began. The journal's first command carries their number in an extra field (`IssuedAt.rules`). A journal
has no commands in a new invocation, after a checkpoint, and after a restart from the input. It then gets the current
rules, unless the node allows only earlier ones (`Open.rules`), so that the app can still go back to the previous SDK.
"""

from __future__ import annotations

from functools import lru_cache

from holdfast_proto.protocol_pb2 import IssuedAt

FUTURE_RULES = 0
"""A cancellation fails the awaited futures, a saga waits only for steps, and a signal goes to the oldest future."""
TASK_RULES = 1
"""A cancellation cancels the handler's task, a saga waits for all that it began, and a signal goes to a future that
is read."""
REFERENCE_RULES = 2
"""References that a restore would give to other items of a batch are refused."""
GRACE_RULES = 2
"""A repeated cancellation ends a saga's wait for its steps only after `sagas.stop.GRACE_MS`."""
VALUE_RULES = 3
"""Rows carry their relationships, and values that an open type would change are refused; see `_values.open_types`."""
AGENT_RULES = 3
"""Agents record values with their classes, and a graph has steps that validate its state and that run the calls of a
wrapped ``ToolNode``. Adapters don't import this file, so they have this number as
`agents._recording.values.AGENT_RULES`."""
VARIABLE_RULES = 3
"""A task without context variables keeps those that it sets after a signal or an event."""
CANCELLED_SAGA_RULES = 3
"""A saga that a cancellation has reached can neither commit nor succeed, nor can one for which it is queued."""
STEP_REFERENCE_RULES = 3
"""A step draws values of its own, instead of taking the handler's next ones; see `steps.references`."""
CONVERSION_RULES = 4
"""A value that an open type changes is converted with a warning, instead of being refused."""
PLAIN_INPUT_RULES = 4
"""A parameter that is no model does not get the members that a Python caller has added; see `attempt.callers`."""
CLASS_RULES = 4
"""A step's result that JSON would not restore is recorded with its classes; see `steps.result_format`. Agents have this
number as `agents._recording.values.CLASS_RULES`."""
READING_RULES = 4
"""The first reading of a received value is recorded, see `readings`; and state of ``bytes | None`` is not base64."""
CALLEE_RULES = 4
"""A saga marks its calls, and a marked callee that fails stops its work before it ends; see `sagas.callee`."""
DIRECT_CALL_RULES = 4
"""Each direct call of a transaction step stores a digest for each of its arguments; see `_transactions.calls`."""
SIZE_RULES = 4
"""Errors about size name their guide, and a conversation reads its history in pages; see `agents._conversation`."""
PLACEHOLDER_RULES = 5
"""A part of a step's result that can't be recorded is replaced with a placeholder, instead of failing the step."""
SIZE_ADVICE_RULES = 5
"""Errors about size name ``Blob``. `agents._conversation` has this number too."""
TABLE_RULES = 5
"""Agents record tables, arrays and whatever else a step may return. `agents._recording.values` has this number too."""
HISTORY_RULES = 5
"""A graph saves the thread of a failed or cancelled run, and a conversation keeps an agent's changes to its history.
Agents have this number as `agents._turns.revisions.HISTORY_RULES`."""
ENDING_RULES = 5
"""A failed agent keeps its finished calls, and its error hooks get no cancellation; see `agents._calls.failures`."""
DETAIL_RULES = 5
"""The OpenAI Agents SDK gets a tool's usage, a session's window, and all events; see `agents.openai_agents._run`."""
SCRATCH_RULES = 5
"""A node that allows these rules records claims on scratch folders, also in journals with earlier rules."""
FAILING_JOB_RULES = 6
"""An exception fails a job, unless retries were asked for. Earlier nodes don't report who has asked."""
TEXT_RULES = 6
"""A text file for an agent gets plain line ends, and UTF-16 must be declared. `agents._files` has this number too."""
LARGE_VALUE_RULES = 6
"""Items of a list that exceed one command take several, and an oversized event or attribute raises 413, not 400."""
LONG_HOLD_NAME_RULES = 6
"""The limit of a hold may have a name of any length."""
UNLIMITED_WAITS_RULES = 6
"""An invocation may have any number of open waits for one key of an event."""
ARGUMENT_RULES = 6
"""A step's mark, and its references, cover the small arguments beside a large one; see `sameness.marks`."""
UNKNOWN_RULES = 6
"""`OutcomeUnknown` is no TerminalError. An at-most-once step raises it for any unforeseen failure."""
WORKFLOW_RUN_RULES = 6
"""A call or a send says whether it starts a workflow's run."""
NESTING_RULES = 6
"""An inner saga passes its undos to the outer one by default, and they keep their place in the order of undos."""
MISTAKE_RULES = 6
"""A handler that is visibly wrong is stopped; see `mistakes`. Its end closes its generators, and reports the failed
undo of a saga that it leaves."""
STOP_RULES = 6
"""A cancellation is raised once the open steps and calls have ended, and after their successes; see `step_stop`."""
CLEANUP_RULES = 6
"""A cancelled handler can begin work only as cleanup; see `cleanup_only`."""
GIVING_UP_RULES = 6
"""Cancelling the future of a call cancels the callee, and cancelling that of a step interrupts its coroutine."""
VALIDATION_RULES = 6
"""An update that has to wait for its turn meets its validator before that too; see `features.updates`."""
CODED_ERROR_RULES = 6
"""A codec also encodes the messages of errors; see `attempt.coded_errors`."""
SET_ASIDE_RULES = 6
"""A signal, an answer, an event or a promise's value that does not fit its type is set aside; see `messages`."""
LOSSLESS_RULES = 6
"""Keys and time zones survive; see `_values.notes`. What else an open type converts is recorded or refused."""
FIT_RULES = 6
"""An input is read only as its declaration says, and without losing a field; see `attempt.fit`."""
SEAL_RULES = 6
"""A keyed call under a codec has a seal, and fails if its result comes with another; see `_calls.repeated_keys`."""
CODE_DIGEST_RULES = 6
"""The nodes store which code waits for a signal, whatever the rules of the invocation; see `code_digest`."""
LATE_CHANGE_RULES = 6
"""A failed agent waits for the steps that may change its ``deps``. `_shared_data.late_changes` has this number too."""
CURRENT_RULES = 6


@lru_cache(maxsize=CURRENT_RULES + 1)
def rules_field(rules: int) -> bytes:
    """Return what the first command of a new journal ends with."""
    return IssuedAt(rules=rules).SerializeToString()


RULES_FIELD = rules_field(CURRENT_RULES)


def rules_of(first_command: bytes) -> int:
    """Return the rules of the journal that starts with this command. Raises DecodeError."""
    return IssuedAt.FromString(first_command).rules

"""The levels of `Open.features` from which a node supports each extension of the protocol; see endpoint.proto."""

from holdfast._calls.wire import UNTIL_UPGRADED as UNTIL_UPGRADED

THREAD_REPORT_FEATURES = 2
"""From this level on, a node accepts `StepLimit.thread_runs`."""
ACK_FEATURES = 3
"""From this level on, a node can acknowledge a step's result instead of sending it back."""
STEP_EXTENSION_FEATURES = 4
"""From this level on, a node can store a step's start, progress, weight and details."""
LIST_FEATURES = 4
"""From this level on, a node knows the commands for lists."""
HAND_BACK_FEATURES = 5
"""From this level on, a node queues an attempt again that the app hands back."""
RUNNING_FEATURES = 5
"""From this level on, a node accepts Running."""
WITHDRAWAL_FEATURES = 5
"""From this level on, a node accepts `StepStart.withdrawn`."""
BARRIER_FEATURES = 5
"""From this level on, a node answers a barrier."""
DEADLINE_FEATURES = 5
"""From this level on, a node enforces the deadlines of calls."""
HOLD_FEATURES = 5
"""From this level on, a node knows the commands that acquire and release a permit."""
EVENT_FEATURES = 5
"""From this level on, a node knows the commands for events."""
RERUN_FEATURES = 5
"""From this level on, a node starts a new run of a failed workflow for a call that asks for it."""
WORKFLOW_SIGNAL_FEATURES = 5
"""From this level on, a node accepts SignalWorkflow."""
NAMED_REFERENCE_FEATURES = 5
"""From this level on, a node sends `Open.name_seed`."""
IDLE_TIMER_FEATURES = 7
"""From this level on, a node knows `AwaitingOn.idle_timers`. An earlier one would take it for a heartbeat."""

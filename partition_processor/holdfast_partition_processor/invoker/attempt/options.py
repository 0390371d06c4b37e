"""The settings of an invoker, the part of a partition's leader that runs attempts of handlers at their endpoints."""

from __future__ import annotations

import msgspec

from holdfast_proto.journal.framing import JOURNAL_BYTES_DEFAULT, PROTOCOL_VERSION_MAX


class InvokerOptions(msgspec.Struct, frozen=True):
    concurrent_attempts_max: int = 1_000  # The slots of one partition leader. Further attempts are queued.
    head_calls_max: int = 1_000  # The part of a queue that is in memory. Half of it must outlast a commit.
    eager_state_bytes_max: int = 1024 * 1024  # State sent with the start of an attempt; the rest is read on demand.
    journal_bytes_max: int = JOURNAL_BYTES_DEFAULT
    tick_seconds: float = 1.0  # The interval at which the timeouts of all attempts are checked.
    hold_seconds: float = 0.05  # The delay before a command that the log refused is submitted again.
    run_hold_seconds: float = 0.025  # The interval of `HeldRuns`; 0 disables holding.
    protocol_max: int = PROTOCOL_VERSION_MAX  # The highest version that new invocations use with HTTP endpoints.

"""The limits and intervals of an invoker."""

from __future__ import annotations

import msgspec

from holdfast_proto.framing import PROTOCOL_VERSION_MAX


class InvokerOptions(msgspec.Struct, frozen=True):
    concurrent_attempts_max: int = 1_000  # per partition leader; more wait their turn
    eager_state_bytes_max: int = 1024 * 1024  # state sent with the start of an attempt; the rest is read on demand
    journal_bytes_max: int = 512 * 1024 * 1024  # of one invocation; it is read into memory for each attempt
    tick_seconds: float = 1.0  # timeouts of attempts are looked at this often, all in one go
    hold_seconds: float = 0.05  # until the log is asked again after it refused
    run_hold_seconds: float = 0.025  # the interval of `HeldRuns`; 0: Run commands are not held
    protocol_max: int = PROTOCOL_VERSION_MAX  # that new invocations speak with endpoints over HTTP

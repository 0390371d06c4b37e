"""Runs a command that exits when its parent does. The arguments of this module are ``PARENT_PID COMMAND...``.

`holdfast dev` may be killed without a chance to clean up, and an orphaned app would continue to occupy its address.
Linux can send a signal when the parent dies, and that setting survives `exec`.

A command that starts its own children, as npm does, would leave them behind. With ``--group`` before the command, this
process stays alive as a supervisor and kills the whole process group.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Sequence

PR_SET_PDEATHSIG = 1


def tied_to_this_process(command: Sequence[str], *, with_group: bool = False) -> list[str]:
    """Return a command line that runs ``command`` through this module, with the calling process as its parent."""
    group = ["--group"] if with_group else []
    return [sys.executable, "-m", __name__, str(os.getpid()), *group, *command]


def main() -> None:
    parent, command = int(sys.argv[1]), sys.argv[2:]
    if command[0] == "--group":
        _supervise_group(parent, command[1:])
    signal_on_parent_death(parent, signal.SIGKILL)
    os.execv(command[0], command)


def signal_on_parent_death(parent: int, death_signal: signal.Signals) -> None:
    if sys.platform == "linux":
        import ctypes

        ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, death_signal)
        if os.getppid() != parent:
            sys.exit(1)  # The parent died before the signal was requested.


def _supervise_group(parent: int, command: list[str]) -> None:
    """Run the command and exit as it does. The parent must have made this process the leader of a process group."""
    signal.signal(signal.SIGTERM, signal.SIG_IGN)  # SIGTERM to the group is meant for the app.
    signal.signal(signal.SIGUSR1, lambda *_: os.killpg(0, signal.SIGKILL))
    signal_on_parent_death(parent, signal.SIGUSR1)
    app = subprocess.Popen(command, restore_signals=True, preexec_fn=_restore_sigterm)
    code = app.wait()
    if code < 0:  # Die from the same signal as the app.
        if -code != signal.SIGKILL:  # Its handler can't be set.
            signal.signal(-code, signal.SIG_DFL)
        os.kill(os.getpid(), -code)
    sys.exit(code)


def _restore_sigterm() -> None:
    signal.signal(signal.SIGTERM, signal.SIG_DFL)


if __name__ == "__main__":
    main()

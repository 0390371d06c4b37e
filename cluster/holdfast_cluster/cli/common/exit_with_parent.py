"""Runs a command that ends when its parent does. The arguments of this module are ``PARENT_PID COMMAND...``.

`holdfast dev` may be killed in a way that lets it tidy up nothing; an app that went on alone would keep its address and
answer nobody. Linux can be asked for a signal at the parent's death, and the request survives `exec`.

What starts processes of its own, as npm does, would leave those behind. With ``--group`` before the command this
process stays, and ends all of them.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys

PR_SET_PDEATHSIG = 1


def main() -> None:
    parent, command = int(sys.argv[1]), sys.argv[2:]
    if command[0] == "--group":
        _stay(parent, command[1:])
    _end_with(parent, signal.SIGKILL)
    os.execv(command[0], command)


def _end_with(parent: int, how: signal.Signals) -> None:
    if sys.platform == "linux":
        import ctypes

        ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, how)
        if os.getppid() != parent:
            sys.exit(1)  # it died before the request


def _stay(parent: int, command: list[str]) -> None:
    """Our parent has made us the first of a group."""
    signal.signal(signal.SIGTERM, signal.SIG_IGN)  # it is for the app, which ends then
    signal.signal(signal.SIGUSR1, lambda *_: os.killpg(0, signal.SIGKILL))
    _end_with(parent, signal.SIGUSR1)
    app = subprocess.Popen(command, restore_signals=True, preexec_fn=_heed_sigterm)
    code = app.wait()
    if code < 0:  # as it ended, so do we
        signal.signal(-code, signal.SIG_DFL)
        os.kill(os.getpid(), -code)
    sys.exit(code)


def _heed_sigterm() -> None:
    signal.signal(signal.SIGTERM, signal.SIG_DFL)


if __name__ == "__main__":
    main()

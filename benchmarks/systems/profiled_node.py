"""A node that samples its own stack. Its arguments are a file and then those of `holdfast`.

SIGUSR1 starts a profile, and SIGUSR2 ends it and writes it to the file as JSON; see `harness/profile.py`.

Python runs a signal's handler on the event loop's thread, also if another thread has used the CPU. So each sample is
weighted by the CPU time that this thread has used since the previous one, and other threads are reported as a whole.
"""

from __future__ import annotations

import signal
import sys
import threading
import time
from collections import defaultdict
from pathlib import Path
from types import CodeType, FrameType

import msgspec

from benchmarks.harness.profile import Profile
from holdfast_cluster.cli.main import main

SAMPLE_SECONDS = 0.001


class Sampler:
    def __init__(self, output: Path) -> None:
        self._output = output
        self._stacks = defaultdict[tuple[CodeType, ...], float](float)
        self._threads: dict[threading.Thread, float] = {}
        self._sampled_at = 0.0

    def start(self, *_: object) -> None:
        self._stacks.clear()
        self._threads, self._sampled_at = _thread_seconds(), time.thread_time()
        signal.setitimer(signal.ITIMER_PROF, SAMPLE_SECONDS, SAMPLE_SECONDS)

    def sample(self, _: int, frame: FrameType | None) -> None:
        used = time.thread_time() - self._sampled_at
        if frame is not None and frame.f_lineno == frame.f_code.co_firstlineno:
            frame = frame.f_back  # Signals are noticed on entering a function, so the time is its caller's.
        stack = []
        while frame is not None:
            stack.append(frame.f_code)
            frame = frame.f_back
        self._stacks[tuple(stack)] += used
        self._sampled_at = time.thread_time()

    def stop(self, *_: object) -> None:
        signal.setitimer(signal.ITIMER_PROF, 0)
        threads = [(each.name, used - self._threads.get(each, 0.0)) for each, used in _thread_seconds().items()]
        stacks = [([_name(code) for code in stack], used) for stack, used in self._stacks.copy().items()]
        unfinished = self._output.with_suffix(".tmp")
        unfinished.write_bytes(msgspec.json.encode(Profile(threads, stacks)))
        unfinished.rename(self._output)


def _thread_seconds() -> dict[threading.Thread, float]:
    started = [(each, each.ident) for each in threading.enumerate() if each.ident is not None]
    return {each: time.clock_gettime(time.pthread_getcpuclockid(ident)) for each, ident in started}


def _name(code: CodeType) -> str:
    return f"{'/'.join(Path(code.co_filename).parts[-2:])}:{code.co_qualname}"


if __name__ == "__main__":
    sampler = Sampler(Path(sys.argv.pop(1)))
    signal.signal(signal.SIGUSR1, sampler.start)
    signal.signal(signal.SIGUSR2, sampler.stop)
    signal.signal(signal.SIGPROF, sampler.sample)
    signal.siginterrupt(signal.SIGPROF, False)
    main()

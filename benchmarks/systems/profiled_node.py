"""A node that samples its own stack and counts its messages. Its arguments are a file and then those of `holdfast`.

SIGUSR1 starts a profile, and SIGUSR2 ends it and writes it to the file as JSON; see `harness/profile.py`.

Python runs a signal's handler on the event loop's thread, also if another thread has used the CPU. So each sample is
weighted by the CPU time that this thread has used since the previous one, and other threads are reported as a whole.
"""

from __future__ import annotations

import signal
import sys
import threading
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from types import CodeType, FrameType
from typing import Any

import msgspec

from benchmarks.harness.profile import FLUSH, FROM_APP, FROM_LINK, FROM_LOG, Profile
from holdfast_cluster.cli.main import main
from holdfast_cluster.core.routing.links import Channel
from holdfast_log.network.fragments import Reassembly
from holdfast_log.wal.wal import Wal
from holdfast_proto.fabric_pb2 import Batch
from holdfast_proto.sessions.session import Session

SAMPLE_SECONDS = 0.001


class Sampler:
    def __init__(self, output: Path) -> None:
        self._output = output
        self._stacks = defaultdict[tuple[CodeType, ...], float](float)
        self._threads: dict[threading.Thread, float] = {}
        self._sampled_at = 0.0
        self._events = Counter[str]()
        self._patches = ExitStack()

    @contextmanager
    def _counting(self, owner: type, method: str, describe: Callable[[Any], str]) -> Iterator[None]:
        """Count the calls of a method, by the description of its argument. Outside a profile, that costs nothing."""
        original = getattr(owner, method)

        def counted(instance: object, argument: object) -> object:
            self._events[describe(argument)] += 1
            return original(instance, argument)

        setattr(owner, method, counted)
        yield
        setattr(owner, method, original)

    def start(self, *_: object) -> None:
        self._stacks.clear()
        self._events.clear()
        self._patches.enter_context(self._counting(Reassembly, "receive", _describe))
        self._patches.enter_context(self._counting(Session, "receive", lambda _: FROM_APP))
        self._patches.enter_context(self._counting(Wal, "finish_flush", lambda _: FLUSH))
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
        self._patches.close()
        threads = [(each.name, used - self._threads.get(each, 0.0)) for each, used in _thread_seconds().items()]
        stacks = [([_name(code) for code in stack], used) for stack, used in self._stacks.copy().items()]
        unfinished = self._output.with_suffix(".tmp")
        unfinished.write_bytes(msgspec.json.encode(Profile(threads, stacks, list(self._events.items()))))
        unfinished.rename(self._output)


def _describe(batch: Batch) -> str:
    kinds = set()
    for message in batch.messages:
        kind = str(message.WhichOneof("content"))
        if kind == "link":
            return f"{FROM_LINK}: {Channel(message.group).name.lower()}"
        kinds.add("notice" if kind == "append" and not message.append.runs else kind)
    return f"{FROM_LOG}: {', '.join(sorted(kinds))}" if kinds else f"{FROM_LINK}: keep-alive"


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

import subprocess
import sys
from types import SimpleNamespace

import pytest

from holdfast_proto.system import memory

PROGRAM = """
import resource
from holdfast_proto.system.memory import keep_freed_memory
keep_freed_memory()
faults = lambda: resource.getrusage(resource.RUSAGE_SELF).ru_minflt
def work():
    pieces = [b"x" * size for size in (2_000_000, 2_000_000, 2_000_000, 34_000_000)]
work()
before = faults()
for _ in range(10):
    work()
print(faults() - before)
"""


@pytest.mark.skipif(sys.platform != "linux", reason="glibc's allocator")
def test_memory_for_large_payloads_is_used_again():
    """Without the tuning, each round would cause about 10,000 page faults."""
    faults = subprocess.run([sys.executable, "-c", PROGRAM], capture_output=True, text=True, check=True, env={})
    assert int(faults.stdout) < 5_000


FRAGMENTED = """
import asyncio
from holdfast_proto.system import memory
memory.keep_freed_memory()
memory.RELEASE_INTERVAL_SECONDS = memory.BUSY_RELEASE_INTERVAL_SECONDS = 0
resident = lambda: int(open("/proc/self/statm").read().split()[1])
async def main():
    before = resident()
    pieces = [b"x" * 1_000_000 for _ in range(100)]
    peak = resident()
    del pieces[:-1]
    memory.release_freed_memory_periodically(asyncio.get_running_loop())
    await asyncio.sleep(0.01)
    print((resident() - before) / (peak - before))
asyncio.run(main())
"""


@pytest.mark.skipif(sys.platform != "linux", reason="glibc's allocator")
def test_freed_memory_below_a_live_allocation_goes_back_to_the_kernel():
    kept = subprocess.run([sys.executable, "-c", FRAGMENTED], capture_output=True, text=True, check=True, env={})
    assert float(kept.stdout) < 0.3


IN_THREADS = """
import asyncio, threading
from holdfast_cluster.node.server import tune_interpreter
from holdfast_proto.system import memory
tune_interpreter()
memory.RELEASE_INTERVAL_SECONDS = memory.BUSY_RELEASE_INTERVAL_SECONDS = 0
resident_mib = lambda: int(open("/proc/self/statm").read().split()[1]) // 256
together = threading.Barrier(4)
def work():
    buffer = b"x" * 30_000_000
    together.wait()
async def main():
    before = resident_mib()
    await asyncio.gather(*(asyncio.to_thread(work) for _ in range(4)))
    memory.release_freed_memory_periodically(asyncio.get_running_loop())
    await asyncio.sleep(0.01)
    print(resident_mib() - before)
asyncio.run(main())
"""


@pytest.mark.skipif(sys.platform != "linux", reason="glibc's allocator")
def test_a_node_returns_the_memory_that_its_threads_have_freed():
    kept = subprocess.run([sys.executable, "-c", IN_THREADS], capture_output=True, text=True, check=True, env={})
    assert int(kept.stdout) < 40


IN_CYCLES = """
import asyncio, gc, weakref
from holdfast_proto.system import memory
memory.keep_freed_memory()
memory.RELEASE_INTERVAL_SECONDS, memory.RELEASE_TIME_SHARE_MAX = 0, 1
gc.disable()
class Request:
    def __init__(self, size):
        self.cycle, self.body = self, b"x" * size
async def main():
    memory.collect_garbage_when_heap_grows(asyncio.get_running_loop())
    for size in (1_000_000, 30_000_000):
        request = weakref.ref(Request(size))
        for _ in range(5):
            await asyncio.sleep(0.01)
        print(request() is None)
asyncio.run(main())
"""


@pytest.mark.skipif(sys.platform != "linux", reason="glibc's allocator")
def test_cycles_are_collected_once_they_hold_much_memory():
    collected = subprocess.run([sys.executable, "-c", IN_CYCLES], capture_output=True, text=True, check=True, env={})
    assert collected.stdout.split() == ["False", "True"]


class SteppedLoop:
    """An event loop and a thread clock that a test advances by one timer at a time."""

    def __init__(self):
        self.now = self.cpu_seconds = 0.0

    def time(self):
        return self.now

    def call_later(self, seconds, *call):
        self.timer = seconds, call

    def advance(self, cpu_share):
        seconds, (callback, *args) = self.timer
        self.now += seconds
        self.cpu_seconds += cpu_share * seconds
        callback(*args)


def test_a_busy_process_releases_memory_every_minute_and_at_once_when_it_becomes_idle(monkeypatch):
    loop, released_at = SteppedLoop(), []
    monkeypatch.setattr(memory, "time", SimpleNamespace(thread_time=lambda: loop.cpu_seconds))
    monkeypatch.setattr(memory, "_allocator_function", lambda name: lambda retained: released_at.append(loop.now))
    memory.release_freed_memory_periodically(loop)
    while loop.now < 90:
        loop.advance(cpu_share=0.9)
    loop.advance(cpu_share=0.01)
    assert released_at == [60, 93]

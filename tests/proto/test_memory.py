import subprocess
import sys

import pytest

PROGRAM = """
import resource
from holdfast_proto.memory import keep_freed_memory
keep_freed_memory()
faults = lambda: resource.getrusage(resource.RUSAGE_SELF).ru_minflt
def work():
    pieces = [b"x" * 2_000_000 for _ in range(4)]
work()
before = faults()
for _ in range(50):
    work()
print(faults() - before)
"""


@pytest.mark.skipif(sys.platform != "linux", reason="glibc's allocator")
def test_memory_for_large_payloads_is_used_again():
    """Without the tuning, each round would cause about 2,000 page faults."""
    faults = subprocess.run([sys.executable, "-c", PROGRAM], capture_output=True, text=True, check=True, env={})
    assert int(faults.stdout) < 5_000


FRAGMENTED = """
import asyncio
from holdfast_proto import memory
memory.keep_freed_memory()
memory.RELEASE_INTERVAL_SECONDS = 0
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

"""The storm's check of *progress*: while a healthy quorum exists, every key is served.

Counting responses would not show that: clients keep getting some while most partitions work.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from itertools import count

from benchmarks.harness.client import Client
from holdfast_partition_processor.model.ids import partition_key_of, partition_of

ATTEMPT_SECONDS = 3.0


def key_of_each_partition(service: str, partitions: int) -> list[str]:
    """Return keys of a virtual object, the first in partition 0, and so on."""
    keys: dict[int, str] = {}
    numbers = count()
    while len(keys) < partitions:
        key = f"progress-{next(numbers)}"
        keys.setdefault(partition_of(partition_key_of(service, key), partitions), key)
    return [keys[partition] for partition in range(partitions)]


def check_progress(addresses: Sequence[str], partitions: int, seconds_max: float) -> float:
    """Assert that each partition completes a call of `tests.app` in time, and return how long the slowest took.

    The calls may go through any of these HTTP addresses. Pass a single one to check that node's ingress.
    """
    started = time.monotonic()
    client = Client(addresses, started + seconds_max, ATTEMPT_SECONDS)

    def is_served(key: str) -> bool:
        try:
            return client.request("POST", f"/counter/{key}/add", 1).status == 200
        except TimeoutError:
            return False
        finally:
            client.turn_away()

    with ThreadPoolExecutor(partitions) as threads:
        served = list(threads.map(is_served, key_of_each_partition("counter", partitions)))
    stopped = [partition for partition in range(partitions) if not served[partition]]
    assert not stopped, f"no progress: partitions {stopped} served no call through {addresses} in {seconds_max:.0f} s"
    return time.monotonic() - started

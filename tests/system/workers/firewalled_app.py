"""The worker of `benchmarks.apps.endless` behind a firewall: it reaches only the addresses that it was given."""

import os
from unittest.mock import patch

from benchmarks.apps.endless import endless
from holdfast import serve
from holdfast._serving.worker.dialer import Dialer


async def connect_through_firewall(dialer, target, seconds_max, connect=Dialer.connect):
    if target not in os.environ["HOLDFAST_CONNECT"].split(","):
        raise ConnectionRefusedError
    return await connect(dialer, target, seconds_max)


if __name__ == "__main__":
    with patch.object(Dialer, "connect", connect_through_firewall):
        serve([endless])

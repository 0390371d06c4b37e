"""A node that is killed while it gives a step its result. The value names the moment."""

import asyncio
import os
import signal

from holdfast_cluster.admin.commands import submit_commands
from holdfast_cluster.admin.invocations import step_result
from holdfast_cluster.cli.main import main


async def submit_and_die(partition, commands, *, preceded_by):
    [given] = preceded_by
    if b"between the commands" in given.notification:
        committed = asyncio.Event()
        partition.submit(given, committed.set)
        await committed.wait()
    elif b"before the commit" not in given.notification:
        replies = await submit_commands(partition, commands, preceded_by=preceded_by)
        if b"before the answer" not in given.notification:
            return replies
    os.kill(os.getpid(), signal.SIGKILL)
    raise AssertionError("the process was killed")


if __name__ == "__main__":
    step_result.submit_commands = submit_and_die
    main()

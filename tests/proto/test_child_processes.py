"""What supervisors share, with real children."""

import asyncio
import signal
import socket
import subprocess

import pytest

from holdfast_proto.system.child_processes import (
    describe_exit,
    signal_group,
    signal_process,
    start_with_socket,
    wait_or_kill,
)


def shell(script):
    return lambda end: asyncio.create_subprocess_exec(
        "/bin/sh", "-c", script, stdin=end, stdout=end, start_new_session=True
    )


async def test_a_child_gets_the_first_message_and_the_socket_ends_with_it():
    process, reader, writer = await start_with_socket(shell('read word; echo "got $word"'), b"layout\n")
    async with asyncio.timeout(60):
        assert (await reader.read(), await process.wait()) == (b"got layout\n", 0)
    writer.close()
    signal_process(process, signal.SIGTERM)  # It is no error that the child has gone.
    signal_group(process, signal.SIGTERM)


async def test_a_failed_start_closes_the_socket():
    copies = []

    async def spawn(descriptor):
        copies.append(socket.fromfd(descriptor, socket.AF_UNIX, socket.SOCK_STREAM))
        raise FileNotFoundError

    with pytest.raises(FileNotFoundError):
        await start_with_socket(spawn)
    with copies[0] as theirs:
        theirs.setblocking(False)
        assert await asyncio.wait_for(asyncio.get_running_loop().sock_recv(theirs, 1), 60) == b""


async def test_a_signal_to_the_group_reaches_what_a_child_has_left_behind():
    process, reader, writer = await start_with_socket(shell("sleep 120 &"))
    async with asyncio.timeout(60):
        await process.wait()
        signal_group(process, signal.SIGKILL)
        assert await reader.read() == b""
    writer.close()


@pytest.mark.parametrize(("script", "seconds", "code"), [("exit 3", 60, 3), ("read line", 0, -signal.SIGKILL)])
def test_only_a_child_that_does_not_stop_in_time_is_killed(script, seconds, code):
    with subprocess.Popen(["/bin/sh", "-c", script], stdin=subprocess.PIPE) as process:
        wait_or_kill(process, seconds)
        assert process.returncode == code


@pytest.mark.parametrize(
    ("code", "options", "text"),
    [
        (0, {}, "exited with code 0"),
        (1, {"noun": "status"}, "exited with status 1"),
        (-9, {}, "was killed by signal 9"),
        (-9, {"names_signal": True}, "was killed by SIGKILL"),
        (-40, {"names_signal": True}, "was killed by signal 40"),
    ],
)
def test_an_exit_is_described_in_the_released_words(code, options, text):
    assert describe_exit(code, **options) == text

"""Relays TCP connections on 127.0.0.1, and delays their bytes in both directions, as a network does. ::

    python -m benchmarks.systems.slow_link ONE_WAY_MS FROM_PORT:TO_PORT ...

The kernel's netem would cost less, but needs root, and many kernels lack it. Threads do the waiting, because an event
loop's timers are only exact to a millisecond.
"""

from __future__ import annotations

import select
import socket
import sys
import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from threading import Thread

READ_BYTES_MAX = 256 * 1024


def relay(listener: socket.socket, port: int, delay: Callable[[], float]) -> None:
    while True:
        near, _ = listener.accept()
        Thread(target=_connect, args=(near, port, delay)).start()


def _connect(near: socket.socket, port: int, delay: Callable[[], float]) -> None:
    # A node that does not listen yet is dialled again.
    with near, suppress(ConnectionError), socket.create_connection(("127.0.0.1", port)) as far:
        back = Thread(target=_copy, args=(far, near, delay))
        back.start()
        _copy(near, far, delay)
        back.join()


def _copy(source: socket.socket, target: socket.socket, delay: Callable[[], float]) -> None:
    """Pass on what arrives, ``delay()`` seconds later, until either side closes."""
    under_way = deque[tuple[float, bytes]]()
    with suppress(OSError):  # The other direction then ends too.
        target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        while True:
            wait = under_way[0][0] - time.monotonic() if under_way else None
            if wait is not None and wait <= 0:
                if not (data := under_way.popleft()[1]):
                    break
                target.sendall(data)
            elif under_way and not under_way[-1][1]:
                time.sleep(wait or 0)
            elif select.select([source], [], [], wait)[0]:
                under_way.append((delay() + time.monotonic(), source.recv(READ_BYTES_MAX)))
    with suppress(OSError):
        target.shutdown(socket.SHUT_RDWR)


if __name__ == "__main__":
    threads, seconds = [], float(sys.argv[1]) / 1000
    for pair in sys.argv[2:]:
        from_port, to_port = map(int, pair.split(":"))
        arguments = (socket.create_server(("127.0.0.1", from_port)), to_port, lambda: seconds)
        threads.append(Thread(target=relay, args=arguments))
        threads[-1].start()
    for thread in threads:
        thread.join()

"""The program that the supervisor runs for each process. Standard input is a socket connected to the supervisor."""

from __future__ import annotations

import gc
import signal
import socket
import sys


def main() -> int:
    # The imports take a moment, during which Ctrl-C must not print a traceback.
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    gc.disable()  # Imports are faster without collections; the node enables them again.
    import msgspec

    from holdfast_cluster.node.host.exit_with_parent import signal_on_parent_death
    from holdfast_cluster.node.processes.layout import ProcessLayout

    layout = msgspec.json.decode(sys.stdin.buffer.readline(), type=ProcessLayout)
    signal_on_parent_death(layout.supervisor_pid, signal.SIGKILL)

    from holdfast_cluster.node import server
    from holdfast_cluster.node.processes.supervised import SupervisedProcess

    return server.main(layout.node_config(), SupervisedProcess(layout, socket.socket(fileno=sys.stdin.fileno())))


if __name__ == "__main__":
    sys.exit(main())

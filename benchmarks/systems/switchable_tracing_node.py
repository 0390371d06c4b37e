"""A node whose tracing can be switched while it runs: SIGUSR1 switches it on and SIGUSR2 off.

After SIGHUP the node counts the bytecodes of its event loop's thread, and each switch appends the count to a file.
"""

from __future__ import annotations

import asyncio
import signal
import sys
from pathlib import Path
from types import FrameType
from typing import Any

from holdfast_cluster.cli.main import main
from holdfast_cluster.core.config.config import Config
from holdfast_cluster.core.ingress.spans import IngressTracing
from holdfast_cluster.node import server
from holdfast_cluster.node.node import Node
from holdfast_cluster.node.processes.supervised import SupervisedProcess

EXPORTER = "traces"
"""The name of the thread that exports spans, by which the benchmark finds it in /proc."""


COUNTS = "bytecodes"
"""The name of the file with the bytecode counts, in the node's data directory."""


class Bytecodes:
    """Counts executed bytecodes. This is slow, but independent of the machine and its load."""

    number = 0

    def start(self) -> None:
        sys.settrace(self._enter)

    def _enter(self, frame: FrameType, _: str, __: object) -> Any:
        frame.f_trace_opcodes, frame.f_trace_lines = True, False
        return self._count

    def _count(self, _: FrameType, event: str, __: object) -> Any:
        self.number += event == "opcode"
        return self._count


def name_thread(number: int | None) -> None:
    Path(f"/proc/self/task/{number}/comm").write_text(EXPORTER)


class SwitchedNode(Node):
    @classmethod
    async def start(cls, config: Config, process: SupervisedProcess | None = None) -> Node:
        node = await super().start(config, process)
        ingress, exporter = node.ingress, node.traces
        if exporter is None:
            return node
        traced = ingress._tracing
        name_thread(exporter._thread.native_id)
        bytecodes, counts = Bytecodes(), Path(config.node.data_dir, COUNTS)

        def switch(to: IngressTracing | None) -> None:
            ingress._tracing = to
            with counts.open("a") as file:
                file.write(f"{bytecodes.number}\n")

        loop = asyncio.get_running_loop()
        loop.add_signal_handler(signal.SIGHUP, bytecodes.start)
        loop.add_signal_handler(signal.SIGUSR1, switch, traced)
        loop.add_signal_handler(signal.SIGUSR2, switch, None)
        return node


if __name__ == "__main__":
    server.Node = SwitchedNode  # type: ignore[misc]
    main()

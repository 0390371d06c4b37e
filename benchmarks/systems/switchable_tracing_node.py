"""A node that traces, and does so or not while it works: SIGUSR1 switches its traces on, SIGUSR2 off. After SIGHUP it
counts the bytecodes that its event loop's thread runs, and each switch adds a line with their number to a file."""

from __future__ import annotations

import asyncio
import signal
import sys
from pathlib import Path
from types import FrameType
from typing import Any

from holdfast_cluster.cli.main import main
from holdfast_cluster.config.config import Config
from holdfast_cluster.ingress.spans import IngressTracing
from holdfast_cluster.node import server
from holdfast_cluster.node.node import Node

EXPORTER = "traces"
"""Name of the thread that sends spans, for whoever looks at the threads of the process."""


COUNTS = "bytecodes"
"""Name of the file, in the node's directory."""


class Bytecodes:
    """Slow, but the same on any machine, whatever else that does."""

    number = 0

    def begin(self) -> None:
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
    async def start(cls, config: Config) -> Node:
        node = await super().start(config)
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
        loop.add_signal_handler(signal.SIGHUP, bytecodes.begin)
        loop.add_signal_handler(signal.SIGUSR1, switch, traced)
        loop.add_signal_handler(signal.SIGUSR2, switch, None)
        return node


if __name__ == "__main__":
    server.Node = SwitchedNode  # type: ignore[misc]
    main()

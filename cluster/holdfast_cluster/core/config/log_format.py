"""Formats log lines on standard error, for nodes and for the source programs."""

from __future__ import annotations

import logging
import sys
from datetime import UTC, datetime

from holdfast_cluster.core.config.config import LoggingConfig
from holdfast_proto.notation.text import marked_lines, one_line, printable_json

FIELDS = ("partition", "term", "invocation", "trace", "who", "did")
"""Attributes passed as ``extra`` that become JSON fields. In text format the message includes them where they matter.

``who`` and ``did`` are the caller and the method of an audited admin request.
"""


class JsonFormatter(logging.Formatter):
    def __init__(self, node: str) -> None:
        super().__init__()
        self._node = node

    def format(self, record: logging.LogRecord) -> str:
        line: dict[str, object] = {
            "time": datetime.fromtimestamp(record.created, UTC).isoformat(timespec="milliseconds"),
            "level": record.levelname.lower(),
            "logger": record.name,
            "node": self._node,
            "message": one_line(record.getMessage()),
        }
        line |= {name: getattr(record, name) for name in FIELDS if hasattr(record, name)}
        if record.exc_info:
            line["exception"] = self.formatException(record.exc_info)
        return printable_json(line)


class TextFormatter(logging.Formatter):
    def __init__(self, node: str = "") -> None:
        prefix = f"{node}: " if node else ""
        line = f"%(asctime)s.%(msecs)03d %(levelname)-7s {prefix}%(message)s  [%(name)s]"
        super().__init__(line, "%Y-%m-%d %H:%M:%S")

    def formatMessage(self, record: logging.LogRecord) -> str:
        record.message = one_line(record.message)
        return super().formatMessage(record)

    def format(self, record: logging.LogRecord) -> str:
        return marked_lines(super().format(record))  # A traceback ends with a message that may hold a client's text.


def set_up_logging(config: LoggingConfig, node: str, *, shared: bool = False) -> None:
    """Configure logging for the whole process. A second call replaces the first.

    With ``shared``, several processes write to the same stream, so text lines name the node too.
    """
    handler = logging.StreamHandler(sys.stderr)
    handler.setFormatter(JsonFormatter(node) if config.format == "json" else TextFormatter(node if shared else ""))
    logging.basicConfig(handlers=[handler], level=config.level.upper(), force=True)
    logging.getLogger("asyncio").setLevel(logging.WARNING)
    logging.getLogger("grpc").setLevel(logging.WARNING)
    logging.getLogger("hpack").setLevel(logging.WARNING)  # It would log every header, including tokens.

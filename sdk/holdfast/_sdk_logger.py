"""The logger for the SDK's own messages."""

from __future__ import annotations

import logging
from contextlib import suppress
from typing import Any

_SENTINEL = logging.getLogger("holdfast.witness")
"""A logger that no user disables by name. If it is disabled, ``dictConfig`` has disabled all existing loggers."""


def reenable(logger: logging.Logger) -> None:
    """Enable ``logger`` again if ``logging.config.dictConfig`` has disabled it as a side effect.

    By default that function disables every existing logger that the configuration does not name, which users do not
    intend for the SDK's. A logger that was disabled individually stays disabled.
    """
    if logger.disabled and _SENTINEL.disabled:
        logger.disabled = False


class SdkLogger(logging.LoggerAdapter[logging.Logger]):
    """The ``holdfast`` logger, protected against ``dictConfig`` and against errors in the user's logging setup."""

    def __init__(self) -> None:
        super().__init__(logging.getLogger("holdfast"), {})

    def isEnabledFor(self, level: int) -> bool:
        reenable(self.logger)
        return self.logger.isEnabledFor(level)

    def log(self, level: int, msg: object, *args: object, **kwargs: Any) -> None:
        """Log a message. An error in the user's handler, filter or formatter is printed to stderr, as `logging` does
        elsewhere. If it propagated, it would end the session with the node and every call in it.
        """
        kwargs.setdefault("stacklevel", 2)  # Attribute the record to this function's caller.
        try:
            super().log(level, msg, *args, **kwargs)
        except Exception:  # noqa: BLE001 - the user's logging code may raise anything
            record = self.logger.makeRecord(self.logger.name, level, __file__, 0, msg, args, None)
            with suppress(ValueError):  # stderr is closed too, so the error cannot be reported.
                logging.Handler().handleError(record)

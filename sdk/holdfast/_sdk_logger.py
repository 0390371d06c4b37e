"""What the package itself has to say to the program's log."""

from __future__ import annotations

import logging
from contextlib import suppress
from typing import Any

_WITNESS = logging.getLogger("holdfast.witness")
"""Nobody disables it by itself."""


def reenable(logger: logging.Logger) -> None:
    """``logging.config.dictConfig`` disables all loggers that are there already and that it does not name, unless it is
    told otherwise. Nobody means those of this package by that. One that was disabled by itself stays so."""
    if logger.disabled and _WITNESS.disabled:
        logger.disabled = False


class SdkLogger(logging.LoggerAdapter[logging.Logger]):
    """For what the package itself has to say."""

    def __init__(self) -> None:
        super().__init__(logging.getLogger("holdfast"), {})

    def isEnabledFor(self, level: int) -> bool:
        reenable(self.logger)
        return self.logger.isEnabledFor(level)

    def log(self, level: int, msg: object, *args: object, **kwargs: Any) -> None:
        """A handler, filter or formatter of the program's that fails is told on stderr, as Python tells of those that
        catch it themselves. Raised here, it would end the session with the node, and every call in it."""
        kwargs.setdefault("stacklevel", 2)  # who says it is not this function
        try:
            super().log(level, msg, *args, **kwargs)
        except Exception:  # noqa: BLE001 - whatever it raises
            record = self.logger.makeRecord(self.logger.name, level, __file__, 0, msg, args, None)
            with suppress(ValueError):  # stderr is closed as well, and nobody is left who could be told
                logging.Handler().handleError(record)

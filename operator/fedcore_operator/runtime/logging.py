"""Give the log records of kopf and other libraries the format and level of our own lines."""

from __future__ import annotations

import logging
import os
import traceback
from typing import TYPE_CHECKING

from fedcore._util.process.log import Level, log_event

if TYPE_CHECKING:
    from fedcore_operator.api.settings import HubSettings, OperatorSettings


def configure_logging(settings: OperatorSettings | HubSettings) -> None:
    """Apply the settings' log format and level to everything that this process logs."""
    os.environ["FEDCORE_LOG_FORMAT"] = settings.log_format
    os.environ["FEDCORE_LOG_LEVEL"] = settings.log_level
    root = logging.getLogger()
    root.handlers = [_LogEventHandler()]
    # At info, kopf logs the end and the restart of each watch, which happen every five minutes.
    root.setLevel(logging.DEBUG if settings.log_level == "debug" else logging.WARNING)
    # It would log two lines for each watch event.
    logging.getLogger("kopf.objects").setLevel(logging.WARNING)


class _LogEventHandler(logging.Handler):
    """Writes log records as our own log events."""

    def emit(self, record: logging.LogRecord) -> None:
        trace = "".join(traceback.format_exception(*record.exc_info)) if record.exc_info else None
        log_event(
            "library",
            at=_level(record.levelno),
            logger=record.name,
            message=record.getMessage(),
            traceback=trace,
        )


def _level(number: int) -> Level:
    if number >= logging.ERROR:
        return "error"
    if number >= logging.WARNING:
        return "warning"
    return "info" if number >= logging.INFO else "debug"

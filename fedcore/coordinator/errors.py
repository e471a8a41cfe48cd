"""Exceptions of the coordinator.

Exception
├── StartupError                an option, a file or the run directory prevents the start
│   └── ServerCertificateError  certificate or key cannot be used
├── UnwritableError             the run directory cannot be written; a restart may succeed
├── StrategyFailedError         the user's strategy has failed
└── BodyRefusedError            an upload is invalid or cannot be stored
"""


class StartupError(Exception):
    """The coordinator cannot start; the message says why and what to do."""


class ServerCertificateError(StartupError):
    """The certificate cannot be used; the message names the option, the file and the problem."""


class UnwritableError(Exception):
    """The run directory cannot be written. Unlike after a `StartupError`, a restart may succeed."""


class StrategyFailedError(Exception):
    """The user's strategy has failed; the message says where and how."""


class BodyRefusedError(Exception):
    """An upload is invalid or cannot be stored, so the rest of its body is not needed."""

"""Exceptions that both a coordinator and a worker have to handle.

Exception
├── AccountingError      the ledger is unusable, no noise fits, or the accountant is not installed
├── RpcFaultError        an XML-RPC call is refused
└── ValueError
    └── InvalidXmlError  the bytes are not an XML-RPC document that the protocol allows
"""

from __future__ import annotations

from fedcore.protocol.messages import FaultCode


class AccountingError(Exception):
    """A privacy budget cannot be enforced, so no training is allowed.

    The message says what to do, and contains no data.
    """


class RpcFaultError(Exception):
    """An XML-RPC call is refused.

    The server's handlers raise it, and so does the client that receives the fault. On the wire, a
    fault is a number and a string. The string starts with the name of the code, as in
    ``busy: the job has not ended``, because some clients show nothing else. That string is
    ``str(error)``, and `from_wire` is the only place that takes it apart.

    Attributes
    ----------
    code : FaultCode or int
        An int if this version does not know the number.
    message : str
        The reason, without the code's name in front.
    """

    def __init__(self, code: FaultCode | int, message: str) -> None:
        self.code = _parse_code(code)
        self.message = message
        super().__init__(_prefix(self.code) + message)

    @classmethod
    def from_wire(cls, fault_code: int, fault_string: str) -> RpcFaultError:
        """Return the error for the members ``faultCode`` and ``faultString`` of a response."""
        code = _parse_code(fault_code)
        return cls(code, fault_string.removeprefix(_prefix(code)))


def _parse_code(number: int) -> FaultCode | int:
    try:
        return FaultCode(number)
    except ValueError:  # from a newer version
        return int(number)


def _prefix(code: FaultCode | int) -> str:
    if isinstance(code, FaultCode):
        return f"{code.name.lower()}: "
    return f"fault {code}: "


class InvalidXmlError(ValueError):
    """The bytes are not an XML-RPC document that the protocol allows; ``reason`` says why."""

    def __init__(self, reason: str) -> None:
        super().__init__(reason)
        self.reason = reason

"""Exceptions of the wire protocol.

Exception
├── RpcFaultError        an XML-RPC call is refused
└── ValueError
    └── InvalidXmlError  the bytes are not an XML-RPC document that the protocol allows
"""

from __future__ import annotations

from fedcore.protocol.messages import FaultCode


class RpcFaultError(Exception):
    """An XML-RPC call is refused: raised by the server's handlers, and by the client that receives
    the fault.

    Attributes
    ----------
    code : FaultCode or int
        An int if this version does not know the number.
    message : str
        The reason, without the code's name in front.
    """

    def __init__(self, code: FaultCode | int, message: str) -> None:
        known = code in FaultCode.__members__.values()
        self.code = FaultCode(code) if known else int(code)
        name = FaultCode(code).name.lower() if known else f"fault {int(code)}"
        self.message = message.removeprefix(f"{name}: ")
        super().__init__(f"{name}: {self.message}")


class InvalidXmlError(ValueError):
    """The bytes are not an XML-RPC call or response that the protocol allows; ``reason`` says what
    is wrong.
    """

    def __init__(self, reason: str) -> None:
        super().__init__(reason)
        self.reason = reason

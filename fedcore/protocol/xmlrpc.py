"""Encode and decode XML-RPC documents, for coordinator and workers.

A call is parsed while it arrives, so that an unauthorized caller is refused after a few hundred
bytes. A document takes about as much memory as it is long: sizes and depth are limited, base64 is
decoded on arrival, and parsing stops at the first element that the protocol does not allow.

Python's ``xmlrpc.client`` is not used, because its parser resolves entities, has no limits and
skips unknown elements. Its encoder sends nil, and breaks base64 into lines, which takes four times
as long.
"""

from __future__ import annotations

import binascii
import math
import re
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any
from xml.parsers.expat import ExpatError

import pybase64
from defusedxml.common import DefusedXmlException
from defusedxml.xmlrpc import DefusedExpatParser

from fedcore.protocol.errors import InvalidXmlError, RpcFaultError

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from fedcore.protocol.messages import FaultCode

_XML_DECLARATION = b'<?xml version="1.0"?>'
_INVALID_CHARACTERS = re.compile("[\x00-\x08\x0b\x0c\x0e-\x1f\ud800-\udfff\ufffe\uffff]")
"""Characters that XML 1.0 cannot contain, not even escaped."""


# -- encoding --------------------------------------------------------------------------------------


def encode_call(method: str, params: Sequence[Any]) -> bytes:
    """Return a ``methodCall``.

    Raises
    ------
    TypeError, ValueError
        XML-RPC has no representation for a value: None, an integer beyond 32 bits, a float that is
        not finite.
    """
    parts = [
        _XML_DECLARATION,
        b"<methodCall><methodName>",
        _escape(method),
        b"</methodName><params>",
    ]
    for param in params:
        parts.append(b"<param>")
        _encode(param, parts)
        parts.append(b"</param>")
    parts.append(b"</params></methodCall>")
    return b"".join(parts)


def encode_response(value: Any) -> bytes:
    """Return a ``methodResponse`` with one value. Raises the errors of `encode_call`."""
    parts = [_XML_DECLARATION, b"<methodResponse><params><param>"]
    _encode(value, parts)
    parts.append(b"</param></params></methodResponse>")
    return b"".join(parts)


def encode_fault(code: FaultCode | int, message: str) -> bytes:
    """Return a ``methodResponse`` with a fault.

    Its string starts with the code's name, because some clients show nothing else.
    """
    parts = [_XML_DECLARATION, b"<methodResponse><fault>"]
    _encode({"faultCode": int(code), "faultString": str(RpcFaultError(code, message))}, parts)
    parts.append(b"</fault></methodResponse>")
    return b"".join(parts)


def _encode(value: Any, parts: list[bytes]) -> None:
    parts.append(b"<value>")
    match value:
        case bool():
            parts.append(b"<boolean>1</boolean>" if value else b"<boolean>0</boolean>")
        case str():
            parts += (b"<string>", _escape(value), b"</string>")
        case int():
            if not -(2**31) <= value < 2**31:
                raise ValueError(
                    f"{value} does not fit into the 32 bits of an XML-RPC int; send it as a string"
                )
            parts.append(b"<int>%d</int>" % value)
        case float():
            if not math.isfinite(value):
                raise ValueError(f"XML-RPC cannot represent {value}")
            parts.append(b"<double>%s</double>" % repr(value).encode())
        case bytes() | bytearray() | memoryview():
            parts += (b"<base64>", pybase64.b64encode(value), b"</base64>")
        case dict():
            parts.append(b"<struct>")
            for key, item in value.items():
                parts += (b"<member><name>", _escape(key), b"</name>")
                _encode(item, parts)
                parts.append(b"</member>")
            parts.append(b"</struct>")
        case list() | tuple():
            parts.append(b"<array><data>")
            for item in value:
                _encode(item, parts)
            parts.append(b"</data></array>")
        case _:
            raise TypeError(f"XML-RPC cannot represent a {type(value).__name__}")
    parts.append(b"</value>")


def _escape(text: str) -> bytes:
    # Nearly all, and much faster.
    if (
        text.isascii()
        and text.isprintable()
        and "&" not in text
        and "<" not in text
        and ">" not in text
    ):
        return text.encode()
    valid = _INVALID_CHARACTERS.sub("\ufffd", text)
    return (
        valid.replace("&", "&amp;")
        .replace("<", "&lt;")
        .replace(">", "&gt;")
        .replace("\r", "&#13;")
        .encode()
    )


# -- decoding --------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class MethodCall:
    """A parsed ``methodCall``; base64 parameters are bytes."""

    method: str
    params: list[Any] = field(repr=False)


@dataclass(frozen=True, slots=True)
class Credential:
    """The secret that a caller has sent: the job's token to register, its session for all other
    methods.
    """

    method: str
    secret: str = field(repr=False)


def parse_call(body: bytes) -> MethodCall:
    """Parse a whole ``methodCall``.

    Raises
    ------
    InvalidXmlError
        For any other bytes.
    """
    reader = _parse(body, "methodCall")
    return MethodCall(reader.method, reader.params)


def parse_response(body: bytes) -> Any:
    """Return the value of a ``methodResponse``.

    Raises
    ------
    RpcFaultError
        The response is a fault.
    InvalidXmlError
        The bytes are not a response.
    """
    reader = _parse(body, "methodResponse")
    if reader.fault is not None:
        match reader.fault:
            case {"faultCode": int(code), "faultString": str(message)}:
                raise RpcFaultError(code, message)
            case _:
                raise InvalidXmlError("a fault must have a faultCode and a faultString")
    if len(reader.params) != 1:
        raise InvalidXmlError("a response must have one value")
    return reader.params[0]


class CallParser:
    """Parses a ``methodCall`` as it arrives.

    Examples
    --------
    >>> parser = CallParser()
    >>> parser.feed(b"<methodCall><methodName>fedcore.status</methodName>")
    >>> parser.feed(b"<params><param><value>s3cret</value></param>")
    >>> parser.credential().method
    'fedcore.status'
    """

    def __init__(self) -> None:
        self._document = _Document("methodCall")

    @property
    def method(self) -> str:
        """Name of the method; empty until it has arrived."""
        return self._document.reader.method

    def feed(self, data: bytes | bytearray | memoryview) -> None:
        """Parse the next bytes.

        Raises
        ------
        InvalidXmlError
            The parser can no longer be used.
        """
        self._document.feed(data)

    def credential(self) -> Credential | None:
        """Return the caller's credential, or None if it has not arrived yet.

        It is the first parameter or, for ``fedcore.register``, the member ``token`` of the struct,
        available before the struct ends. A first parameter that is not a string counts as an empty
        session, which is never valid.
        """
        reader = self._document.reader
        if reader.method == _REGISTER:
            return None if reader.token is None else Credential(_REGISTER, reader.token)
        if not reader.params:
            return None
        return Credential(
            reader.method, reader.params[0] if isinstance(reader.params[0], str) else ""
        )

    def close(self) -> MethodCall:
        """Return the call, now that all bytes have arrived.

        Raises
        ------
        InvalidXmlError
            The document is incomplete.
        """
        reader = self._document.close()
        return MethodCall(reader.method, reader.params)


_REGISTER = "fedcore.register"
_PIECE_BYTES = 64 * 1024


def _parse(body: bytes, root: str) -> _DocumentReader:
    document = _Document(root)
    view = memoryview(body)
    for start in range(_feed_first_base64(document, body), len(body), _PIECE_BYTES):
        document.feed(view[start : start + _PIECE_BYTES])
    return document.close()


def _feed_first_base64(document: _Document, body: bytes) -> int:
    """Parse the body up to the end of its first base64 value, which bypasses Expat if it has no
    spaces.

    Return where to continue.
    """
    start = body.find(b"<base64>", 0, _PIECE_BYTES) + len(b"<base64>")
    if start < len(b"<base64>") or (end := body.find(b"<", start)) < 0:
        return 0
    document.feed(body[:start])
    return end if document.reader.take_base64(memoryview(body)[start:end]) else start


class _Document:
    """An Expat parser and its `_DocumentReader`; everything that goes wrong is raised as
    `InvalidXmlError`.
    """

    def __init__(self, root: str) -> None:
        self.reader = _DocumentReader()
        self._root = root
        self._expat = DefusedExpatParser(self.reader, forbid_dtd=True)  # type: ignore[arg-type] # any object with its methods will do
        # Without this, Expat passes text on for each line and each 8 KiB.
        self._expat._parser.buffer_text = True  # type: ignore[attr-defined] # noqa: SLF001
        self._expat._parser.buffer_size = _PIECE_BYTES  # type: ignore[attr-defined] # noqa: SLF001

    def feed(self, data: bytes | bytearray | memoryview) -> None:
        try:
            self._expat.feed(data)
        except InvalidXmlError:
            raise
        except DefusedXmlException as error:
            raise InvalidXmlError("document types and entities are not allowed") from error
        except (ExpatError, ValueError, LookupError) as error:
            raise InvalidXmlError(f"not XML: {error}") from error
        if self.reader.root not in {"", self._root}:
            raise InvalidXmlError(f"expected a {self._root}")

    def close(self) -> _DocumentReader:
        try:
            self._expat.close()
        except InvalidXmlError:
            raise
        except (DefusedXmlException, ExpatError, ValueError, LookupError) as error:
            raise InvalidXmlError(f"not XML: {error}") from error
        if not self.reader.complete:
            raise InvalidXmlError("the document is incomplete")
        return self.reader


MAX_ELEMENTS = 20_000
"""Maximum number of elements in a document. Each number in a list takes two, so weights as lists
are refused: they cost 40 times as much as base64.
"""
_MAX_DEPTH = 40
"""Maximum nesting depth of elements. An array or struct takes three or four, so values nest about
ten levels deep."""
_MAX_TEXT = {
    "methodName": 128,
    "name": 128,
    "i4": 400,
    "i8": 400,
    "int": 400,
    "boolean": 8,
    "double": 400,
}
"""Maximum length of an element's text. Clients that print doubles without an exponent need up to
330."""
_TYPES = frozenset({"i4", "i8", "int", "boolean", "double", "string", "base64", "array", "struct"})
_WITH_TEXT = frozenset({*_MAX_TEXT, "string", "base64", "value"})
_ALLOWED_CHILDREN: Mapping[tuple[str, str], frozenset[str]] = {
    ("", ""): frozenset({"methodCall", "methodResponse"}),
    ("methodCall", ""): frozenset({"methodName"}),
    ("methodCall", "methodName"): frozenset({"params"}),
    ("methodResponse", ""): frozenset({"params", "fault"}),
    ("params", ""): frozenset({"param"}),
    ("params", "param"): frozenset({"param"}),
    ("param", ""): frozenset({"value"}),
    ("fault", ""): frozenset({"value"}),
    ("value", ""): _TYPES,
    ("array", ""): frozenset({"data"}),
    ("data", ""): frozenset({"value"}),
    ("data", "value"): frozenset({"value"}),
    ("struct", ""): frozenset({"member"}),
    ("struct", "member"): frozenset({"member"}),
    ("member", ""): frozenset({"name"}),
    ("member", "name"): frozenset({"value"}),
}
"""The elements allowed next, by parent and previous sibling. nil, dateTime and all extensions
except i8 are not listed, and so are refused.
"""
_REQUIRED_LAST_CHILD: Mapping[str, frozenset[str]] = {
    "methodCall": frozenset({"methodName", "params"}),
    "methodResponse": frozenset({"params", "fault"}),
    "param": frozenset({"value"}),
    "fault": frozenset({"value"}),
    "array": frozenset({"data"}),
    "member": frozenset({"value"}),
}
"""Child with which an element must end."""
_INT = re.compile(r"[+-]?[0-9]+")
_DOUBLE = re.compile(r"[+-]?([0-9]+\.?[0-9]*|\.[0-9]+)([eE][+-]?[0-9]{1,4})?")
_TOKEN_DEPTH = 6
"""The nesting depth of the members of a struct that is passed directly as a parameter."""


class _Element:
    """One open element."""

    __slots__ = ("decoded", "last", "name", "padded", "size", "tag", "text", "value")

    def __init__(self, tag: str, value: Any) -> None:
        self.tag = tag
        self.last = ""  # tag of the last child
        self.text: list[str] = []
        self.size = 0
        self.value = value
        self.name = ""  # of a struct's member
        self.decoded: bytearray | None = bytearray() if tag == "base64" else None
        self.padded = False  # whether base64 has ended with "="


class _DocumentReader:
    """Target of the Expat parser. Its attributes can be read while the document is still arriving.

    Attributes
    ----------
    root : str
        ``methodCall`` or ``methodResponse``, empty before the first element.
    method : str
        Name of the method, empty until it has arrived.
    params : list
        The parameters that are complete.
    fault : object
        The value of a fault, or None.
    token : str or None
        The member ``token`` of a struct that is a parameter.
    complete : bool
        Whether the root element has ended.
    """

    def __init__(self) -> None:
        self.root = ""
        self.method = ""
        self.params: list[Any] = []
        self.fault: Any = None
        self.token: str | None = None
        self.complete = False
        self._elements = 0
        self._open = [_Element("", None)]

    def xml(self, encoding: str | None, standalone: int | None) -> None:
        """Ignore the XML declaration; `DefusedExpatParser` calls this."""

    def start(self, tag: str, attributes: Mapping[str, str]) -> None:  # noqa: ARG002 - XML-RPC has no attributes
        self._elements += 1
        if self._elements > MAX_ELEMENTS:
            raise InvalidXmlError(
                f"more than {MAX_ELEMENTS} elements; send weights as base64 or as an upload, not "
                "as lists"
            )
        parent = self._open[-1]
        if tag not in _ALLOWED_CHILDREN.get((parent.tag, parent.last), ()):
            raise InvalidXmlError(f"unexpected <{tag[:40]}> inside <{parent.tag or 'document'}>")
        if len(self._open) > _MAX_DEPTH:
            raise InvalidXmlError(f"elements nested deeper than {_MAX_DEPTH}")
        if parent.tag == "value" and "".join(parent.text).strip():
            raise InvalidXmlError("a value has both text and a type")
        parent.last = tag
        if len(self._open) == 1:
            self.root = tag
        self._open.append(_Element(tag, [] if tag == "data" else {} if tag == "struct" else None))

    def data(self, text: str) -> None:
        element = self._open[-1]
        if element.decoded is not None:
            _decode_base64(element, text)
        elif element.tag in _WITH_TEXT and not (element.tag == "value" and element.last):
            element.size += len(text)
            if element.size > _MAX_TEXT.get(element.tag, element.size):
                raise InvalidXmlError(
                    f"<{element.tag}> is longer than {_MAX_TEXT[element.tag]} characters"
                )
            element.text.append(text)
        elif text.strip():
            raise InvalidXmlError(f"text inside <{element.tag or 'document'}>")

    def take_base64(self, text: memoryview) -> bool:
        """Decode the complete content of a base64 element that has just begun, and return whether
        that was possible.
        """
        element = self._open[-1]
        if element.decoded is None or element.text or len(text) % 4:
            return False
        try:
            element.decoded += pybase64.b64decode(text, validate=True)
        except ValueError:
            return False
        element.padded = bytes(text[-1:]) == b"="
        return True

    def end(self, tag: str) -> None:
        element = self._open.pop()
        parent = self._open[-1]
        if tag in _REQUIRED_LAST_CHILD and element.last not in _REQUIRED_LAST_CHILD[tag]:
            raise InvalidXmlError(f"<{tag}> is incomplete")
        match tag:
            case "methodName":
                self.method = "".join(element.text).strip()
            case "name":
                parent.name = "".join(element.text)
            case "value":
                value = element.value if element.last else "".join(element.text)
                if parent.tag == "data":
                    parent.value.append(value)
                else:
                    parent.value = value
            case "member":
                if element.name in parent.value:
                    raise InvalidXmlError(f"duplicate struct member {element.name!r}")
                parent.value[element.name] = element.value
                if (
                    element.name == "token"
                    and len(self._open) == _TOKEN_DEPTH
                    and isinstance(element.value, str)
                ):
                    self.token = element.value
            case "param":
                self.params.append(element.value)
            case "fault":
                self.fault = element.value
            case "methodCall" | "methodResponse":
                self.complete = True
            case "array" | "data" | "struct":
                parent.value = element.value
            case "params":
                pass
            case _:
                parent.value = _scalar(element)


def _decode_base64(element: _Element, text: str) -> None:
    """Decode complete groups of four characters, and buffer the rest."""
    assert element.decoded is not None
    pending = "".join([*element.text, *text.split()])
    if pending and element.padded:
        raise InvalidXmlError("not base64: data after the padding")
    whole = len(pending) - len(pending) % 4
    element.text = [pending[whole:]]
    if not whole:
        return
    try:
        element.decoded += binascii.a2b_base64(pending[:whole], strict_mode=True)
    except ValueError as error:
        raise InvalidXmlError(f"not base64: {error}") from error
    element.padded = pending[whole - 1] == "="


def _scalar(element: _Element) -> object:
    if element.decoded is not None:
        if element.text and element.text[0]:
            raise InvalidXmlError("base64 ends within a group of four characters")
        return bytes(element.decoded)
    text = "".join(element.text)
    if element.tag == "string":
        return text
    text = text.strip()
    if element.tag == "boolean":
        if text not in {"0", "1"}:
            raise InvalidXmlError("a boolean must be 0 or 1")
        return text == "1"
    number = float(text) if _DOUBLE.fullmatch(text) else math.nan
    if not math.isfinite(number):
        raise InvalidXmlError(f"<{element.tag}> must be a finite number")
    if element.tag == "double":
        return number
    # JavaScript's clients send every whole number as an int: 1e20 as 100000000000000000000, and
    # 1e21 as 1e+21.
    if _INT.fullmatch(text):
        return int(text)
    if not number.is_integer():
        raise InvalidXmlError(f"<{element.tag}> must be a whole number")
    return int(number)

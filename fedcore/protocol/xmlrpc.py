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
import weakref
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any
from xml.parsers.expat import ExpatError

import pybase64
from defusedxml.common import DefusedXmlException
from defusedxml.xmlrpc import DefusedExpatParser

from fedcore.protocol.errors import InvalidXmlError, RpcFaultError
from fedcore.protocol.messages import MAX_SUM_NAME_CHARS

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
    """Return a ``methodResponse`` with a fault; `RpcFaultError` describes its string."""
    fault = {"faultCode": int(code), "faultString": str(RpcFaultError(code, message))}
    parts = [_XML_DECLARATION, b"<methodResponse><fault>"]
    _encode(fault, parts)
    parts.append(b"</fault></methodResponse>")
    return b"".join(parts)


def _encode(value: Any, parts: list[bytes]) -> None:
    """Append the ``<value>`` element for a value to ``parts``."""
    parts.append(b"<value>")
    match value:
        case bool():  # before int, of which it is a subclass
            parts.append(b"<boolean>%d</boolean>" % value)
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
            _encode_struct(value, parts)
        case list() | tuple():
            _encode_array(value, parts)
        case _:
            raise TypeError(f"XML-RPC cannot represent a {type(value).__name__}")
    parts.append(b"</value>")


def _encode_struct(members: Mapping[str, Any], parts: list[bytes]) -> None:
    parts.append(b"<struct>")
    for name, value in members.items():
        parts += (b"<member><name>", _escape(name), b"</name>")
        _encode(value, parts)
        parts.append(b"</member>")
    parts.append(b"</struct>")


def _encode_array(values: Sequence[Any], parts: list[bytes]) -> None:
    parts.append(b"<array><data>")
    for value in values:
        _encode(value, parts)
    parts.append(b"</data></array>")


def _escape(text: str) -> bytes:
    """Return a text as the content of an element. Characters that XML forbids become U+FFFD."""
    # Nearly all texts need no escaping, and checking that is much faster than replacing.
    has_markup = "&" in text or "<" in text or ">" in text
    if not has_markup and text.isascii() and text.isprintable():
        return text.encode()
    text = _INVALID_CHARACTERS.sub("\ufffd", text)
    text = text.replace("&", "&amp;").replace("<", "&lt;").replace(">", "&gt;")
    # A parser would turn a literal carriage return into a line feed.
    return text.replace("\r", "&#13;").encode()


# -- decoding --------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class MethodCall:
    """A parsed ``methodCall``; base64 parameters are bytes."""

    method: str
    params: list[Any] = field(repr=False)


@dataclass(frozen=True, slots=True)
class Credential:
    """The secret that a caller has sent: its session, or its token if it needs no session."""

    method: str
    secret: str = field(repr=False)


def parse_response(body: bytes) -> Any:
    """Return the value of a ``methodResponse``.

    Raises
    ------
    RpcFaultError
        The response is a fault.
    InvalidXmlError
        The bytes are not a response.
    """
    reader = _read_response(body)
    if reader.fault is not None:
        match reader.fault:
            case {"faultCode": int(code), "faultString": str(message)}:
                raise RpcFaultError.from_wire(code, message)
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
        view = memoryview(data)
        for start in range(0, len(view), _CALL_PIECE_BYTES):
            self._document.feed(view[start : start + _CALL_PIECE_BYTES])

    def credential(self) -> Credential | None:
        """Return the caller's credential, or None if it has not arrived yet.

        It is the first parameter or, for ``fedcore.register``, the member ``token`` of the struct,
        available before the struct ends. A first parameter that is not a string counts as an empty
        session, which is never valid.
        """
        reader = self._document.reader
        if reader.method == _REGISTER:
            if reader.token is None:
                return None
            return Credential(_REGISTER, reader.token)
        if not reader.params:
            return None
        session = reader.params[0]
        if not isinstance(session, str):
            session = ""
        return Credential(reader.method, session)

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
_CALL_PIECE_BYTES = 8 * 1024
"""Expat keeps two buffers of the size of its largest piece, and a server has many parsers."""


def _read_response(body: bytes) -> _DocumentReader:
    """Parse a whole ``methodResponse``."""
    document = _Document("methodResponse")
    parsed_bytes = _feed_first_base64(document, body)
    view = memoryview(body)
    for start in range(parsed_bytes, len(body), _PIECE_BYTES):
        document.feed(view[start : start + _PIECE_BYTES])
    return document.close()


def _feed_first_base64(document: _Document, body: bytes) -> int:
    """Parse the body up to the end of its first base64 value, and return where to continue.

    That value usually holds a model. Decoding it at once is much faster than through Expat.
    """
    tag_start = body.find(b"<base64>", 0, _PIECE_BYTES)
    if tag_start < 0:
        return 0
    start = tag_start + len(b"<base64>")
    end = body.find(b"<", start)
    if end < 0:
        return 0

    document.feed(body[:start])
    is_decoded = document.reader.take_base64(memoryview(body)[start:end])
    # If the value was decoded, continue after it. Otherwise, for example if it has line breaks,
    # continue at its start, so that Expat reads it like any other text.
    return end if is_decoded else start


class _Document:
    """An Expat parser with its `_DocumentReader`. It raises all errors as `InvalidXmlError`."""

    def __init__(self, root: str) -> None:
        self.reader = _DocumentReader()
        self._root = root
        self._markup_bytes = 0
        """The bytes that have arrived since Expat has last reported a tag or a text."""
        self._expat = DefusedExpatParser(self.reader, forbid_dtd=True)  # type: ignore[arg-type] # any object with its methods will do
        # Without this, Expat passes text on for each line and each 8 KiB.
        self._expat._parser.buffer_text = True  # type: ignore[attr-defined] # noqa: SLF001
        self._expat._parser.buffer_size = _PIECE_BYTES  # type: ignore[attr-defined] # noqa: SLF001
        # Expat and its handlers refer to each other until the document's end. So a refused call
        # would stay in memory until the garbage collector runs.
        release = weakref.finalize(self, vars(self._expat).clear)
        release.atexit = False  # a daemon thread may still be parsing

    def feed(self, data: bytes | bytearray | memoryview) -> None:
        events_before = self.reader.events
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
        # Expat reports a tag only at its end, and then builds all of its attributes at once.
        self._markup_bytes += len(data)
        if self.reader.events > events_before:
            self._markup_bytes = 0
        if self._markup_bytes > _MAX_MARKUP_BYTES:
            raise InvalidXmlError(f"a tag or comment is longer than {_MAX_MARKUP_BYTES} bytes")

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
_MAX_MARKUP_BYTES = 2**20
"""Maximum length of a tag or a comment, give or take the size of the pieces that are fed."""
_MAX_TEXT = {
    "methodName": 128,
    "name": MAX_SUM_NAME_CHARS,  # a masked metric is sent under a name that lists its classes
    "i4": 400,
    "i8": 400,
    "int": 400,
    "boolean": 8,
    "double": 400,
}
"""Maximum length of an element's text. Clients that print doubles without an exponent need up to
330."""
_SCALAR_TYPES = frozenset({"i4", "i8", "int", "boolean", "double", "string", "base64"})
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
    ("value", ""): _SCALAR_TYPES | {"array", "struct"},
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
_BASE64_GROUP_CHARS = 4
_TOKEN_DEPTH = 6
"""The nesting depth of the members of a struct that is passed directly as a parameter."""


class _Element:
    """An element that has started and not yet ended."""

    __slots__ = (
        "decoded",
        "is_padded",
        "last_child",
        "member_name",
        "tag",
        "text",
        "text_length",
        "value",
    )

    def __init__(self, tag: str) -> None:
        """Start an empty element. A struct, an array's data and base64 get a container to fill."""
        self.tag = tag
        self.last_child = ""  # its tag
        self.text: list[str] = []  # for base64, only the characters that are not decoded yet
        self.text_length = 0
        self.member_name = ""
        self.is_padded = False  # whether base64 has ended with "="
        self.value: Any = None  # filled in by the children when they end
        self.decoded: bytearray | None = None
        if tag == "struct":
            self.value = {}
        elif tag == "data":
            self.value = []
        elif tag == "base64":
            self.decoded = bytearray()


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
    events : int
        The number of start tags and pieces of text so far.
    """

    def __init__(self) -> None:
        self.root = ""
        self.method = ""
        self.params: list[Any] = []
        self.fault: Any = None
        self.token: str | None = None
        self.complete = False
        self.events = 0
        self._element_count = 0
        # The stack of open elements. The first stands for the document, and has no tag.
        self._open = [_Element("")]

    def xml(self, encoding: str | None, standalone: int | None) -> None:
        """Ignore the XML declaration; `DefusedExpatParser` calls this."""

    def start(self, tag: str, attributes: Mapping[str, str]) -> None:  # noqa: ARG002 - XML-RPC has no attributes
        """Open an element, if the grammar and the limits allow it here."""
        self.events += 1
        self._element_count += 1
        if self._element_count > MAX_ELEMENTS:
            raise InvalidXmlError(
                f"more than {MAX_ELEMENTS} elements; "
                "send weights as base64 or as an upload, not as lists"
            )
        parent = self._open[-1]
        # Which tags may come next depends on the parent's tag and on its previous child.
        if tag not in _ALLOWED_CHILDREN.get((parent.tag, parent.last_child), ()):
            raise InvalidXmlError(f"unexpected <{tag[:40]}> inside <{parent.tag or 'document'}>")
        if len(self._open) > _MAX_DEPTH:
            raise InvalidXmlError(f"elements nested deeper than {_MAX_DEPTH}")
        if parent.text and parent.tag == "value" and "".join(parent.text).strip():
            raise InvalidXmlError("a value has both text and a type")

        parent.last_child = tag
        # The parent without a tag stands for the document itself.
        if not parent.tag:
            self.root = tag
        self._open.append(_Element(tag))

    def data(self, text: str) -> None:
        """Add a piece of text to the innermost open element."""
        self.events += 1
        element = self._open[-1]
        if element.decoded is not None:  # only a <base64> element has this buffer
            _decode_base64(element, text)
            return
        # A <value> holds either text or an element with a type. Between elements, only whitespace
        # is allowed.
        is_typed_value = element.tag == "value" and element.last_child != ""
        if is_typed_value or element.tag not in _WITH_TEXT:
            if text.strip():
                raise InvalidXmlError(f"text inside <{element.tag or 'document'}>")
            return
        element.text_length += len(text)
        limit = _MAX_TEXT.get(element.tag)
        if limit is not None and element.text_length > limit:
            raise InvalidXmlError(f"<{element.tag}> is longer than {limit} characters")
        element.text.append(text)

    def take_base64(self, text: memoryview) -> bool:
        """Decode all content of a base64 element that has just started; return if that worked."""
        element = self._open[-1]
        # The tag that was found may have been inside a comment, for example.
        if element.decoded is None or element.text:
            return False
        if len(text) % _BASE64_GROUP_CHARS != 0:
            return False
        try:
            element.decoded += pybase64.b64decode(text, validate=True)
        except ValueError:
            return False
        element.is_padded = bytes(text[-1:]) == b"="
        return True

    def end(self, tag: str) -> None:
        """Close the innermost open element, and hand its value to its parent."""
        element = self._open.pop()
        parent = self._open[-1]
        if tag in _REQUIRED_LAST_CHILD and element.last_child not in _REQUIRED_LAST_CHILD[tag]:
            raise InvalidXmlError(f"<{tag}> is incomplete")

        # The most frequent tags come first.
        if tag == "value":
            # Without an element for its type, a value is a string.
            value = element.value if element.last_child else "".join(element.text)
            if parent.tag == "data":
                parent.value.append(value)
            else:
                parent.value = value
        elif tag in _SCALAR_TYPES:
            parent.value = _parse_scalar(element)
        elif tag == "name":
            parent.member_name = "".join(element.text)
        elif tag == "member":
            self._add_member(parent.value, element.member_name, element.value)
        elif tag in {"array", "data", "struct"}:
            parent.value = element.value
        else:
            self._end_envelope(element)

    def _add_member(self, struct: dict[str, Any], name: str, value: Any) -> None:
        if name in struct:
            raise InvalidXmlError(f"duplicate struct member {name!r}")
        struct[name] = value
        # The server checks the token before the rest of the struct has arrived.
        if name == "token" and len(self._open) == _TOKEN_DEPTH and isinstance(value, str):
            self.token = value

    def _end_envelope(self, element: _Element) -> None:
        """Record one of the elements around the values. <params> adds nothing to its children."""
        match element.tag:
            case "methodName":
                self.method = "".join(element.text).strip()
            case "param":
                self.params.append(element.value)
            case "fault":
                self.fault = element.value
            case "methodCall" | "methodResponse":
                self.complete = True


def _decode_base64(element: _Element, text: str) -> None:
    """Decode the complete groups of four characters, and keep the rest for the next piece."""
    assert element.decoded is not None
    pending = "".join(element.text + text.split())  # without whitespace
    if pending and element.is_padded:
        raise InvalidXmlError("not base64: data after the padding")
    decodable_chars = len(pending) - len(pending) % _BASE64_GROUP_CHARS
    element.text = [pending[decodable_chars:]]
    if decodable_chars == 0:
        return
    try:
        element.decoded += binascii.a2b_base64(pending[:decodable_chars], strict_mode=True)
    except ValueError as error:
        raise InvalidXmlError(f"not base64: {error}") from error
    element.is_padded = pending[decodable_chars - 1] == "="


def _parse_scalar(element: _Element) -> object:
    """Return the value of an element with one of the `_SCALAR_TYPES`."""
    text = "".join(element.text)
    if element.tag == "string":
        return text
    if element.decoded is not None:  # only a <base64> element has this buffer
        # Complete groups were decoded on arrival, so any text is a leftover.
        if text:
            raise InvalidXmlError("base64 ends within a group of four characters")
        return bytes(element.decoded)
    text = text.strip()
    if element.tag == "boolean":
        if text not in {"0", "1"}:
            raise InvalidXmlError("a boolean must be 0 or 1")
        return text == "1"

    # The remaining types are numbers. Check the syntax first, because float() would also accept
    # texts such as "1_0" and "nan".
    number = float(text) if _DOUBLE.fullmatch(text) else None
    if number is None or not math.isfinite(number):
        raise InvalidXmlError(f"<{element.tag}> must be a finite number")
    if element.tag == "double":
        return number
    if _INT.fullmatch(text):
        return int(text)
    # JavaScript's clients send every whole number as an int, and write 1e21 as 1e+21.
    if not number.is_integer():
        raise InvalidXmlError(f"<{element.tag}> must be a whole number")
    return int(number)

from __future__ import annotations

import binascii
import contextlib
import os
import xmlrpc.client

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from fedcore.protocol.errors import InvalidXmlError, RpcFaultError
from fedcore.protocol.messages import FaultCode
from fedcore.protocol.xmlrpc import (
    MAX_ELEMENTS,
    CallParser,
    MethodCall,
    encode_call,
    encode_fault,
    encode_response,
    parse_response,
)

TEXT = st.text(
    st.characters(blacklist_categories=("Cs", "Cc"), blacklist_characters="\ufffe\uffff")
)
SCALARS = (
    st.booleans()
    | st.integers(-(2**31), 2**31 - 1)
    | st.floats(allow_nan=False, allow_infinity=False)
    | TEXT
    | st.binary()
)
VALUES = st.recursive(
    SCALARS,
    lambda inner: (
        st.lists(inner, max_size=4)
        | st.dictionaries(TEXT.filter(lambda t: len(t) < 100), inner, max_size=4)
    ),
)


def parse_call(body):
    parser = CallParser()
    parser.feed(body)
    return parser.close()


def call(inner):
    return (
        "<?xml "
        f"version='1.0'?><methodCall><methodName>m</methodName><params><param>{inner}</param></params></methodCall>"
    ).encode()


@pytest.mark.long
@given(st.lists(VALUES, max_size=4))
def test_call_is_encoded_and_parsed_without_loss(params):
    assert parse_call(encode_call("fedcore.submit", params)) == MethodCall("fedcore.submit", params)


@pytest.mark.long
@given(VALUES)
def test_standard_library_reads_a_response(value):
    ours = parse_response(encode_response(value))
    theirs = xmlrpc.client.loads(encode_response(value), use_builtin_types=True)[0][0]
    assert theirs == ours == value


def test_call_of_the_standard_library_with_base64_in_lines_is_parsed():
    blob = os.urandom(100_000)
    body = xmlrpc.client.dumps(
        ("s", 3, {"weights": xmlrpc.client.Binary(blob), "list": [1, 2.5, True]}), "fedcore.submit"
    ).encode()
    assert parse_call(body) == MethodCall(
        "fedcore.submit", ["s", 3, {"weights": blob, "list": [1, 2.5, True]}]
    )


def test_response_of_the_standard_library_with_base64_in_lines_is_parsed():
    blob = os.urandom(100_000)
    body = xmlrpc.client.dumps(({"weights": blob, "round": 3},), methodresponse=True).encode()
    assert parse_response(body) == {"weights": blob, "round": 3}


def test_base64_is_encoded_as_one_line():
    assert binascii.b2a_base64(bytes(1000), newline=False) in encode_response(bytes(1000))


def test_characters_that_xml_cannot_contain_are_replaced():
    assert parse_response(encode_response("a\x00b\r\n\ud800")) == "a\ufffdb\r\n\ufffd"


@pytest.mark.parametrize(
    "value",
    [
        pytest.param(v, id=type(v).__name__ + str(v))
        for v in (None, 2**31, float("nan"), float("inf"), {1, 2}, [None])
    ],
)
def test_value_that_xmlrpc_cannot_represent_is_refused(value):
    with pytest.raises((TypeError, ValueError)):
        encode_response(value)


@pytest.mark.parametrize(
    ("code", "expected"),
    [
        pytest.param(
            FaultCode.NAME_IN_USE, RpcFaultError(FaultCode.NAME_IN_USE, "no"), id="known code"
        ),
        pytest.param(99, RpcFaultError(99, "no"), id="unknown code"),
    ],
)
def test_fault_is_raised_with_its_code(code, expected):
    with pytest.raises(RpcFaultError) as raised:
        parse_response(encode_fault(code, "no"))
    assert (raised.value.code, raised.value.message) == (expected.code, "no")


def test_fault_string_starts_with_the_name_of_its_code():
    with pytest.raises(xmlrpc.client.Fault, match="name_in_use: attempt 2 runs"):
        xmlrpc.client.loads(encode_fault(FaultCode.NAME_IN_USE, "attempt 2 runs"))


@pytest.mark.parametrize(
    ("element", "value"),
    [
        pytest.param("<i8>-9007199254740993</i8>", -9007199254740993, id="i8 keeps every digit"),
        pytest.param(
            "<int>100000000000000000000</int>", 10**20, id="JavaScript: 1e20 is a whole number"
        ),
        pytest.param("<int>1e+21</int>", 10**21, id="JavaScript: 1e21 has an exponent"),
        pytest.param(f"<double>{1e-300:.330f}</double>", 1e-300, id="double without an exponent"),
    ],
)
def test_numbers_as_clients_of_other_languages_write_them(element, value):
    assert parse_call(call(f"<value>{element}</value>")).params == [value]


BOMB = (
    b"<?xml version='1.0'?><!DOCTYPE b [<!ENTITY a 'aaaaaaaaaa'>"
    + b"".join(
        b"<!ENTITY %c '&%c;&%c;&%c;&%c;&%c;&%c;'>" % (98 + i, *[97 + i] * 6) for i in range(10)
    )
    + b"]><methodCall><methodName>&k;</methodName></methodCall>"
)


@pytest.mark.parametrize(
    ("body", "reason"),
    [
        pytest.param(b"", "not XML", id="empty"),
        pytest.param(b"<methodCall>", "not XML", id="cut off"),
        pytest.param(b"<methodCall></methodCall>", "incomplete", id="no method"),
        pytest.param(
            b"<methodResponse><params/></methodResponse>", "expected a methodCall", id="a response"
        ),
        pytest.param(b"<html/>", "unexpected <html>", id="not XML-RPC"),
        pytest.param(BOMB, "document type", id="billion laughs"),
        pytest.param(
            b"<!DOCTYPE m SYSTEM 'file:///etc/passwd'><methodCall/>",
            "document type",
            id="external DTD",
        ),
        pytest.param(
            b"<?xml version='1.0' encoding='nonsense'?><methodCall/>",
            "not XML",
            id="unknown encoding",
        ),
        pytest.param(call("<value><nil/></value>"), "unexpected <nil>", id="nil"),
        pytest.param(
            call("<value><int>" + "1" * 10_000 + "</int></value>"),
            "longer than 400",
            id="int of ten thousand digits",
        ),
        pytest.param(
            call("<value><int>" + "9" * 400 + "</int></value>"),
            "finite",
            id="int larger than any double",
        ),
        pytest.param(call("<value><int>\u0661</int></value>"), "finite", id="non-ASCII digits"),
        pytest.param(
            call("<value><int>1.5</int></value>"), "whole number", id="int with a fraction"
        ),
        pytest.param(call("<value><double>nan</double></value>"), "finite", id="nan"),
        pytest.param(
            call("<value><double>1e999</double></value>"), "finite", id="overflow to infinity"
        ),
        pytest.param(call("<value><boolean>2</boolean></value>"), "0 or 1", id="boolean"),
        pytest.param(
            call("<value><base64>abc</base64></value>"),
            "group of four characters",
            id="base64 cut off",
        ),
        pytest.param(
            call("<value><base64>YQ==YQ==</base64></value>"),
            "not base64",
            id="base64 after the padding",
        ),
        pytest.param(
            call("<value><base64>YW!=</base64></value>"),
            "not base64",
            id="base64 with an invalid character",
        ),
        pytest.param(
            call("<value>text<int>1</int></value>"), "both text and a type", id="text before a type"
        ),
        pytest.param(
            call("<value><int>1</int>text</value>"), "text inside <value>", id="text after a type"
        ),
        pytest.param(
            call("<value><int>1</int><int>1</int></value>"), "unexpected <int>", id="two types"
        ),
        pytest.param(
            call("<value><struct><member><name>a</name></member></struct></value>"),
            "<member> is incomplete",
            id="no value",
        ),
        pytest.param(
            call(
                "<value><struct>"
                + "<member><name>a</name><value/></member>" * 2
                + "</struct></value>"
            ),
            "duplicate struct member",
            id="duplicate member",
        ),
        pytest.param(call("<value><array><data>" * 20), "nested deeper", id="deep"),
        pytest.param(
            call(
                "<value><array><data>"
                + "<value><double>1.0</double></value>" * MAX_ELEMENTS
                + "</data></array></value>"
            ),
            "not as lists",
            id="weights as a list of floats",
        ),
        pytest.param(encode_call("m", []) + b"<more/>", "not XML", id="data after the end"),
    ],
)
def test_hostile_call_is_refused(body, reason):
    with pytest.raises(InvalidXmlError, match=reason):
        parse_call(body)


@settings(max_examples=300)
@given(
    st.binary(max_size=300)
    | st.lists(
        st.sampled_from(
            [
                b"<methodCall>",
                b"<methodName>",
                b"x",
                b"</methodName>",
                b"<params>",
                b"<param>",
                b"<value>",
                b"<int>",
                b"1",
                b"</int>",
                b"<struct>",
                b"</value>",
                b"</param>",
                b"</params>",
                b"</methodCall>",
                b"<?xml version='1.0'?>",
                b"<!DOCTYPE a>",
                b"&lt;",
                b"&x;",
                b"\xff",
                b"\x00",
                b"<base64>",
                b"<![CDATA[",
                b"]]>",
                b"<!--",
                b"<member>",
                b"<name>",
                b"<array>",
                b"<data>",
                b"\xfe\xff",
                b"<?xml encoding='utf-16'?>",
            ]
        )
    ).map(b"".join)
)
def test_random_documents_raise_only_invalid_xml(body):
    for parse in (parse_call, parse_response):
        try:
            parse(body)
        except InvalidXmlError:
            pass
        except RpcFaultError:
            assert parse is parse_response


@given(st.binary(max_size=400), st.integers(0, 300))
def test_damaged_call_raises_only_invalid_xml(noise, where):
    good = encode_call("fedcore.submit", ["session", 1, {"weights": bytes(100), "list": [1, 2.5]}])
    with contextlib.suppress(InvalidXmlError):
        parse_call(good[:where] + noise + good[where + len(noise) // 2 :])


def test_session_is_available_before_the_call_is_complete():
    body = encode_call("fedcore.submit", ["s3cret", 1, {"weights": bytes(1000)}])
    parser = CallParser()
    parser.feed(body[:120])
    assert parser.credential() is None
    parser.feed(body[120:200])
    credential = parser.credential()
    assert (credential.method, credential.secret) == ("fedcore.submit", "s3cret")
    assert "s3cret" not in repr(credential)


def test_token_is_available_before_the_struct_is_complete():
    parser = CallParser()
    parser.feed(encode_call("fedcore.register", [{"token": "t0ken", "client": "x" * 100}])[:-150])
    assert parser.credential().secret == "t0ken"


@pytest.mark.parametrize(
    "hello",
    [
        pytest.param({"nested": {"token": "x"}}, id="in a nested struct"),
        pytest.param([{"token": "x"}], id="in a list"),
        pytest.param({}, id="missing"),
    ],
)
def test_token_elsewhere_is_not_a_credential(hello):
    parser = CallParser()
    parser.feed(encode_call("fedcore.register", [hello]))
    assert parser.credential() is None


def test_first_parameter_that_is_not_a_string_is_an_empty_session():
    parser = CallParser()
    parser.feed(encode_call("fedcore.status", [7]))
    assert parser.credential().secret == ""

"""HTTP and XML-RPC, between workers and the coordinator."""

from __future__ import annotations

from fedcore.coordinator.server.limits import Limits
from fedcore.http_server import limits as http_limits
from fedcore.protocol import messages, xmlrpc

from .cases import Case, Limit, Repeated
from .servers import FILLER, CoordinatorServer, call_of_size, repeat_in_call

_SERVER = Limits()
_TESTS = "coordinator/server/test_server.py"
SUBMIT_TOO_LARGE = "at most 26214400 are allowed"
_ONLY_SUBMIT = "only fedcore.submit may have more than 1048576"


def coordinator_case(name, send, says, *outer, **options):
    return Case(name, None, says, *outer, server=CoordinatorServer, send=send, **options)


def _long_header(server, size):
    request = Repeated.of_size(size, b"GET /healthz HTTP/1.1\r\nHost: a\r\nX: ", b"x", b"\r\n\r\n")
    return server.exchange(request).decode()


def _many_headers(server, size):
    line = b"X: " + b"x" * 995 + b"\r\n"
    request = Repeated(
        b"GET /healthz HTTP/1.1\r\nHost: a\r\n", line, -(-size // len(line)), b"\r\n"
    )
    return server.exchange(request).decode()


def _long_log(server, size):
    """Whitespace is allowed in base64."""
    call = call_of_size("fedcore.keep_log", [server.token, FILLER], size, b" ")
    head = call.head.removesuffix(b"<string>") + b"<base64>"
    tail = call.tail.replace(b"</string>", b"</base64>")
    return str(server.post(call._replace(head=head, tail=tail)))


def _long_call(server, size):
    return str(server.post(call_of_size("fedcore.leave", [server.register(), FILLER], size)))


def _submit_params(server):
    return [server.register(), 1, {"base": "", "other": FILLER}]


def _long_submit(server, size):
    return str(server.post(call_of_size("fedcore.submit", _submit_params(server), size)))


def _late_token(server, position):
    hello = {"other": FILLER, **server.hello()}
    return str(server.post(repeat_in_call("fedcore.register", [hello], b"x", position)))


def _long_question(server, size):
    return str(server.post(repeat_in_call("fedcore.challenge", [FILLER], b"x", size)))


def _submit_xml(server, value):
    """Submit a report with an unknown member, whose value is this XML."""
    call = repeat_in_call("fedcore.submit", _submit_params(server), b"", 0)
    head = call.head.removesuffix(b"<string>") + value.head
    tail = value.tail + call.tail.removeprefix(b"</string>")
    return str(server.post(value._replace(head=head, tail=tail)))


def _many_elements(server, elements):
    return _submit_xml(
        server, Repeated(b"<array><data>", b"<value/>", elements, b"</data></array>")
    )


def _nested_arrays(server, depth):
    arrays = -(-depth // 3)
    closing = b"</value></data></array>" * arrays
    return _submit_xml(server, Repeated(b"", b"<array><data><value>", arrays, closing))


def _long_method(server, chars):
    call = repeat_in_call(FILLER, [server.register()], b"x", chars)
    return str(server.post(call))


def _long_member_name(server, chars):
    name = Repeated(b"<struct><member><name>", b"x", chars, b"</name><value/></member></struct>")
    return _submit_xml(server, name)


def _long_number(server, digits):
    return _submit_xml(server, Repeated(b"<double>", b"0", digits, b"</double>"))


def _long_tag(server, size):
    attributes = b"".join(b' a%07x=""' % number for number in range(min(size // 12, 2 * 10**6)))
    padding = max(size - len(attributes), 0)
    return _submit_xml(server, Repeated(b"<string" + attributes, b" ", padding, b"></string>"))


def _many_samples(server, samples):
    return str(server.call("fedcore.register", server.hello(str(samples))))


LIMITS = {
    "Headers of a request": Limit(
        _SERVER.head_bytes,
        (
            coordinator_case("one", _long_header, "headers exceed 32768 bytes"),
            coordinator_case("many", _many_headers, "headers exceed 32768 bytes"),
        ),
    ),
    "A call": Limit(
        _SERVER.rpc_bytes,
        (
            coordinator_case("leave", _long_call, _ONLY_SUBMIT, SUBMIT_TOO_LARGE, 25 * 2**20),
            coordinator_case("keep_log", _long_log, _ONLY_SUBMIT, SUBMIT_TOO_LARGE, valid=2**20),
        ),
    ),
    "A call of `fedcore.submit`": Limit(
        _SERVER.inline_call_bytes, (coordinator_case("text", _long_submit, SUBMIT_TOO_LARGE),)
    ),
    "Bytes of a call before its session or token": Limit(
        _SERVER.early_bytes,
        (
            coordinator_case("register", _late_token, "within the first 65536", SUBMIT_TOO_LARGE),
            coordinator_case(
                "challenge", _long_question, "within the first 65536", SUBMIT_TOO_LARGE
            ),
        ),
    ),
    "XML elements of a call": Limit(
        xmlrpc.MAX_ELEMENTS,
        (
            coordinator_case(
                "a list", _many_elements, "more than 20000 elements", SUBMIT_TOO_LARGE, 3 * 10**6
            ),
        ),
    ),
    "Nesting of XML elements": Limit(
        xmlrpc._MAX_DEPTH, (coordinator_case("lists", _nested_arrays, "nested deeper than 40"),)
    ),
    "The name of a method": Limit(
        xmlrpc._MAX_TEXT["methodName"],
        (coordinator_case("text", _long_method, "longer than 128 characters"),),
    ),
    "The name of a struct's member": Limit(
        xmlrpc._MAX_TEXT["name"],
        (coordinator_case("text", _long_member_name, "longer than 8192 characters"),),
    ),
    "A number in XML": Limit(
        xmlrpc._MAX_TEXT["double"],
        (coordinator_case("zeros", _long_number, "longer than 400 characters"),),
    ),
    "An XML tag or comment": Limit(
        xmlrpc._MAX_MARKUP_BYTES,
        (
            coordinator_case(
                "attributes",
                _long_tag,
                "longer than 1048576 bytes",
                SUBMIT_TOO_LARGE,
                24 * 10**6,
                excess=2**18,
            ),
        ),
    ),
    "Samples of a worker": Limit(
        messages.MAX_SAMPLES,
        (coordinator_case("register", _many_samples, "less than or equal to 536870911"),),
    ),
    "Time for the headers": Limit(
        _SERVER.head_seconds, shown_by=f"{_TESTS}::test_slow_head_loses_the_connection"
    ),
    "Lowest rate of a body": Limit(
        _SERVER.pace.bytes_per_second, shown_by=f"{_TESTS}::test_slow_upload_is_stopped"
    ),
    "Time before that rate applies": Limit(
        _SERVER.pace.grace_seconds,
        shown_by="http_server/test_limits.py::test_a_transfer_at_half_the_minimum_rate_runs_out_of_time",
    ),
    "Idle time between requests": Limit(
        _SERVER.idle_seconds,
        shown_by=f"{_TESTS}::test_a_known_client_may_idle_but_not_send_a_head_slowly",
    ),
    "Unfinished calls of one client": Limit(
        _SERVER.owner_bytes, shown_by=f"{_TESTS}::test_a_workers_unfinished_calls_are_bounded"
    ),
    "Unfinished calls of all clients without a credential": Limit(
        _SERVER.anonymous_bytes, shown_by=f"{_TESTS}::test_anonymous_bytes_are_bounded_over_all"
    ),
    "Connections without a credential": Limit(
        http_limits._MAX_UNAUTHENTICATED,
        shown_by=f"{_TESTS}::test_a_flood_from_one_address_displaces_only_itself",
    ),
    "A response to a worker": Limit(
        messages.MAX_ANSWER_BYTES,
        shown_by="worker/test_distrust.py::test_a_value_out_of_bounds_ends_the_worker_and_is_named",
    ),
}

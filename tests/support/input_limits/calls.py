"""HTTP and XML-RPC, between workers and the coordinator."""

from __future__ import annotations

import select
from contextlib import ExitStack, suppress

from fedcore.coordinator.server.limits import Limits
from fedcore.http_server import limits as http_limits
from fedcore.protocol import agreed_values, messages, settings_files, xmlrpc
from fedcore.tasks.labels import Stored, find_labels

from ..limits import HANG_SECONDS  # noqa: TID252 - benchmarks import this package by another name
from .cases import Case, FunctionCall, Limit, Repeated, call_with_size, read_size
from .servers import (
    FILLER,
    CoordinatorServer,
    PatientCoordinator,
    call_of_size,
    client_of_peer,
    read_response,
    repeat_in_call,
)

_SERVER = Limits()
_TESTS = "coordinator/server/test_server.py"
_STALLED_CALL_BYTES = 64 * 1024
SUBMIT_TOO_LARGE = "at most 26214400 are allowed"
ONLY_SUBMIT = "only fedcore.submit may have more than 1048576"


def coordinator_case(name, send, says, *outer, **options):
    return Case(name, None, says, *outer, server=CoordinatorServer, send=send, **options)


def _crowd_case(name, send, says, **options):
    return Case(name, None, says, server=PatientCoordinator, send=send, **options)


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


def _many_settings_files(server, files):
    settings = dict.fromkeys(map(str, range(files)), "")
    return str(server.call("fedcore.register", server.hello() | {"settings": settings}))


def _long_agreed_value(server, chars):
    hello = server.hello() | {"agreed": {"classes": FILLER}}
    return str(server.post(repeat_in_call("fedcore.register", [hello], b"x", chars)))


def _store_long_value(folder):
    quotes = 2
    find_labels([], {"words": Stored("x" * (read_size(folder) - quotes))})


def _long_position(server, counts):
    report = {"base": "", "samples": 1, "position": [0] * counts}
    return str(server.call("fedcore.submit", server.register(), 0, report))


def _slow_head(server, missing_bytes):
    request = b"GET /healthz HTTP/1.1\r\nHost: a\r\n\r\n"
    return server.exchange(Repeated(request[: len(request) - missing_bytes], b"", 0)).decode()


def _send_unfinished(sock, call, missing_bytes):
    head = b"POST /RPC2 HTTP/1.1\r\nHost: a\r\nContent-Length: %d\r\n\r\n" % call.size_bytes
    body = b"".join(call.beginning())
    with suppress(OSError):  # refused halfway: the response is in the receive buffer
        sock.sendall(head + body[: len(body) - missing_bytes])


def _stalled_body(server, missing_bytes):
    """Send all but the end of a call, and wait."""
    call = call_of_size("fedcore.leave", [server.register(), FILLER], _STALLED_CALL_BYTES)
    with server.connect() as sock:
        _send_unfinished(sock, call, missing_bytes)
        return read_response(sock).decode()


def _first_response(sockets):
    responses = select.poll()
    by_descriptor = {sock.fileno(): sock for sock in sockets}
    for descriptor in by_descriptor:
        responses.register(descriptor, select.POLLIN)
    (descriptor, _), *_ = responses.poll(1000 * HANG_SECONDS)
    return read_response(by_descriptor[descriptor]).decode()


def _leave_unfinished(server, call, size, sources):
    """Begin calls of this size in all, each on a new connection, and return the first response."""
    if size < call.size_bytes:
        return str(server.post(call))
    with ExitStack() as stack:
        sockets = []
        for number in range(size // (call.size_bytes - 1) + 1):
            sockets.append(stack.enter_context(server.connect(sources[number % len(sources)])))
            _send_unfinished(sockets[-1], call, missing_bytes=1)
        return _first_response(sockets)


def _unfinished_of_worker(server, size):
    call = call_of_size("fedcore.leave", [server.register(), FILLER], _SERVER.rpc_bytes)
    return _leave_unfinished(server, call, size, ["127.0.0.1"])


def _unfinished_without_credential(server, size):
    call = call_of_size("fedcore.challenge", [FILLER], _SERVER.early_bytes)
    # No address reaches its own limit.
    return _leave_unfinished(server, call, size, [f"127.0.0.{host}" for host in range(1, 17)])


def _many_connections(server, connections):
    """Open connections and send nothing."""
    http_limits.raise_file_limit()
    with ExitStack() as stack:
        for _ in range(connections):
            stack.enter_context(server.connect())
        # The server accepts connections in their order, so it has then seen all of them.
        answer = _slow_head(server, 0)
        return answer if connections == 1 else server.await_line("connection_evicted")


def _read_response(folder):
    with client_of_peer(folder / "response") as client:
        client.call("fedcore.next_task", ("session", 0.0))


def _long_response(folder, size):
    head, _, tail = xmlrpc.encode_response("FILLER").partition(b"FILLER")
    Repeated.of_size(size, head, b"x", tail).write(folder / "response")
    return FunctionCall(_read_response)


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
            coordinator_case("leave", _long_call, ONLY_SUBMIT, SUBMIT_TOO_LARGE, 25 * 2**20),
            coordinator_case("keep_log", _long_log, ONLY_SUBMIT, SUBMIT_TOO_LARGE, valid=2**20),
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
    "Settings files of a worker": Limit(
        settings_files.MAX_SETTINGS_FILES,
        (
            coordinator_case(
                "register", _many_settings_files, "at most 64 items", ONLY_SUBMIT, 4000, valid=64
            ),
        ),
    ),
    "A [stored value](scripts.md#what-the-model-remembers) as JSON": Limit(
        agreed_values.MAX_VALUE_CHARS,
        (
            coordinator_case(
                "register",
                _long_agreed_value,
                "at most 65536 characters",
                SUBMIT_TOO_LARGE,
                10**6,
                valid=2**16,
            ),
            Case("a script", call_with_size(_store_long_value), "65,536 characters", valid=2**16),
        ),
    ),
    "Counts in a report's `position`": Limit(
        messages.MAX_POSITION_COUNTS,
        (
            coordinator_case(
                "submit",
                _long_position,
                "at most 32 items",
                "more than 20000 elements",
                9000,
                valid=32,
            ),
        ),
    ),
    "Time for the headers": Limit(
        _SERVER.head_seconds,
        (
            coordinator_case(
                "unfinished", _slow_head, "took more than 10 s", sizes={"endless": 2}, valid=0
            ),
        ),
    ),
    "Lowest rate of a body": Limit(
        _SERVER.pace.bytes_per_second,
        (
            coordinator_case(
                "stalled",
                _stalled_body,
                "lowest rate is 65536 bytes per second",
                # In the first 10 s, 655 bytes are a thousandth of the rate.
                sizes={"the last byte": 1, "thousandfold": _STALLED_CALL_BYTES - 655},
                valid=0,
            ),
        ),
    ),
    "Time before that rate applies": Limit(
        _SERVER.pace.grace_seconds,
        (
            coordinator_case(
                "no body",
                _stalled_body,
                "after 10 s",
                sizes={"endless": _STALLED_CALL_BYTES},
                valid=0,
            ),
        ),
    ),
    "Idle time between requests": Limit(
        _SERVER.idle_seconds,
        shown_by=f"{_TESTS}::test_a_known_client_may_idle_but_not_send_a_head_slowly",
    ),
    "Unfinished calls of one client": Limit(
        _SERVER.owner_bytes,
        (_crowd_case("a worker", _unfinished_of_worker, "may have 8388608 bytes", factor=20),),
    ),
    "Unfinished calls of all clients without a credential": Limit(
        _SERVER.anonymous_bytes,
        (
            _crowd_case(
                "addresses",
                _unfinished_without_credential,
                "may have 33554432 bytes",
                factor=3,
                needs_linux=True,
            ),
        ),
    ),
    "Connections without a credential": Limit(
        http_limits._MAX_UNAUTHENTICATED,
        (
            _crowd_case(
                "silent", _many_connections, "2048 connections without a credential", factor=3
            ),
        ),
    ),
    "A response to a worker": Limit(
        messages.MAX_ANSWER_BYTES,
        (Case("text", _long_response, "longer than 2097152 bytes"),),
    ),
}

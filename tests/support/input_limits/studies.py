"""Hubs, sites and analyses."""

from __future__ import annotations

import io
import ssl
from contextlib import closing
from functools import partial
from urllib.parse import urlsplit

from fedcore._util.files.guarded_path import GuardedPath
from fedcore.client.transport.http import HttpClient
from fedcore.http_server.budget import SMALL_BODY_BYTES
from fedcore.tasks import Context
from fedcore_studies import gateway
from fedcore_studies.analyses.expressions import parser
from fedcore_studies.analyses.regression import formula
from fedcore_studies.federation import invitation, offers, site_endpoint
from fedcore_studies.federation.console import server as console
from fedcore_studies.federation.site import inspection, job_folder
from fedcore_studies.federation.site.gate import hub_watcher
from fedcore_studies.federation.site.identity import prove_identity
from fedcore_studies.sandbox import channel, process
from fedcore_studies.sandbox.settings import SandboxSettings
from fedcore_studies.sandbox.start import start_task

from ..local_federation import LocalFederation  # noqa: TID252 - benchmarks import this package by another name
from .cases import Case, Command, FunctionCall, Limit, Repeated, call_with_size, read_size
from .offers import LIMITS as OFFER_LIMITS
from .projects import gzipped_zeros
from .servers import FILLER, Server, call_of_size, repeat_in_call

_SITE = "a"
_TESTS = "studies/federation"
_CALL_TOO_LARGE = "at most 2097152 are allowed"
_TOO_LONG = "longer than 4000 characters"
_PRINTING_TASK = """
class Task:
    def __init__(self, context):
        for _ in range(0, {size}, 4000):
            print("x" * 3999)

    def samples(self):
        return 40

    def train(self, weights, work): ...
"""


class HubServer(Server):
    """A hub that one site has joined."""

    rpc_path = "/site/RPC2"

    def __init__(self, folder, start):
        super().__init__(folder, start)
        self._federation = LocalFederation(folder, [_SITE])
        self.port = urlsplit(self._federation.invitation.address).port
        self.run(["hub", "serve", "--page-port=0", "--host=127.0.0.1"], "live page")

    def connect(self):
        tls = ssl.create_default_context(cafile=self._federation.hub.authority)
        return tls.wrap_socket(super().connect(), server_hostname="127.0.0.1")

    def make_token(self):
        letter = self._federation.invitation
        client = HttpClient(f"{letter.address}/site", self._federation.hub.authority)
        with closing(client):
            key_file = self.folder / _SITE / f"{_SITE}.key"
            return prove_identity(client, key_file, _SITE, 0, 0, letter.hub_key)


class ConsoleServer(Server):
    """A site, whose hub is not running."""

    def __init__(self, folder, start):
        super().__init__(folder / _SITE, start)
        LocalFederation(folder, [_SITE])
        line = self.run(["site", "run", "--console-port=0"], "http://")
        self.address = urlsplit(line[line.index("http://") :].split()[0])
        self.port = self.address.port


def _hub_case(name, send, says, *outer):
    return Case(name, None, says, *outer, server=HubServer, send=send)


def _long_poll(server, size):
    return str(server.post(call_of_size("fedcore.jobs", [server.make_token(), {}, FILLER], size)))


def _long_question(server, size):
    return str(server.post(call_of_size("fedcore.challenge", [FILLER], size)))


def _many_jobs(server, jobs):
    distinct = min(jobs, 20_000)  # they fill a call, so any further ones are not read
    report = {"states": dict.fromkeys(map(str, range(distinct)), "ready")}
    params = [server.make_token(), report, FILLER]
    return str(server.post(repeat_in_call("fedcore.jobs", params, b" " * 80, jobs - distinct)))


def _long_note(server, chars):
    params = [server.make_token(), {"notes": {"a": FILLER}}, ""]
    return str(server.post(repeat_in_call("fedcore.jobs", params, b"x", chars)))


def _long_form(server, size):
    form = Repeated.of_size(size, b"by=", b"x")
    origin = f"Origin: http://127.0.0.1:{server.port}"
    return server.request(f"POST {server.address.path}studies/a", form, origin).decode()


def _long_invitation(folder, size):
    LocalFederation(folder, [_SITE])
    text = (folder / "federation.invitation").read_bytes()
    Repeated.of_size(size, text, b" ").write(folder / "long.invitation")
    return Command(["site", "join", "long.invitation", _SITE])


def _store_results(folder):
    with (folder / "results.tar.gz").open("rb") as file:
        # A site reads no longer an answer.
        job_folder.store_results(GuardedPath(folder), file.read(2 * offers.MAX_RESULTS_BYTES))


def _long_results(folder, size):
    archive = b"".join(gzipped_zeros("table.csv", 0).beginning())
    Repeated.of_size(size, archive, b"\0").write(folder / "results.tar.gz")
    return FunctionCall(_store_results)


def _large_results(folder, size):
    gzipped_zeros("table.csv", size).write(folder / "results.tar.gz")
    return FunctionCall(_store_results)


def _read_message(folder):
    with (folder / "message").open("rb") as file:
        channel.decode(partial(io.BufferedReader.readinto, file), 0, {})


def _long_message(folder, size):
    Repeated(size.to_bytes(8, "little"), b" ", size, bytes(8)).write(folder / "message")
    return FunctionCall(_read_message)


def _print_in_sandbox(folder):
    """Start a real child. Its output takes the same way with and without confinement."""
    for name in "project", "state":
        (folder / name).mkdir()
    (folder / "project/task.py").write_text(_PRINTING_TASK.format(size=read_size(folder)))
    context = Context(0, 1, 0, job_dir=folder / "project", state_dir=folder / "state")
    start_task("task:Task", SandboxSettings(enabled=False), [], context)


def _parse_expression(folder):
    parser.parse_expression((folder / "text").read_text())


def _parse_formula(folder):
    import polars as pl

    schema = pl.DataFrame(schema={f"x{number}": pl.Float64 for number in range(40)})
    formula.FormulaParser((folder / "text").read_text(), schema).formula()


def _parsed_by(function, make_text):
    def prepare(folder, size):
        (folder / "text").write_text(make_text(size))
        return FunctionCall(function)

    return prepare


def _crossed(terms):
    """Return a formula with at least this many terms: n crossed variables have 2**n - 1."""
    return "x0 ~ " + " * ".join(f"x{number + 1}" for number in range(terms.bit_length()))


LIMITS = {
    "A call of a site": Limit(
        site_endpoint.MAX_CALL_BYTES, (_hub_case("a poll", _long_poll, _CALL_TOO_LARGE),)
    ),
    "Bytes of that call before its token": Limit(
        SMALL_BODY_BYTES,
        (_hub_case("challenge", _long_question, "within the first 8192", _CALL_TOO_LARGE),),
    ),
    "Jobs in a site's report": Limit(
        offers.MAX_JOBS, (_hub_case("states", _many_jobs, "at most 1000 items", _CALL_TOO_LARGE),)
    ),
    "A site's note on a job": Limit(
        offers.MAX_NOTE_CHARS, (_hub_case("text", _long_note, "at most 2000 characters"),)
    ),
    "An invitation or a reply": Limit(
        invitation._MAX_BYTES, (Case("join", _long_invitation, "at most 4 MiB"),)
    ),
    "A form of a site's console": Limit(
        console._MAX_FORM_BYTES,
        (
            Case(
                "a study",
                None,
                "at most 1048576 are allowed",
                server=ConsoleServer,
                send=_long_form,
            ),
        ),
    ),
    **OFFER_LIMITS,
    "Connections of sites to a gateway": Limit(
        gateway._MAX_CONNECTIONS,
        shown_by="http_server/test_budget.py::test_a_full_server_closes_the_oldest_connection_of_whoever_has_too_many",
    ),
    "CPU time to check an offer": Limit(
        inspection.MAX_CPU_SECONDS,
        shown_by=f"{_TESTS}/site/test_inspection.py::test_an_inspection_ends_at_its_limit",
    ),
    "Polls of a site in a second": Limit(
        hub_watcher._POLLS_PER_SECOND,
        shown_by=f"{_TESTS}/hub/test_server.py::test_a_hub_that_always_has_news_cannot_make_a_site_spin",
    ),
    "A job's results after compression": Limit(
        offers.MAX_RESULTS_BYTES, (Case("padding", _long_results, "has more than 8 MiB"),)
    ),
    "A job's results at a site": Limit(
        job_folder.MAX_STORED_RESULTS_BYTES,
        (
            Case(
                "zeros", _large_results, "results exceed 32 MiB", "has more than 8 MiB", 63 * 2**20
            ),
        ),
    ),
    "A message from the sandbox": Limit(
        channel.MAX_JSON_BYTES, (Case("spaces", _long_message, "allowed: 8388608 bytes"),)
    ),
    "Output of code in the sandbox": Limit(
        process.MAX_LOG_BYTES,
        (
            Case(
                "long lines",
                call_with_size(_print_in_sandbox),
                "after_bytes=67108864",
                factor=10,
                valid=60 * 2**20,
                needs_linux=True,
            ),
        ),
    ),
    "An expression or a formula": Limit(
        parser._MAX_CHARS,
        (Case("a name", _parsed_by(_parse_expression, lambda size: "x" * size), _TOO_LONG),),
    ),
    "Nesting of its parentheses": Limit(
        parser._MAX_DEPTH,
        (
            Case(
                "a name",
                _parsed_by(_parse_expression, lambda size: "(" * size + "x" + ")" * size),
                "allowed: 20 levels",
                _TOO_LONG,
                1999,
            ),
        ),
    ),
    "Operations of an expression": Limit(
        parser._MAX_OPERATIONS,
        (
            Case(
                "a sum",
                _parsed_by(_parse_expression, lambda size: "x" + "+x" * size),
                "more than 100 operations",
                _TOO_LONG,
                1999,
            ),
        ),
    ),
    "Terms of a formula": Limit(
        formula._MAX_TERMS,
        (Case("products", _parsed_by(_parse_formula, _crossed), "too many terms; allowed: 2000"),),
    ),
}

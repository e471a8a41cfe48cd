"""Who gets in, and what a hub or a worker can make the console do."""

import os
import re
import socket
from contextlib import closing
from typing import get_args, get_origin
from urllib.parse import urlsplit

import psutil
import pytest
from pydantic import BaseModel, ValidationError

from fedcore.protocol.messages import MetricBounds, PrivacyPlan
from fedcore_studies.federation.console import server
from fedcore_studies.federation.console.pages import Pages
from fedcore_studies.federation.console.receipt import receipt_text, write_receipt
from fedcore_studies.federation.console.server import start_console
from fedcore_studies.federation.offers import Offer
from fedcore_studies.federation.site.causes import CauseKind, VerdictCause
from fedcore_studies.federation.site.records import RecordedEnd, TrialOutcome
from fedcore_studies.federation.site.verdicts import Finding
from support.console import fetch
from tests.studies.federation.console.served import RECEIPT, REQUEST

pytestmark = pytest.mark.integration

MARKUP = "\"'></textarea></title><xss>\u202e\x1b"
DECLINE = f"{REQUEST}/decline"


def report_path(site):
    return re.search(r'href="([^"]*/report.html)"', site.get(RECEIPT).html)[1]


def test_no_route_answers_without_the_secret(site):
    site.ask()
    for method, route, _ in Pages(site.steward, site.folder, "").routes():
        path = re.sub(
            r"\{.*?\}", "study", re.sub(r"\{action.*?\}", "decline", route.partition("}")[2])
        )
        for key in "", "/" + "0" * 32, urlsplit(site.url).path[:-2], "/%C3%A9%FF":
            answer = fetch(
                site.url, key + path or "/", {"by": "Outsider"} if method == "POST" else None
            )
            assert (answer.status, "full address" in answer.text) == (403, True), (key, route)
    assert site.steward.store.read_decisions() == []


@pytest.mark.parametrize(
    "origin", ["https://evil.example", "http://127.0.0.1:1", "http://localhost", "null", None]
)
def test_a_form_from_another_origin_is_refused_even_with_the_secret(site, origin):
    site.ask()
    assert fetch(site.url, DECLINE, {"by": "Outsider"}, Origin=origin).status == 403
    assert not site.decisions.declined


@pytest.mark.parametrize(
    ("host", "statuses"),
    [
        *(
            (host, [403, 403])
            for host in (
                "evil.example:8471",
                "localhost.evil.example",
                "127.0.0.1.evil.example:8471",
            )
        ),
        *(
            pytest.param(host, [200, 303], id=f"forwarded from {host}")
            for host in ("localhost:9000", "127.0.0.1:9000", "[::1]:9000")
        ),
    ],
)
def test_only_names_of_the_loopback_are_accepted(site, host, statuses):
    site.ask()
    page, posted = (
        fetch(site.url, DECLINE, form, Host=host, Origin=f"http://{host}")
        for form in (None, {"by": "Data Steward"})
    )
    assert [page.status, posted.status] == statuses
    assert urlsplit(site.url).netloc not in page.html + str(posted.headers)


def test_pages_set_no_cookie_cannot_be_framed_and_keep_their_address_to_themselves(site):
    for answer in site.get(), site.get("/"), site.get("requests/unknown"):
        assert {"default-src 'none'", "frame-ancestors 'none'"} <= set(
            answer.headers["Content-Security-Policy"].split("; ")
        )
        assert (answer.headers["Referrer-Policy"], answer.headers["Set-Cookie"]) == (
            "same-origin",
            None,
        )


def test_the_secret_is_private_survives_a_restart_and_is_never_empty(site):
    file = site.steward.store.folder / "console.secret"
    assert file.stat().st_mode & 0o777 == 0o600
    with closing(start_console(site.state_dir, site.folder / "site.yaml", 0)) as again:
        assert urlsplit(again.url).path == urlsplit(site.url).path
    file.write_text("")
    with pytest.raises(ValueError, match="delete it"):
        start_console(site.state_dir, site.folder / "site.yaml", 0)


def test_a_second_console_has_its_own_port_and_secret(site, monkeypatch):
    own = urlsplit(site.url)
    assert {
        one.laddr.ip
        for one in psutil.Process().net_connections("tcp")
        if one.laddr.port == own.port and one.status == "LISTEN"
    } == {"127.0.0.1"}
    with pytest.raises(ValueError, match="choose another --console-port"):
        start_console(site.folder / "other", site.folder / "site.yaml", own.port)
    monkeypatch.setattr(server, "DEFAULT_PORT", own.port)
    with closing(start_console(site.folder / "other", site.folder / "site.yaml", None)) as other:
        assert (fetch(other.url).status, fetch(other.url, own.path).status) == (200, 403)


def has_text(annotation):
    return annotation is str or any(map(has_text, get_args(annotation)))


def with_markup(model, refused):
    """Return a message with markup in every field that holds text, and add the fields that do not
    accept it to ``refused``.
    """
    for name, field in type(model).model_fields.items():
        if isinstance(value := getattr(model, name), BaseModel):
            value = with_markup(value, refused)
        elif has_text(field.annotation):
            value = {tuple: (MARKUP,), dict: {MARKUP: MARKUP}}.get(
                get_origin(field.annotation), MARKUP
            )
        elif isinstance(value, tuple):
            value = tuple(
                with_markup(one, refused) if isinstance(one, BaseModel) else one for one in value
            )
        try:
            model = type(model)(**dict(model) | {name: value})
        except ValidationError:
            refused.add(name)
    return model


@pytest.mark.parametrize("state", ["waiting", "approved", "paused", "declined", "refused", "ended"])
def test_markup_in_every_field_of_an_offer_and_in_file_names_is_shown_as_text(site, state):
    name, refused, findings = '"><xss>.csv', set(), (Finding(problem=MARKUP, remedy=MARKUP),)
    plan = PrivacyPlan(
        epsilon=1,
        delta=1e-6,
        clip=1,
        rounds=5,
        epochs=1,
        metrics=[MetricBounds(name="loss", min=0, max=1)],
    )
    offer = site.ask_with_code({name: MARKUP.encode()}).offer
    offer = with_markup(Offer(**dict(offer) | {"privacy": plan}), refused)
    assert refused == {
        "uid",
        "name",
        "namespace",
        "path",
        "methods",
        "sha256",
        "requirements",
        "entrypoint",
        "dataset",
        "sites",
        "validation_sites",
        "pending",
        "suspended",
        "hub_version",
        "pretrained_models",
        "settings",
    }
    site.receive({name: "<xss>,b\n<xss>,1\n"})
    site.log("joined", dataset="stays", disclosure="aggregate", columns=[MARKUP])
    site.log("summed", round=1, metrics={f"metrics.{MARKUP}": [0, 1, 2]})
    with site.editing() as job:
        job.offer = offer
        job.verdict.terms = ((MARKUP, MARKUP),)
        job.started_at = 1.0
        job.ended_at = 1.0 if state == "ended" else None
        job.end = RecordedEnd(message=MARKUP)
        job.used_data = (("stays", ""),)
        causes = [VerdictCause(kind, MARKUP, MARKUP) for kind in CauseKind]
        first = [cause for cause in causes if cause.state == state and cause.need is None]
        risk = VerdictCause(CauseKind.SIMILAR_PEOPLE, MARKUP)
        job.verdict.causes = (*first, *job.verdict.causes, risk)
        assert job.state == state
        job.error = MARKUP
        job.verdict.warnings, job.trial, job.verdict.use.columns = (
            findings,
            TrialOutcome(state="failed", errors=findings),
            (MARKUP,),
        )
    paths = [
        DECLINE,
        f"{REQUEST}/tell",
        f"studies/{site.job.id}",
        "datasets",
        "history",
        RECEIPT,
        "requests/%3Cxss%3E",
        *(["", REQUEST] * (state != "ended")),
    ]
    for html in [
        *(site.get(path).html for path in paths),
        write_receipt(site.state_dir, "study").read_text(),
    ]:
        assert "&lt;xss&gt;" in html
        assert not re.search("<xss|[\u202e\x1b]", html)
    assert not re.search("[\u202e\x1b]", receipt_text(site.state_dir, "study"))


def test_the_address_of_a_result_opens_nothing_but_the_results_of_its_job(site):
    site.ask()
    site.receive({"report.html": "report", "page.xhtml": "page"})
    path, secret = report_path(site), urlsplit(site.url).path.strip("/")
    assert (
        site.get(path).headers["Content-Security-Policy"].startswith("sandbox; default-src 'none'")
    )
    assert (
        site.get(path.replace("report.html", "page.xhtml"))
        .headers["Content-Disposition"]
        .startswith("attachment")
    )
    assert secret not in path + site.get(f"{path}.missing").html
    assert {
        site.get(other).status
        for other in (path.partition("results")[0], path.replace(site.job.id, "other"))
    } == {403}


def test_links_in_the_folder_of_a_job_are_not_followed(site):
    site.ask()
    folder, table = site.receive({"report.html": "report"}), site.folder / "stays.csv"
    base, before = report_path(site).removesuffix("report.html"), table.read_text()
    (folder / "stays.csv").symlink_to(table)
    os.mkfifo(folder / "pipe.csv")
    assert {
        site.get(base + name).status
        for name in ("stays.csv", "pipe.csv", "..%2F..%2F..%2Fstays.csv")
    } == {404}
    assert "stays.csv" not in site.get(RECEIPT).text
    folder.rename(folder.with_name("moved"))
    folder.symlink_to(site.folder)
    assert site.get(f"{base}stays.csv").status == 404
    assert "No results have arrived" in site.get(RECEIPT).text
    folder.with_name("receipt.html").symlink_to(table)
    assert not write_receipt(site.state_dir, "study").is_symlink()
    assert table.read_text() == before


def test_behind_a_proxy_only_the_name_from_the_proxy_counts(site):
    site.ask()
    site.set_policy(userHeader="X-User")
    proxy = {"Host": "site.example.org", "Origin": "https://site.example.org", "X-User": "steward"}
    form = {"by": "Typed", "user": "Typed"}
    assert site.get().status == 403
    for wrong in {"X-User": None}, {"X-User": ""}, {"x-user": "second"}, {"Origin": "https://a.b"}:
        assert fetch(site.url, DECLINE, form, **proxy | wrong).status == 403
    assert site.get("/", **proxy).status == 403
    assert "You are signed in as steward" in site.get(DECLINE, **proxy).text

    (site.folder / "site.yaml").write_text("{")
    assert site.get().status == 403
    assert fetch(site.url, DECLINE, form, **proxy).status == 303
    assert [entry.by for entry in site.decisions.history] == ["steward"]


def test_nobody_else_can_listen_where_a_browser_looks_first(site):
    try:
        outsider = socket.create_server(("::1", 0), family=socket.AF_INET6)
    except OSError:
        pytest.skip("this machine has no IPv6")
    with outsider, pytest.raises(ValueError, match="choose another"):
        start_console(site.state_dir, site.folder / "site.yaml", outsider.getsockname()[1])
    with pytest.raises(OSError, match="in use"):
        socket.create_server(("::1", urlsplit(site.url).port), family=socket.AF_INET6)

"""The console in Chromium."""

from concurrent.futures import ThreadPoolExecutor
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from threading import Thread
from urllib.parse import urlsplit

import pytest

from fedcore.spec.sections.codebook import Codebook
from fedcore_studies.federation.console.receipt import write_receipt
from fedcore_studies.federation.console.server import start_console
from fedcore_studies.federation.site.causes import CauseKind, VerdictCause
from fedcore_studies.federation.site.verdicts import Finding
from tests.studies.federation.console.browsing import ConsoleTab
from tests.studies.federation.console.served import RECEIPT, REQUEST
from tests.studies.federation.console.test_mapping import CODEBOOK, EXPORT, MAPPING
from tests.studies.federation.console.test_study import ask
from tests.studies.federation.console.test_study_request import request_study

pytestmark = pytest.mark.integration


@pytest.fixture
def tab(site):
    with ConsoleTab() as opened:
        yield opened


def test_a_steward_approves_with_the_keyboard_alone(site, tab):
    site.ask()
    tab.visit(site.url)
    assert "Trying the job on your data" in tab.follow("Age and illness")
    assert site.look().trial.state == "passed"
    tab.wait_for("The trial on your data passed", "Approve this request")
    assert tab.problems() == []
    tab.approve()
    assert site.look().state == "approved"
    assert all(
        url.startswith(site.url)
        for url in tab.requests
        if url.startswith("http") and "favicon" not in url
    )
    assert tab.errors == []


def test_the_pages_are_accessible_and_fit_a_narrow_window(site, tab):
    site.ask_with_code(
        {"x" * 200: b"y" * 500, "data.bin": b"\0"}, title="T" * 200, purpose="p" * 2000
    )
    site.receive(
        {"table.csv": "\n".join([",".join(["a_wide_column"] * 12)] * 2), "report.html": ""}
    )
    site.set_policy({"privacy": {"epsilon": 8, "unit": "record"}})
    with site.editing() as job:
        job.started_at, job.error, job.verdict.warnings = (
            1.0,
            "e" * 300,
            (Finding(problem="A partner is missing.", remedy="Ask why."),),
        )
    for path in "", REQUEST, f"{REQUEST}/decline", "datasets", "history", RECEIPT:
        tab.visit(site.url + path)
        assert tab.problems() == [], path


def test_a_study_is_approved_and_paused_with_the_keyboard_alone(site, tab):
    ask(site, "study")
    site.read_request()
    tab.visit(site.url + REQUEST)
    assert tab.problems() == []
    tab.approve()
    ask(site, "second", rounds=51)
    tab.wait_for("The job is running")
    tab.follow("Go to the study")
    tab.tab_to("Your name")
    tab.page.keyboard.insert_text("Data Steward")
    assert "Resume the study" in tab.follow("Pause the study")
    assert tab.problems() == []


def test_the_request_of_a_study_with_fifty_variables_fits_two_screens(site, tab):
    names = [f"measure_{number}" for number in range(48)]
    (site.folder / "stays.mapping.yaml").write_text(
        "".join(f"{name}: {{absent: true}}\n" for name in names)
    )
    codebook = Codebook(
        variables={name: {} for name in ["age", "ill", *names]},
        derived={"is_old": {"value": "age > 65"}},
        include=["age >= 32"],
    )
    kinds = ["statistics", "regression", "curves"]
    record = request_study(site, codebook, kinds=kinds, results_by_site=True)
    site.read_request(f"requests/{record.id}")
    tab.visit(f"{site.url}requests/{record.id}")
    tab.page.set_viewport_size({"width": 1400, "height": 900})
    assert tab.page.evaluate("document.documentElement.scrollHeight") <= 2 * 900
    assert tab.problems() == []


def test_a_long_receipt_prints_on_one_page(site, tab):
    words, names = (
        "Many long words " * 200,
        [f"a_rather_long_name_{number}" for number in range(100)],
    )
    site.ask_with_code(
        title=words[:200], purpose=words[:2000], contact=words[:300], ethics_reference=words[:200]
    )
    with site.editing() as job:
        job.verdict.causes += (VerdictCause(CauseKind.NEW_WARNING, words),)
        job.verdict.warnings = (Finding(problem=words),)
    for _ in range(5):
        site.steward.approve("study", site.job.version, words[:200])
        site.steward.decline("study", words[:200], words[:1500])
    site.log("joined", dataset="stays", disclosure="aggregate", columns=None)
    site.log("registered", samples=100, eval_samples=20)
    site.log(
        "sent",
        round=1,
        bytes=100,
        report={"metrics": dict.fromkeys(names, 1), "scores": [{"metrics": {"loss": 1}}]},
    )
    site.log(
        "summed",
        round=1,
        metrics={f"metrics.{name}": [0, slot % 3, slot % 4] for slot, name in enumerate(names)},
    )
    site.receive({"table.csv": "a,b\n" * 150})
    for url in site.url + RECEIPT, write_receipt(site.state_dir, "study").as_uri():
        assert "What left" in tab.visit(url)
        assert tab.printed_pages() == 1


def test_a_report_from_the_hub_runs_no_script_and_does_not_learn_the_secret(site, tab):
    site.ask()
    site.receive({"report.html": "<p>harmless</p><script>document.body.innerText = 'ran'</script>"})
    tab.visit(site.url + RECEIPT)
    assert tab.follow("Open the full report") == "harmless"
    assert tab.page.evaluate("[window.origin, document.referrer]") == ["null", ""]
    assert not tab.page.evaluate("location.href").startswith(site.url)


def test_a_new_secret_escapes_a_service_worker_from_when_the_port_was_free(site, tab):
    port = urlsplit(site.url).port
    (site.folder / "worker.js").write_text("onfetch = e => e.respondWith(new Response('planted'))")
    site.console.close()
    handler = partial(SimpleHTTPRequestHandler, directory=site.folder)
    with ThreadingHTTPServer(("127.0.0.1", port), handler) as outsider:
        Thread(target=outsider.serve_forever, daemon=True).start()
        tab.visit(site.url)
        tab.page.evaluate(
            "navigator.serviceWorker.register('/worker.js')"
            ".then(() => navigator.serviceWorker.ready).then(() => true)"
        )
        outsider.shutdown()

    (site.steward.store.folder / "console.secret").unlink()
    # The console cannot start its event loop in this thread, where Playwright's is running.
    with ThreadPoolExecutor() as pool:
        starting = pool.submit(start_console, site.state_dir, site.folder / "site.yaml", port)
    site.console = starting.result()
    assert tab.visit(site.url) == "planted"
    assert "FedCore site console" in tab.visit(site.console.url + "history")


def test_a_table_is_mapped_with_the_keyboard_alone(site, tab):
    (site.folder / "stays.csv").write_text(EXPORT)
    (site.folder / "stays.mapping.yaml").write_text("ill: {codes: {N: no, J: yes}}")
    site.ask_with_code(codebook=CODEBOOK)
    tab.visit(site.url + MAPPING)
    assert tab.problems() == []
    for label, text in ("Your column", "Months"), ("Multiply by", "0.1"), ("Your name", "Steward"):
        tab.tab_to(label)
        tab.page.keyboard.insert_text(text)
    assert "The table fits the codebook" in tab.follow("Save and check")

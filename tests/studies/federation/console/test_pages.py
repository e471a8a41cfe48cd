"""What a steward reads and decides, with the site's real runner and trials."""

import re
from datetime import UTC, datetime

import pytest

from fedcore.privacy.accounting import compute_epsilon
from fedcore.privacy.ledger import Charge, open_ledger
from fedcore.protocol.messages import PrivacyPlan
from fedcore.spec.analyses import BUILT_IN_ANALYSES
from fedcore_studies.federation.console.request import read_request
from fedcore_studies.federation.site.verdicts import Sharing
from support.console import approve
from tests.studies.federation.console.served import RECEIPT, REQUEST, ROWS

pytestmark = pytest.mark.integration


def test_a_request_says_who_asks_which_columns_what_leaves_and_the_risk(site):
    job = site.ask()
    plain = site.read_request().text.partition("Technical details")[0]
    for text in (
        "Study office",
        "Find risk factors.",
        "Columns ill, age",
        "sums over all rows",
        "trust the organizer",
        "north, south",
    ):
        assert text in plain
    assert job.offer.fingerprint in plain
    assert "Formula ill ~ age" in plain
    assert not re.search("entrypoint|slot|epoch|worker|coordinator|SHA|round|release|Fewest", plain)


@pytest.mark.parametrize(
    ("terms", "said", "unsaid"),
    [
        ({}, "according to the code's author", "built into FedCore"),
        ({"masked": False, "cohort": None}, "own answers, unmasked", "answers are masked"),
        (
            {"masked": False, "cohort": None, "evaluate_only": True},
            "only in combination",
            "untrained model",
        ),
        ({"disclosure": "detailed"}, "even to an honest organizer", "Your files stay here"),
        (
            {"privacy": PrivacyPlan(epsilon=2, delta=1e-6, clip=1, rounds=5, epochs=1)},
            "epsilon, is 2",
            "have to trust",
        ),
        ({}, "but not what the total itself reveals", "Without masking"),
        ({}, "if they answer the same question without you", "Without masking"),
        ({"masked": False, "cohort": None}, "easier to single out a person", "Masking hides"),
        ({}, "partners too, may learn about records", "Random noise"),
        ({}, "a site that has nearly all the data", "Random noise"),
        ({"epochs": 10}, "hardly hides your part", "Random noise"),
    ],
)
def test_the_words_follow_the_terms(site, terms, said, unsaid):
    site.set_policy({"allow": "detailed"})
    site.ask_with_code(**terms)
    text = site.get(REQUEST).text
    assert (said in text, unsaid in text, "There is no sandbox" in text) == (True, False, True)


def test_a_validation_of_a_built_in_model_is_not_described_as_its_fit(site):
    roles = {"evaluate_only": True, "rounds": 0, "validation_sites": ["clinic", "north"]}
    site.set_policy({"allow": "detailed"})
    site.ask(
        entrypoint=BUILT_IN_ANALYSES["boosting"].task,
        parameters={"target": "ill", "objective": "binary", "features": "age"},
        masked=False,
        cohort=None,
        methods=[],
        settings={},
        algorithm="fedavg",
        metrics=["roc_auc"],
        **roles,
    )
    text = site.read_request().text
    assert all(
        said in text
        for said in (
            "Testing a model",
            "only measures how well",
            "clinic, north",
            "decline instead",
        )
    )
    assert not any(
        unsaid in text for unsaid in ("is fitted", "Totals can give away", "No other site")
    )


def test_opening_a_request_starts_its_trial_and_the_page_reloads_only_while_it_has_no_fields(site):
    assert site.ask().trial is None
    trying = site.get(REQUEST)
    assert ("Refresh" in trying.headers, "<input" in trying.html) == (True, False)
    assert site.post(action="approve", compared="on").status == 400
    passed = site.read_request()
    assert ("Refresh" in passed.headers, "<input" in passed.html) == (False, True)
    assert "confirm that your partners" in site.post(action="approve").text.lower()
    approve(site.url, "study")
    assert site.look().state == "approved"


@pytest.mark.parametrize(
    "table",
    [
        pytest.param(None, id="a wrong path"),
        pytest.param(ROWS.replace("age", "years"), id="a missing column"),
        pytest.param(ROWS.replace(",1\n", ",0\n", 29), id="a small category"),
    ],
)
def test_a_failed_trial_shows_its_remedy_and_can_be_repeated(site, table):
    file = site.folder / "stays.csv"
    file.unlink() if table is None else file.write_text(table)
    site.ask()
    text = site.read_request().text
    assert re.search("The trial on your data failed .+ What to do: .+ Try again", text)
    assert "Approve this request" not in text
    file.write_text(ROWS)
    site.post(action="try")
    assert "Approve this request" in site.read_request().text


def test_the_organizer_gets_an_error_only_as_the_steward_has_edited_it(site):
    (site.folder / "stays.csv").unlink()
    site.ask()
    site.read_request()
    assert re.search("<textarea.*stays.csv", site.get(f"{REQUEST}/tell").html)
    assert (
        "Our export is late.</textarea>"
        in site.post(f"{REQUEST}/tell", text="Our export is late.", by=" ").html
    )
    site.post(f"{REQUEST}/tell", text="Our export is late.")
    site.look()
    assert "Our export is late." in str(site.reports[-1])
    assert "stays.csv" not in str(site.reports)


def test_a_steward_can_decline_reconsider_and_withdraw(site):
    site.ask()
    site.post(f"{REQUEST}/decline", text="No ethics vote.")
    assert "Start the trial" in site.read_request().text
    assert "No ethics vote." in str(site.reports[-1])
    site.post(action="try")
    site.look()
    approve(site.url, "study")
    assert "Withdraw from this job" in site.read_request().text
    site.post(f"{REQUEST}/decline")
    assert site.look().state == "declined"
    assert [one.action for one in site.decisions.history] == ["declined", "approved", "withdrew"]


def test_changed_terms_are_explained_without_asking_for_the_fingerprint_again(site):
    site.ask()
    site.approve()
    site.ask(rounds=6)
    text = site.read_request().text
    assert (
        "Why you are being asked again Its terms differ from those that were approved: rounds"
        in text
    )
    assert ("Approve this request" in text, "Fingerprint" in text) == (True, False)


def test_a_refusal_names_its_remedy(site):
    site.set_policy(codeReviewers=[])
    site.ask_with_code()
    assert re.search(
        "Your site refuses this job .* fedcore site allow-code", site.get(REQUEST).text
    )


def test_consent_and_review_are_separate(site):
    site.ask_with_code()
    refused = site.post(action="approve", compared="on", reviewed="on", comparison="on")
    assert "not one of this site's code reviewers" in refused.text
    assert re.findall(r'name="(\w+)"[^>]* checked', refused.html) == [
        "comparison",
        "compared",
        "reviewed",
    ]
    assert site.decisions.history == ()
    site.post(action="approve", compared="on", comparison="on", by="Code Reviewer")
    assert (site.decisions.reviews, site.decisions.approval.sharing) == (
        (),
        Sharing(metrics=(), comparison=True),
    )
    assert re.search(
        "Needs a code review.*needs accuracy .* will not leave", site.read_request().text
    )
    assert site.post(action="review", by="Code Reviewer").status == 400
    site.post(action="review", by="Code Reviewer", reviewed="on")
    assert site.decisions.reviews[0].by == "Code Reviewer"


def test_settings_fixed_by_the_policy_are_not_offered(site):
    site.set_policy(reveal={"metrics": ["loss"], "comparison": False})
    site.ask_with_code()
    page = site.get(REQUEST)
    assert re.findall(r'type="checkbox" id="(\w+)"', page.html) == ["compared", "reviewed"]
    assert re.search(
        "loss, masked.*needs accuracy .* will not leave.*comparison stays here", page.text
    )


def test_code_that_changes_while_it_is_read_is_not_approved(site):
    shown = site.ask_with_code().version
    site.ask_with_code({"task.py": b"RATE = 2\n"})
    page = site.post(
        action="approve", version=shown, by="Code Reviewer", reviewed="on", compared="on"
    )
    assert "has changed since it was shown" in page.text
    assert not re.search("<input[^>]* checked", page.html)
    assert site.decisions.history == ()


def test_the_code_is_compared_with_the_last_review_and_unreadable_files_are_flagged(site):
    site.ask_with_code({"old.py": b""})
    site.post(action="review", by="Code Reviewer", reviewed="on")
    site.ask_with_code(
        {"task.py": b"RATE = 2\n", "a/b.bin": b"\0", "odd": b"\xff", "long.txt": b"x" * 600_000}
    )
    page = site.get(REQUEST)
    for text in (
        "-RATE = 1 +RATE = 2",
        "old.py Removed",
        "b.bin 1 B Added Not plain text",
        "odd 1 B Added Not plain",
        "Too long",
    ):
        assert text in page.text
    assert "I have reviewed the code" in page.text
    assert "needs a new review" in page.text
    assert site.get(re.search(r'href="([^"]*b.bin)"', page.html)[1]).html == "\0"


def test_a_dataset_shows_its_jobs_and_its_budget(site):
    site.ask()
    assert "No jobs yet" in site.get("datasets").text
    site.approve()
    site.set_policy({"privacy": {"epsilon": 8, "delta": 1e-6, "unit": "record"}})
    assert re.search("0 spent, 8 left.*Used by Age and illness", site.get("datasets").text)
    charge = Charge(
        sampling_rate=0.1,
        noise_multiplier=2,
        steps=10,
        at=datetime.now(UTC),
        job="study",
        run="r",
        index=0,
        round=1,
    )
    with open_ledger(site.state_dir / "stays.ledger") as ledger:
        ledger.charge(charge)
    spent = compute_epsilon([charge], 1e-6)
    assert f"{spent:.3g} spent, {8 - spent:.3g} left" in site.get("datasets").text
    (site.state_dir / "stays.ledger").write_text("damaged\n")
    assert "remaining budget is unknown" in site.get("datasets").text


def test_an_approval_can_be_withdrawn_after_the_end(site):
    site.ask()
    site.approve()
    assert site.finish().state == "ended"
    form = re.search(r'href="([^"]*)">Withdraw your approval', site.get(RECEIPT).html)[1]
    assert "does not recall anything" in site.get(form).text
    assert "including any personal model" in site.get(form).text
    assert site.post(form).status == 303
    assert re.search("Withdrawn by Data Steward.*will not take part", site.get(RECEIPT).text)
    assert "withdrew its approval" in site.get("history").text
    assert (site.ask(restarts=1, phase="Running").state, site.started) == ("declined", ["worker-0"])


@pytest.mark.parametrize(
    ("end", "tag", "said"),
    [
        ({}, "Completed", "was completed"),
        ({"phase": "Failed"}, "Failed", "job failed"),
        ({"phase": "Failed", "stopped": True}, "Stopped", "organizer stopped"),
    ],
)
def test_the_history_says_how_a_job_ended(site, end, tag, said):
    site.ask()
    site.approve()
    site.finish(**end)
    assert site.get("history").text.endswith(tag)
    assert said in site.get(RECEIPT).text


def test_the_status_follows_the_job(site):
    site.ask(phase="Queued")
    assert site.get().text.endswith("Needs your decision")
    site.read_request()
    site.post(action="try")
    assert site.get().text.endswith("Being checked")
    site.look()
    site.post(action="approve", compared="on")
    assert read_request(site.steward, "study").is_behind
    for phase, tag in (
        ("Queued", "Approved"),
        ("Running", "Running"),
        ("Queued", "Waiting to continue"),
    ):
        site.ask(phase=phase)
        assert site.get().text.endswith(tag)
        assert ("partners are ready" in site.get(REQUEST).text) == (tag == "Approved")
    site.hub.answer = None, "connection refused"
    assert "No connection" in site.read_request().text


def test_a_review_does_not_cover_other_parameters(site):
    site.ask_with_code()
    site.post(action="review", by="Code Reviewer", reviewed="on")
    assert read_request(site.steward, "study").is_busy
    site.ask_with_code(parameters={"rate": "2"})
    assert not read_request(site.steward, "study").is_busy


def test_the_request_and_the_receipt_say_whether_the_code_is_confined(site, monkeypatch):
    monkeypatch.setattr("fedcore_studies.federation.site.runner.find_sandbox_problem", lambda _: "")
    site.set_policy(sandbox={})
    site.ask_with_code()
    for text in site.get(REQUEST).text, site.run("review", "study", "--by=Code Reviewer")[1]:
        assert "runs only in a sandbox" in text
        assert "no sandbox" not in text

    site.log("joined", dataset="stays", disclosure="model", confined=True)
    assert "The code was confined" in site.get("history/study").text
    site.log("joined", dataset="stays", disclosure="model", confined=False)
    assert "without a sandbox for part of the job" in site.get("history/study").text
